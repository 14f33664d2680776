//! Authorization: users, roles and permissions, stored in the trees `auth`, `authUsers` and `authRoles` as in etcd.
//!
//! They are part of the replicated store and change through the log alone, so all members decide alike. A [`Guard`]
//! holds one caller's permissions at one state of the store. Entries are checked against the writer's state when they
//! are applied, and reads against the root that they read from. So permissions cannot change between the check and the
//! access.
//!
//! While authentication is disabled, requests only check one flag.

mod intervals;
mod manage;
pub mod permit;
mod records;
mod rights;

use trilith_engine::{Store, StoreError, View};

use crate::auth::Identity;

pub use intervals::Interval;
pub(super) use manage::manage;
pub use records::{AuthStatus, all, role, user};
pub use rights::{Guard, PermissionCache};

/// The name of the superuser, and of the role that permits everything.
pub const ROOT: &str = "root";

/// The writer's state of authorization, besides the trees.
#[derive(Debug)]
pub struct Auth {
    status: AuthStatus,
    rights: PermissionCache,
}

impl Auth {
    /// Reads the state from the store. A store that never had users gets its first auth revision here, as in etcd
    /// without an entry of the log.
    pub fn restore(store: &mut Store) -> Result<Auth, StoreError> {
        let mut status = AuthStatus::read(store.view())?;
        if status.revision == 0 {
            status.revision = 1;
            status.write_revision(store)?;
        }
        Ok(Auth::new(status))
    }

    /// Starts from the status that a store holds.
    pub fn new(status: AuthStatus) -> Auth {
        Auth { status, rights: PermissionCache::default() }
    }

    /// Whether authentication is enabled, and the auth revision.
    pub fn switch(&self) -> AuthStatus {
        self.status
    }

    /// The permissions of a caller at the writer's state.
    pub fn guard(&mut self, view: View<'_>, identity: &Identity) -> Result<Guard, StoreError> {
        self.rights.guard(view, self.status, identity)
    }
}
