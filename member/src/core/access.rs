//! Whom a request is made for, and what that permits.
//!
//! A handle knows what its caller showed. Every proposal says who he is, and is held against his permissions where it is
//! applied. What is read is held against them here, on the root that it is read from: take the root first.

use std::sync::Arc;

use trilith_engine::Root;

use super::Core;
use super::shared::Handle;
use crate::apply::auth::{Guard, ROOT, Switch};
use crate::apply::command::Command;
use crate::auth::{Caller, Identity, Logins, Provider, tokens};
use crate::metrics::Stopwatch;
use crate::status::{self, Status};

impl Handle {
    /// The same for somebody else.
    pub fn called_by(&self, caller: Caller) -> Handle {
        Handle { shared: Arc::clone(&self.shared), caller }
    }

    /// What the caller showed.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Waits for a linearizable read point on behalf of a request that etcd sends through the log although it only
    /// reads. The request is counted like those, and fails like those when no leader is known.
    pub async fn read_point_for(&self, command: &Command) -> Result<(), Status> {
        let (mut watch, leader) = (Stopwatch::start(), self.facts().leader);
        let outcome = self.read_point().await.map_err(|error| match leader {
            0 if error == status::TIMEOUT => status::DEADLINE_EXCEEDED,
            _ => error,
        });
        self.metrics().requested(command.kind(), &outcome, watch.lap());
        outcome
    }

    /// Whether it matters who calls. Costs next to nothing.
    pub fn auth_is_on(&self) -> bool {
        self.shared.auth_revision() != 0
    }

    /// Who calls; nobody with auth off.
    ///
    /// # Errors
    /// INVALID_AUTH_TOKEN.
    pub fn identity(&self) -> Result<Identity, Status> {
        let revision = self.shared.auth_revision();
        if revision == 0 {
            return Ok(Identity::default());
        }
        let known = |name: &str| Identity { user: name.to_owned(), revision };
        if let Some(token) = self.caller.token() {
            let known = match &self.logins().provider {
                Provider::Simple => self.logins().tokens.user(token, self.now()).map(|user| known(&user)),
                Provider::Jwt(jwt) => jwt.identity(token),
                Provider::Nothing => None,
            };
            return known.ok_or(status::INVALID_AUTH_TOKEN);
        }
        Ok(self.caller.common_name().map(known).unwrap_or_default())
    }

    /// A6: whether the caller's token is of a login that may not have been applied here yet. A read point makes up for that.
    pub fn is_behind_caller(&self) -> bool {
        let index = || self.caller.token().and_then(tokens::index_of);
        // The token ends with the index before the login's.
        self.auth_is_on() && index().is_some_and(|index| index >= self.facts().applied)
    }

    /// What the caller may do with what a root holds.
    pub fn guard(&self, root: &Root) -> Result<Guard, Status> {
        if !self.auth_is_on() {
            return Ok(Guard::OPEN);
        }
        let identity = self.identity()?;
        let (view, switch) = (root.view(), Switch::read(root.view())?);
        let mut rights = self.shared.rights.lock().expect("no holder of this lock panics");
        Ok(rights.guard(view, switch, &identity)?)
    }

    /// A18: what only users with the role root may do.
    pub fn only_for_root(&self) -> Result<(), Status> {
        if self.auth_is_on() { self.guard(&self.root())?.admin() } else { Ok(()) }
    }

    /// A19: what every user may do.
    pub fn only_for_users(&self) -> Result<(), Status> {
        if self.auth_is_on() && self.identity()?.revision == 0 { Err(status::USER_EMPTY) } else { Ok(()) }
    }

    /// What this member knows of those who have logged in.
    pub fn logins(&self) -> &Logins {
        &self.shared.logins
    }
}

impl Core {
    /// What a member proposes by itself it may do.
    pub(super) fn own_identity(&self) -> Identity {
        let switch = self.auth.switch();
        if !switch.enabled {
            return Identity::default();
        }
        Identity { user: ROOT.to_owned(), revision: switch.revision }
    }
}
