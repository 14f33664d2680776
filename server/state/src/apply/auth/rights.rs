//! The permissions of a user, merged from all roles, and what they allow a caller to do.

use std::collections::HashMap;
use std::sync::Arc;

use trilith_engine::{KeyRange, StoreError, TreeId, View};
use trilith_proto::authpb::permission::Type;
use trilith_rpc::status::{self, Status};

use super::ROOT;
use super::intervals::{Interval, Intervals};
use super::records::{AuthStatus, role, user};
use crate::apply::range::{ReadError, key_range};
use crate::auth::Identity;

/// The number of users whose permissions are cached. Beyond it the cache starts over.
const CACHED_USERS_MAX: usize = 4096;

/// The union of the permissions of a user's roles.
#[derive(Debug, Default)]
struct Rights {
    /// The user has the role root, which permits everything.
    root: bool,
    read: Intervals,
    write: Intervals,
}

impl Rights {
    /// Merges a user's permissions. None if there is no such user.
    fn of(view: View<'_>, name: &str) -> Result<Option<Rights>, StoreError> {
        let Some(user) = user(view, name)? else { return Ok(None) };

        let (mut read, mut write) = (Vec::new(), Vec::new());
        for name in &user.roles {
            // The role root need not exist. Other roles that are missing permit nothing.
            let Some(role) = role(view, name)? else { continue };
            for permission in &role.key_permission {
                // Old versions of etcd stored permissions with an empty key, which permit nothing.
                let range = key_range(&permission.key, &permission.range_end);
                let Some(interval) = Interval::of(range).filter(|_| !permission.key.is_empty()) else {
                    continue;
                };
                match Type::try_from(permission.perm_type) {
                    Ok(Type::Read) => read.push(interval),
                    Ok(Type::Write) => write.push(interval),
                    Ok(Type::Readwrite) => {
                        read.push(interval.clone());
                        write.push(interval);
                    }
                    Err(_) => {}
                }
            }
        }

        let root = user.roles.iter().any(|role| role == ROOT);
        Ok(Some(Rights { root, read: read.into_iter().collect(), write: write.into_iter().collect() }))
    }
}

/// A cache of merged permissions. It is valid for one auth revision, since that counts every change of permissions.
#[derive(Debug, Default)]
pub struct PermissionCache {
    revision: u64,
    by_user: HashMap<String, Option<Arc<Rights>>>,
}

impl PermissionCache {
    /// The permissions of a caller at one state of the store. `auth_status` must come from the same state.
    pub fn guard(
        &mut self,
        view: View<'_>,
        auth_status: AuthStatus,
        identity: &Identity,
    ) -> Result<Guard, StoreError> {
        if !auth_status.enabled {
            return Ok(Guard::OPEN);
        }
        let rights = self.rights(view, auth_status.revision, &identity.user)?;
        Ok(Guard::new(auth_status.revision, identity, rights))
    }

    fn rights(
        &mut self,
        view: View<'_>,
        revision: u64,
        name: &str,
    ) -> Result<Option<Arc<Rights>>, StoreError> {
        if name.is_empty() {
            return Ok(None);
        }

        // A reader may hold an older root than the last caller, so any other revision empties the cache.
        if self.revision != revision || self.by_user.len() >= CACHED_USERS_MAX {
            self.by_user.clear();
            self.revision = revision;
        }

        if let Some(known) = self.by_user.get(name) {
            return Ok(known.clone());
        }
        let merged = Rights::of(view, name)?.map(Arc::new);
        self.by_user.insert(name.to_owned(), merged.clone());
        Ok(merged)
    }
}

#[derive(Debug, Clone)]
enum Scope {
    All,
    Limited(Arc<Rights>),
}

/// One caller's permissions at one state of the store.
#[derive(Debug, Clone)]
pub struct Guard {
    keys: Result<Scope, Status>,
    admin: Result<(), Status>,
}

impl Guard {
    /// Permits everything: authentication is disabled.
    pub const OPEN: Guard = Guard { keys: Ok(Scope::All), admin: Ok(()) };

