//! Builds the peer port's responses. As in Go's HTTP server, an error is one line of text.

use bytes::Bytes;
use http::header::{self, HeaderName};
use http::{HeaderValue, Response, StatusCode};
use trilith_net::http::text;

use super::stream::ResponseBody;

/// The status and message with which the peer port refuses a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ErrorResponse {
    pub(super) code: StatusCode,
    pub(super) text: String,
    /// The value of the `Allow` header.
    pub(super) allow: Option<&'static str>,
    json: bool,
}

impl ErrorResponse {
    pub(super) fn new(code: StatusCode, text: impl Into<String>) -> ErrorResponse {
        ErrorResponse { code, text: text.into(), allow: None, json: false }
    }

    pub(super) fn method(allow: Option<&'static str>) -> ErrorResponse {
        ErrorResponse { allow, ..ErrorResponse::new(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed") }
    }

    /// An error in etcd's JSON format: an object with a `message`.
    pub(super) fn json(code: StatusCode, text: &str) -> ErrorResponse {
        ErrorResponse { json: true, ..ErrorResponse::new(code, text) }
    }

    pub(super) fn into_response(self) -> Response<ResponseBody> {
        let mut response = if self.json {
            let text = serde_json::json!({ "message": self.text }).to_string();
            with_type("application/json", text)
        } else {
            text::error(self.code, &self.text).map(|text| ResponseBody::Whole(text.into()))
        };
        *response.status_mut() = self.code;
        if let Some(allow) = self.allow {
            response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(allow));
        }
        response
    }
}

/// A 200 response with this content type.
pub(super) fn with_type(content: &'static str, body: impl Into<Bytes>) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Whole(body.into()));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content));
    response
}

pub(super) fn no_content() -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Whole(Bytes::new()));
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

/// Adds a header, unless the value is invalid.
pub(super) fn add(response: &mut Response<ResponseBody>, name: &'static str, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        response.headers_mut().insert(HeaderName::from_static(name), value);
    }
}
