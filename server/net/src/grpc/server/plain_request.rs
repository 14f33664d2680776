//! The requests on an HTTP/2 connection that are not gRPC calls.
//!
//! They count against their connection as its gRPC calls do. Nothing else limits how many a client has open.

use std::net::SocketAddr;
use std::rc::Rc;

use h2::RecvStream;
use h2::server::SendResponse;
use http::request;
use trilith_rpc::holder::{FREE_BYTES, Holder};
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::pool::{Pools, Reservation};

use super::account::{Account, Admission};
use super::class::{Class, lasting_bytes};
use super::wire::{self, InvalidCall};
use crate::rope::Rope;

/// The memory of a request beyond that of a gRPC call: its larger task, and the client's end of the gateway's pipe.
const REQUEST_BYTES: usize = 8 << 10;
/// The memory of a request that stays open. One write can wake thousands, so this includes the pipe's window and a
/// chunk of JSON. The call behind it has a charge of its own.
const LASTING_REQUEST_BYTES: usize = (12 << 10) + 2 * FREE_BYTES;

/// What a request asks for, which decides how it is charged.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Purpose {
    /// The gRPC method with this path, through the JSON gateway.
    Method(&'static str),
    /// A page such as `/health`.
    Page,
    V2Call,
    V2Watch,
}

/// Keeps a request charged to its connection.
#[derive(Debug)]
pub(crate) struct PlainAdmission {
    _admission: Admission,
    holder: Holder,
}

impl PlainAdmission {
    /// Charges the connection for a part of the response. Its further requests wait while it has too much unsent.
    pub(crate) fn charge_output(&self, bytes: usize) -> Reservation {
        self.holder.charge(bytes)
    }
}

/// An HTTP/2 request that is not a valid gRPC call.
pub struct PlainRequest {
    pub(crate) head: request::Parts,
    pub(crate) body: RecvStream,
    pub(crate) respond: SendResponse<Rope>,
    pub(super) invalid: InvalidCall,
}

/// The account of an HTTP/2 connection, for its plain requests.
#[derive(Debug)]
pub struct PlainAccount(pub(super) Rc<Account>);

impl PlainAccount {
    /// An account that no gRPC calls share.
    pub(crate) fn new(pools: &Pools, remote: Option<SocketAddr>) -> PlainAccount {
        PlainAccount(Account::new(pools, remote))
    }

    /// Charges a request to the connection. None if it must be refused.
    pub(crate) fn admit(&self, head: &request::Parts, purpose: Purpose) -> Option<PlainAdmission> {
        let is_lasting = match purpose {
            Purpose::Method(path) => lasting_bytes(path).is_some(),
            Purpose::V2Watch => true,
            Purpose::Page | Purpose::V2Call => false,
        };
        let is_urgent = match purpose {
            Purpose::Method(path) => Class::of(path) == Class::Urgent,
            Purpose::Page => true,
            Purpose::V2Call | Purpose::V2Watch => false,
        };

        let head_bytes = head_bytes(head);
        self.0.tables.record_headers(head_bytes);
        let mut admission = match is_lasting {
            true => self.0.admit_lasting(LASTING_REQUEST_BYTES + head_bytes, is_urgent)?,
            false => self.0.admit(REQUEST_BYTES + head_bytes, is_urgent)?,
        };
        // A plain upload never waits for memory, so it is no reason for a long pause.
        self.0.count_as_small(&mut admission);
        Some(PlainAdmission { _admission: admission, holder: self.0.calls.clone() })
    }

    pub(crate) fn lasting_holder(&self) -> LastingHolder {
        self.0.lasting.clone()
    }

    /// An empty charge to the lasting memory of the connection.
    pub(crate) fn lasting_charge(&self) -> Reservation {
        self.0.lasting.charge_overhead(0)
    }
}

/// The size of a request's path and header values.
pub(crate) fn head_bytes(head: &request::Parts) -> usize {
    let path_bytes = head.uri.path_and_query().map_or(0, |path| path.as_str().len());
    path_bytes + head.headers.values().map(|value| value.len()).sum::<usize>()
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