    /// Combines a caller's identity with the user's permissions. As in etcd, an outdated auth revision blocks access
    /// to keys but not requests that only root may make.
    fn new(revision: u64, identity: &Identity, rights: Option<Arc<Rights>>) -> Guard {
        let admin = match &rights {
            _ if identity.user.is_empty() => Err(status::USER_EMPTY),
            None => Err(status::USER_NOT_FOUND),
            Some(rights) if rights.root => Ok(()),
            Some(_) => Err(status::PERMISSION_DENIED),
        };
        let keys = match rights {
            _ if identity.revision == 0 => Err(status::USER_EMPTY),
            _ if identity.revision < revision => Err(status::AUTH_OLD_REVISION),
            None => Err(status::PERMISSION_DENIED),
            Some(rights) if rights.root => Ok(Scope::All),
            Some(rights) => Ok(Scope::Limited(rights)),
        };
        Guard { keys, admin }
    }

    /// Checks that the caller has the role root.
    pub fn admin(&self) -> Result<(), Status> {
        self.admin.clone()
    }

    fn keys(&self, range: KeyRange<'_>, select: impl Fn(&Rights) -> &Intervals) -> Result<(), Status> {
        match &self.keys {
            Ok(Scope::All) => Ok(()),
            Ok(Scope::Limited(rights)) if select(rights).cover(range) => Ok(()),
            Ok(Scope::Limited(_)) => Err(status::PERMISSION_DENIED),
            Err(refused) => Err(refused.clone()),
        }
    }

    /// Checks that the caller may read all keys of a range.
    pub fn read(&self, range: KeyRange<'_>) -> Result<(), Status> {
        self.keys(range, |rights| &rights.read)
    }

    /// The parts of an interval that the caller may read, in order. Fails if there are none.
    pub fn readable(&self, interval: &Interval) -> Result<Vec<Interval>, Status> {
        let parts = match self.keys.as_ref().map_err(Status::clone)? {
            Scope::All => vec![interval.clone()],
            Scope::Limited(rights) => rights.read.within(interval),
        };
        if parts.is_empty() { Err(status::PERMISSION_DENIED) } else { Ok(parts) }
    }

    /// Checks that the caller may write all keys of a range.
    pub fn write(&self, range: KeyRange<'_>) -> Result<(), Status> {
        self.keys(range, |rights| &rights.write)
    }

    /// Checks that the caller may read all keys attached to a lease. The cost is one look-up per interval of the
    /// permissions, however many keys there are.
    pub fn read_attached(&self, view: View<'_>, lease: i64) -> Result<(), ReadError> {
        self.attached(view, lease, |rights| &rights.read)
    }

    /// Checks that the caller may write all keys attached to a lease, at the same cost.
    pub fn write_attached(&self, view: View<'_>, lease: i64) -> Result<(), ReadError> {
        self.attached(view, lease, |rights| &rights.write)
    }

    fn attached(
        &self,
        view: View<'_>,
        lease: i64,
        select: impl Fn(&Rights) -> &Intervals,
    ) -> Result<(), ReadError> {
        if self.admin.is_ok() {
            return Ok(());
        }

        let lease = lease.to_be_bytes();
        let mut from = lease.to_vec();
        loop {
            let cursor = view.seek(TreeId::LeaseKey, &from)?;
            let Some(key) = cursor.key().and_then(|key| key.strip_prefix(&lease)) else { return Ok(()) };

            let rights = match &self.keys {
                Ok(Scope::All) => return Ok(()),
                Ok(Scope::Limited(rights)) => rights,
                Err(refused) => return Err(refused.clone().into()),
            };
            let Some(containing) = select(rights).containing(key) else {
                return Err(status::PERMISSION_DENIED.into());
            };

            // This interval covers all further keys up to its end, so the search skips them.
            let Some(end) = &containing.end else { return Ok(()) };
            from.truncate(lease.len());
            from.extend_from_slice(end);
        }
    }
}
