//! Identifies a handle's caller, and checks its permissions.
//!
//! A proposal carries the caller's identity, and is authorized when it is applied. A read is authorized here, against
//! the same root that it reads, so the handler must take the root first.

use std::sync::Arc;
use std::time::Duration;

use trilith_engine::Root;
use trilith_rpc::status::{self, Status};
use trilith_state::apply::auth::{AuthStatus, Guard};
use trilith_state::auth::{Caller, Identity, Logins, Provider, tokens};

use super::Handle;
use crate::core::shared::lock;

/// The shortest time between two warnings about tokens that are refused for the same reason.
const TOKEN_WARNING_INTERVAL: Duration = Duration::from_secs(10);

impl Handle {
    /// A handle to the same core with other credentials.
    pub fn called_by(&self, caller: Caller) -> Handle {
        Handle { shared: Arc::clone(&self.shared), caller }
    }

    /// The caller's credentials.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Whether authentication is enabled. Costs one atomic load.
    pub fn auth_enabled(&self) -> bool {
        self.shared.auth_revision() != 0
    }

    /// The caller's identity. It is anonymous while authentication is disabled.
    ///
    /// Fails with INVALID_AUTH_TOKEN if the token is unknown or has expired.
    pub fn identity(&self) -> Result<Identity, Status> {
        let revision = self.shared.auth_revision();
        if revision == 0 {
            return Ok(Identity::default());
        }

        let identify = |name: &str| Identity { user: name.to_owned(), revision };
        if let Some(token) = self.caller.token() {
            let identity = match &self.logins().provider {
                Provider::Simple => {
                    let user = self.logins().tokens.user(token, self.now());
                    user.map(|user| identify(&user))
                        .ok_or("the token has expired, or is unknown to this member")
                }
                Provider::Jwt(jwt) => jwt.verify(token).inspect(|identity| {
                    // The guard refuses it, where it is applied or read.
                    if identity.revision < revision {
                        self.warn_of_token("users or roles have changed since the token was issued");
                    }
                }),
                Provider::Disabled => Err("--auth-token is empty, so this member accepts no tokens"),
            };
            return identity
                .inspect_err(|reason| self.warn_of_token(reason))
                .map_err(|_| status::INVALID_AUTH_TOKEN);
        }
        Ok(self.caller.common_name().map(identify).unwrap_or_default())
    }

    /// Logs why a token is refused. As in etcd, the client does not learn the reason.
    fn warn_of_token(&self, reason: &'static str) {
        let is_due = lock(&self.shared.token_warnings)
            .entry(reason)
            .or_default()
            .fire(self.now(), TOKEN_WARNING_INTERVAL);
        if is_due {
            log::warn!(reason; "invalid auth token");
        }
    }

    /// Whether this member may not have applied the caller's login yet. Waiting for a read point resolves that.
    pub fn is_behind_caller(&self) -> bool {
        let index = || self.caller.token().and_then(tokens::index_of);
        // The token ends with the index before the login's.
        self.auth_enabled() && index().is_some_and(|index| index >= self.status().applied)
    }

    /// The caller's permissions as of this root.
    pub fn guard(&self, root: &Root) -> Result<Guard, Status> {
        if !self.auth_enabled() {
            return Ok(Guard::OPEN);
        }
        let identity = self.identity()?;
        let (view, switch) = (root.view(), AuthStatus::read(root.view())?);
        Ok(lock(&self.shared.rights).guard(view, switch, &identity)?)
    }

    /// Fails unless the caller has the role root, or authentication is disabled.
    pub fn require_root(&self) -> Result<(), Status> {
        if self.auth_enabled() { self.guard(&self.root())?.admin() } else { Ok(()) }
    }

    /// Fails if the caller is anonymous while authentication is enabled.
    pub fn require_user(&self) -> Result<(), Status> {
        if self.auth_enabled() && self.identity()?.revision == 0 { Err(status::USER_EMPTY) } else { Ok(()) }
    }

    /// This member's tokens and password checks.
    pub fn logins(&self) -> &Logins {
        &self.shared.logins
    }
}
