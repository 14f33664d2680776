//! A caller's credentials as a map key. Streams to the cluster are shared only between equal identities.

use std::hash::{Hash, Hasher};

use http::header::USER_AGENT;
use http::{HeaderMap, HeaderName, HeaderValue};

use super::upstream::credentials;

/// A longer user agent is left out, so that one caller cannot make the cluster refuse a shared stream.
const AGENT_BYTES_MAX: usize = 1 << 10;

#[derive(Debug, Clone, Eq)]
pub(super) struct Identity {
    credentials: Vec<(HeaderName, HeaderValue)>,
    /// No part of the key: a shared stream has the user agent of the caller that opened it.
    agent: Option<HeaderValue>,
}

impl Identity {
    pub(super) fn of(metadata: &HeaderMap) -> Identity {
        Identity {
            credentials: credentials(metadata)
                .iter()
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect(),
            agent: metadata.get(USER_AGENT).filter(|agent| agent.len() <= AGENT_BYTES_MAX).cloned(),
        }
    }

    /// The metadata for a call on behalf of the caller.
    pub(super) fn metadata(&self) -> HeaderMap {
        self.credentials.iter().cloned().chain(self.agent.clone().map(|agent| (USER_AGENT, agent))).collect()
    }
}

impl PartialEq for Identity {
    fn eq(&self, other: &Identity) -> bool {
        self.credentials == other.credentials
    }
}

impl Hash for Identity {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.credentials.hash(state);
    }
}
