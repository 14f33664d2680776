//! Client endpoints from DNS: the SRV records `_etcd-client-ssl._tcp` and `_etcd-client._tcp` of a domain.

use std::fmt;

use crate::resolver::{LookupError, Resolver};
use crate::srv::Srv;

/// An endpoint from an SRV record. `Display` formats it as etcd does, with the trailing dot of a full name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// Whether the endpoint uses TLS.
    pub secure: bool,
    /// The record that gives the endpoint's host and port.
    pub srv: Srv,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.secure { "https" } else { "http" };
        write!(f, "{scheme}://{}.:{}", self.srv.target, self.srv.port)
    }
}

/// Neither service has records, or the lookups failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("dns lookup errors: {secure} and {plain}")]
pub struct NoEndpoints {
    secure: Box<LookupError>,
    plain: Box<LookupError>,
}

impl Resolver {
    /// Looks up a cluster's client endpoints, those with TLS first. A non-empty `service_name` is appended to the
    /// names of both services (etcd's `--discovery-srv-name`).
    ///
    /// # Errors
    /// There are no endpoints.
    pub fn endpoints(&self, domain: &str, service_name: &str) -> Result<Vec<Endpoint>, NoEndpoints> {
        let suffix = if service_name.is_empty() { "" } else { "-" };
        let lookup = |service: &str| self.srv(&format!("{service}{suffix}{service_name}"), domain);
        let found = match (lookup("etcd-client-ssl"), lookup("etcd-client")) {
            (Err(secure), Err(plain)) => {
                return Err(NoEndpoints { secure: secure.into(), plain: plain.into() });
            }
            (secure, plain) => [(true, secure), (false, plain)],
        };
        let endpoints = found.into_iter().flat_map(|(secure, records)| {
            records.unwrap_or_default().into_iter().map(move |srv| Endpoint { secure, srv })
        });
        Ok(endpoints.collect())
    }
}
