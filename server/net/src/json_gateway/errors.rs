//! Errors as grpc-gateway reports them: an HTTP status that follows from gRPC's code, and a google.rpc.Status in JSON.

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE};
use http::{Response, StatusCode};
use trilith_rpc::status::{Code, Status};

use super::JSON;
use crate::error_text::shortened;

/// nginx's nonstandard status for a request that the client abandoned.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// No method has this path.
pub(super) const NOT_FOUND: Status = Status::new(Code::NotFound, "Not Found");
/// The path exists but accepts only POST.
pub(super) const METHOD_NOT_ALLOWED: Status = Status::new(Code::Unimplemented, "Method Not Allowed");

/// The response to a request that failed before any result.
pub(crate) fn response(status: &Status) -> Response<Bytes> {
    let mut response = with_body(status, json(status).into());
    if status.code == Code::Unauthenticated
        && let Ok(message) = HeaderValue::from_str(&status.message)
    {
        response.headers_mut().insert(WWW_AUTHENTICATE, message);
    }
    response
}

/// A response with the HTTP status that corresponds to the error.
pub(super) fn with_body(status: &Status, body: Bytes) -> Response<Bytes> {
    let mut response = Response::new(body);
    *response.status_mut() = http_status(status.code);
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    response
}

/// The google.rpc.Status; as everywhere in etcd's JSON, an empty field is left out.
pub(super) fn json(status: &Status) -> String {
    let mut fields = serde_json::json!({ "code": status.code as u8 });
    if !status.message.is_empty() {
        fields["message"] = shortened(&status.message).into();
    }
    fields.to_string()
}

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Canceled => StatusCode::from_u16(CLIENT_CLOSED_REQUEST).expect("the number is below 1000"),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
