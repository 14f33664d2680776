//! Records of the trees `auth`, `authUsers` and `authRoles`, in etcd's format.

use prost::Message;
use trilith_engine::{Store, StoreError, TreeId, View};
use trilith_proto::authpb::{Role, User};

const ENABLED: &[u8] = b"authEnabled";
const REVISION: &[u8] = b"authRevision";

/// The content of the tree `auth`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AuthStatus {
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// The auth revision: counts the changes of users, roles and permissions.
    pub revision: u64,
}

impl AuthStatus {
    /// Reads the tree `auth`. Without records, authentication is disabled and the revision is 0.
    pub fn read(view: View<'_>) -> Result<AuthStatus, StoreError> {
        let enabled = view.get(TreeId::Auth, ENABLED)?.is_some_and(|value| *value == [1]);
        let revision = match view.get(TreeId::Auth, REVISION)? {
            None => 0,
            Some(value) => {
                let value: [u8; 8] =
                    (*value).try_into().map_err(|_| malformed("auth", "the revision is not 8 bytes long"))?;
                u64::from_be_bytes(value)
            }
        };
        Ok(AuthStatus { enabled, revision })
    }

    pub(super) fn write_enabled(self, store: &mut Store) -> Result<(), StoreError> {
        store.insert(TreeId::Auth, ENABLED, &[u8::from(self.enabled)])
    }

    pub(super) fn write_revision(self, store: &mut Store) -> Result<(), StoreError> {
        store.insert(TreeId::Auth, REVISION, &self.revision.to_be_bytes())
    }
}

fn malformed(tree: &str, what: impl std::fmt::Display) -> StoreError {
    StoreError::Inconsistent(format!("malformed record in tree {tree}: {what}"))
}

/// The user with this name.
pub fn user(view: View<'_>, name: &str) -> Result<Option<User>, StoreError> {
    let Some(value) = view.get(TreeId::AuthUsers, name.as_bytes())? else { return Ok(None) };
    User::decode(&*value).map(Some).map_err(|error| malformed("authUsers", error))
}

/// The role with this name.
pub fn role(view: View<'_>, name: &str) -> Result<Option<Role>, StoreError> {
    let Some(value) = view.get(TreeId::AuthRoles, name.as_bytes())? else { return Ok(None) };
    Role::decode(&*value).map(Some).map_err(|error| malformed("authRoles", error))
}

/// The names of all users or roles, in byte order. `tree` is `AuthUsers` or `AuthRoles`.
pub fn all(view: View<'_>, tree: TreeId) -> Result<Vec<String>, StoreError> {
    let mut cursor = view.seek(tree, b"")?;
    let mut names = Vec::new();
    while let Some(name) = cursor.key() {
        names.push(String::from_utf8_lossy(name).into_owned());
        cursor.next()?;
    }
    Ok(names)
}

pub(super) fn put_user(store: &mut Store, user: &User) -> Result<(), StoreError> {
    store.insert(TreeId::AuthUsers, &user.name, &user.encode_to_vec())
}

pub(super) fn put_role(store: &mut Store, role: &Role) -> Result<(), StoreError> {
    store.insert(TreeId::AuthRoles, &role.name, &role.encode_to_vec())
}
