//! Translates between JSON and etcd's protobuf messages, as etcd's JSON gateway does. Knows nothing of HTTP.
//!
//! Routes and message types come from the compiled descriptors ([`schema`]), so a new field or method needs no code
//! here. JSON is transcoded directly to and from the wire format, without building a message.
//!
//! A request is parsed twice, because etcd's clients see the errors of two parsers. [`values`] finds the end of a JSON
//! value like Go's encoding/json, and [`decode`] reads the value like protobuf-go's protojson.
//!
//! No input causes a panic. Requests nest at most [`decode::DEPTH_MAX`] deep, and take memory linear in their size.
//! Responses are transcoded as their bytes arrive.

mod decode;
mod encode;
mod lexer;
mod openapi;
mod schema;
#[cfg(test)]
mod tests;
mod values;

use bytes::{Bytes, BytesMut};

pub use encode::Encoder;
pub use openapi::openapi;
pub use schema::Method;
pub use values::Values;

/// A transcoding error. For a request, the text matches etcd's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Invalid(String);

/// Looks up the method for a path such as `/v3/kv/range`.
pub fn method(http_path: &str) -> Option<&'static Method> {
    schema::get().methods.get(http_path)
}

/// Removes the first JSON value from a buffer. For incremental input use [`Values`], which scans each byte only once.
pub fn next_value(buffer: &mut BytesMut, ended: bool) -> Result<Option<Bytes>, Invalid> {
    Values::default().next(buffer, ended)
}

impl Method {
    /// Translates one JSON value, as [`Values`] finds it, to an encoded request. No value at all is an empty request.
    pub fn request(&self, json: &[u8]) -> Result<Bytes, Invalid> {
        if json.is_empty() { Ok(Bytes::new()) } else { decode::message(self.input, json).map(Bytes::from) }
    }

    /// Begins to append an encoded response of `len` bytes as JSON.
    pub fn response(&self, len: usize, json: &mut Vec<u8>) -> Encoder {
        Encoder::begin(self.output, len, json)
    }
}
