//! Basic authentication: remembers the v3 token for each pair of user and password.
//!
//! The cluster checks the token at every call, so a changed password or permission takes effect at once.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue};
use ring::digest::{SHA256, digest};

use crate::path::Path;

/// Beyond this many logins, those that no request uses are forgotten.
const LOGINS_MAX: usize = 4096;
/// The number of scopes that a login remembers.
const SCOPES_MAX: usize = 16;

/// Identifies a pair of user and password.
pub(crate) type Fingerprint = [u8; 32];

/// The outcome of a login: None while the cluster has no authentication.
pub(crate) type Token = Option<HeaderValue>;

/// The credentials of a request. They have no `Debug`, because of the password.
pub(crate) struct Credentials {
    pub(crate) name: String,
    pub(crate) password: String,
    pub(crate) fingerprint: Fingerprint,
    pub(crate) login: Arc<Login>,
}

/// What the requests with the same credentials share.
#[derive(Debug, Default)]
pub(crate) struct Login {
    /// None before the login. The lock makes a burst of requests log in only once.
    pub(crate) token: tokio::sync::Mutex<Option<Token>>,
    /// Directories that the user may read, although not their parents. They save calls that would be denied.
    scopes: Mutex<Vec<Path>>,
}

impl Login {
    fn scopes(&self) -> MutexGuard<'_, Vec<Path>> {
        self.scopes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The depth of the first ancestor of `path` that is not known to be denied.
    pub(crate) fn scope_depth(&self, path: &Path) -> usize {
        self.scopes().iter().filter(|scope| scope.contains(path)).map(Path::depth).max().unwrap_or(0)
    }

    pub(crate) fn add_scope(&self, scope: Path) {
        let mut scopes = self.scopes();
        scopes.truncate(SCOPES_MAX - 1);
        scopes.insert(0, scope);
    }

    pub(crate) fn clear_scopes(&self) {
        self.scopes().clear();
    }
}

/// The logins of a process.
#[derive(Debug, Default)]
pub(crate) struct Logins(Mutex<HashMap<Fingerprint, Arc<Login>>>);

impl Logins {
    fn lock(&self) -> MutexGuard<'_, HashMap<Fingerprint, Arc<Login>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The credentials of a request. A malformed header counts as none.
    pub(crate) fn credentials(&self, headers: &HeaderMap) -> Option<Credentials> {
        let (scheme, encoded) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
        let pair = STANDARD.decode(encoded).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
        let (name, password) = str::from_utf8(&pair).ok()?.split_once(':')?;
        let fingerprint: Fingerprint =
            digest(&SHA256, &pair).as_ref().try_into().expect("SHA-256 has 32 bytes");

        let mut logins = self.lock();
        if logins.len() >= LOGINS_MAX && !logins.contains_key(&fingerprint) {
            logins.retain(|_, login| Arc::strong_count(login) > 1);
        }
        let login = Arc::clone(logins.entry(fingerprint).or_default());
        Some(Credentials { name: name.to_owned(), password: password.to_owned(), fingerprint, login })
    }

    /// Forgets credentials that have failed, so that wrong passwords displace no valid ones.
    pub(crate) fn remove(&self, credentials: &Credentials) {
        self.lock().remove(&credentials.fingerprint);
    }
}
