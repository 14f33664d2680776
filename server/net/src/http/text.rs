//! Text responses and query string parsing that match Go's HTTP server. Used by all ports.

use http::header::{self, HeaderValue};
use http::request::Parts;
use http::{Response, StatusCode};

use crate::percent;

/// The content type of plain text.
pub const PLAIN: &str = "text/plain; charset=utf-8";

/// A 200 response with this content type.
pub fn with_type(content: &'static str, body: String) -> Response<String> {
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content));
    response
}

/// An error response like Go's `http.Error`: one line of text.
pub fn error(code: StatusCode, text: &str) -> Response<String> {
    let mut response = with_type(PLAIN, format!("{text}\n"));
    *response.status_mut() = code;
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// The decoded parameters of a query string.
pub struct Query(Vec<(String, String)>);

impl Query {
    /// Parses the query string of a request. A plus sign stands for a space.
    pub fn of(head: &Parts) -> Query {
        let decode = |text: &str| percent::decode(text.replace('+', " ").as_bytes());
        let pairs = head.uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
        let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        Query(pairs.map(|(name, value)| (decode(name), decode(value))).collect())
    }

    /// The first value of a parameter, which is the one that Go's handlers use.
    pub(super) fn first(&self, name: &str) -> Option<String> {
        self.all(name).next().map(str::to_owned)
    }

    /// All values of a parameter.
    pub fn all<'q>(&'q self, name: &'q str) -> impl Iterator<Item = &'q str> {
        self.0.iter().filter(move |(other, _)| other == name).map(|(_, value)| value.as_str())
    }
}
