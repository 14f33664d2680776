//! The requests on an HTTP/2 connection that are not gRPC calls.

use h2::RecvStream;
use h2::server::SendResponse;
use http::request;

use super::wire::{self, InvalidCall};
use crate::rope::Rope;

/// An HTTP/2 request that is not a valid gRPC call.
pub struct PlainRequest {
    pub(crate) head: request::Parts,
    pub(crate) body: RecvStream,
    pub(crate) respond: SendResponse<Rope>,
    pub(super) invalid: InvalidCall,
}

impl PlainRequest {
    /// Whether the content type is not gRPC's.
    pub(super) fn is_plain_http(&self) -> bool {
        !wire::is_grpc(&self.head.headers)
    }

    /// Responds with gRPC's error for this request.
    pub(super) fn refuse(mut self) {
        let head = wire::trailers_only(self.invalid.http, &self.invalid.status);
        // Fails only if the client is gone.
        let _ = self.respond.send_response(head, true);
    }
}
