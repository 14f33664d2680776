//! How a caller is shown to operators: its user, common name, address and user agent.

use std::fmt;
use std::net::SocketAddr;

use prost::Message;
use trilith_proto::trilithpb;
use trilith_telemetry::log_value::push_json_string;

use super::clipped;

/// Longer user agents are cut off everywhere, and longer names in the list of the busiest callers.
const NAME_BYTES_MAX: usize = 200;

/// What the transport knows about a caller. Only the agent is the client's own claim.
#[derive(Debug, Clone, Copy, Default)]
pub struct Origin<'a> {
    /// None on a unix socket.
    pub address: Option<SocketAddr>,
    /// The common name of the verified certificate; empty without one.
    pub common_name: &'a str,
    /// The header `user-agent`.
    pub agent: &'a [u8],
}

/// A caller, in each form that calls need. The calls of a connection share it.
#[derive(Debug)]
pub struct CallerName {
    pub(super) user: String,
    common_name: String,
    address: Option<SocketAddr>,
    agent: Vec<u8>,
    /// The encoded [`trilithpb::Caller`] without the port, so that all connections of a program count together.
    pub(super) top_name: Vec<u8>,
    pub(super) top_hash: u32,
    /// The fields of an audit line that follow the user.
    pub(super) audit_fields: String,
}

fn short_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(clipped(bytes, NAME_BYTES_MAX)).into_owned()
}

impl CallerName {
    /// `user` is empty without authentication.
    pub fn new(user: String, origin: Origin<'_>) -> CallerName {
        let program = trilithpb::Caller {
            user: short_text(user.as_bytes()),
            common_name: short_text(origin.common_name.as_bytes()),
            address: origin
                .address
                .map(|address| address.ip().to_canonical().to_string())
                .unwrap_or_default(),
            agent: short_text(origin.agent),
        };
        let top_name = program.encode_to_vec();

        let (address, mut audit_fields) = (address_text(origin.address), String::new());
        for (name, text) in
            [("common_name", origin.common_name), ("address", &address), ("agent", &program.agent)]
        {
            audit_fields.extend([",\"", name, "\":"]);
            push_json_string(&mut audit_fields, text);
        }

        CallerName {
            user,
            common_name: origin.common_name.to_owned(),
            address: origin.address,
            agent: clipped(origin.agent, NAME_BYTES_MAX).to_vec(),
            top_hash: crc32c::crc32c(&top_name),
            top_name,
            audit_fields,
        }
    }

    /// Whether a call from this origin has the same name, apart from its user.
    pub fn has_origin(&self, origin: Origin<'_>) -> bool {
        self.address == origin.address
            && self.agent == clipped(origin.agent, NAME_BYTES_MAX)
            && self.common_name == origin.common_name
    }

    /// The caller as the inspection service reports it.
    pub fn to_proto(&self) -> trilithpb::Caller {
        trilithpb::Caller {
            user: self.user.clone(),
            common_name: self.common_name.clone(),
            address: address_text(self.address),
            agent: short_text(&self.agent),
        }
    }
}

/// A listener on `[::]` sees IPv4 clients under mapped addresses, which nobody would search for.
fn address_text(address: Option<SocketAddr>) -> String {
    let canonical = address.map(|address| SocketAddr::new(address.ip().to_canonical(), address.port()));
    canonical.map(|address| address.to_string()).unwrap_or_default()
}

impl fmt::Display for CallerName {
    /// The parts that are known, as in `alice 10.0.0.7:4711 grpc-go/1.71.1`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let trilithpb::Caller { user, common_name, address, agent } = self.to_proto();
        let parts = [if user.is_empty() { common_name } else { user }, address, agent];
        f.write_str(&Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join(" "))
    }
}
