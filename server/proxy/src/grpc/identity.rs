//! A caller's credentials as a map key. Streams to the cluster are shared only between equal identities.

use http::{HeaderMap, HeaderName, HeaderValue};

use super::upstream::credentials;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Identity(Vec<(HeaderName, HeaderValue)>);

impl Identity {
    pub(super) fn of(metadata: &HeaderMap) -> Identity {
        Identity(credentials(metadata).iter().map(|(name, value)| (name.clone(), value.clone())).collect())
    }

    /// The metadata for a call on behalf of the caller.
    pub(super) fn metadata(&self) -> HeaderMap {
        self.0.iter().cloned().collect()
    }
}
