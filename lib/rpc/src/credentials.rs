//! What a client presents to identify itself.

use std::fmt;
use std::sync::Arc;

/// The credentials of a call. Clones share them.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Caller {
    token: Option<Arc<str>>,
    common_name: Option<Arc<str>>,
}

impl Caller {
    /// Takes the token from the call's metadata, and the common name of the client's certificate. The name counts only
    /// if there is no token.
    pub fn new(token: Option<&str>, common_name: Option<Arc<str>>) -> Caller {
        let token = token.map(|token| token.strip_prefix("Bearer ").unwrap_or(token).into());
        Caller { token, common_name }
    }

    /// The token, without the prefix `Bearer `.
    pub fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }

    /// The common name of the client's certificate.
    pub fn common_name(&self) -> Option<&str> {
        self.common_name.as_deref()
    }
}

impl fmt::Debug for Caller {
    /// Omits the token, which is a secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let token = self.token.as_ref().map(|_| "...");
        f.debug_struct("Caller").field("token", &token).field("common_name", &self.common_name).finish()
    }
}
