//! Applies the requests that manage users, roles and permissions, and logins.
//!
//! The caller's permissions were checked before. A rejected request changes nothing. A successful change increments
//! the auth revision, which invalidates cached permissions and older signed tokens.

use trilith_engine::{Store, StoreError, TreeId};
use trilith_proto::authpb::{Permission, Role, User, UserAddOptions};
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::response::Response;
use trilith_rpc::status::{self, Status};

use super::records::{put_role, put_user, role, user};
use super::{Auth, ROOT, all};
use crate::apply::command::Command;
use crate::apply::{Context, Failure, members};
use crate::auth::{Provider, passwords, tokens};

/// Maximum length of a name. Longer ones do not fit into etcd's files.
const NAME_BYTES_MAX: usize = 32 << 10;

/// Applies a request of the Auth service.
pub(in crate::apply) fn manage(
    store: &mut Store,
    command: Command,
    cx: &mut Context<'_>,
) -> Result<Response, Failure> {
    let mut token = String::new();
    match command {
        Command::AuthEnable(_) => enable(store, cx.auth),
        Command::AuthDisable(_) => disable(store, cx),
        Command::Authenticate(request) => authenticate(store, &request, cx).map(|given| token = given),
        Command::AuthUserAdd(request) => user_add(store, request, cx),
        Command::AuthUserDelete(request) => user_delete(store, &request.name, cx),
        Command::AuthUserChangePassword(request) => change_password(store, &request, cx),
        Command::AuthUserGrantRole(request) => grant_role(store, &request, cx.auth),
        Command::AuthUserRevokeRole(request) => revoke_role(store, &request, cx.auth),
        Command::AuthRoleAdd(request) => role_add(store, request.name, cx.auth),
        Command::AuthRoleDelete(request) => role_delete(store, &request.role, cx.auth),
        Command::AuthRoleGrantPermission(request) => grant_permission(store, request, cx.auth),
        Command::AuthRoleRevokePermission(request) => revoke_permission(store, &request, cx.auth),
        // Reads reach the log only from etcd members, which answer them themselves.
        _ => Ok(()),
    }?;

    // All other responses consist of a header only, so this encoding fits them too.
    Ok(Response::of(&pb::AuthenticateResponse { header: cx.header(store), token }))
}

impl Auth {
    /// Increments the auth revision.
    fn bump_revision(&mut self, store: &mut Store) -> Result<(), StoreError> {
        self.status.revision += 1;
        self.status.write_revision(store)
    }

    fn set_enabled(&mut self, store: &mut Store, enabled: bool) -> Result<(), StoreError> {
        self.status.enabled = enabled;
        self.status.write_enabled(store)
    }
}

fn refuse(status: Status) -> Result<(), Failure> {
    Err(status.into())
}

fn existing_user(store: &Store, name: &str) -> Result<User, Failure> {
    Ok(user(store.view(), name)?.ok_or(status::USER_NOT_FOUND)?)
}

fn existing_role(store: &Store, name: &str) -> Result<Role, Failure> {
    Ok(role(store.view(), name)?.ok_or(status::ROLE_NOT_FOUND)?)
}

fn check_name(name: &str, empty: Status) -> Result<(), Status> {
    match name.len() {
        0 => Err(empty),
        1..=NAME_BYTES_MAX => Ok(()),
        _ => Err(status::REQUEST_TOO_LARGE),
    }
}

/// Enables authentication. The user root must exist and have the role root.
fn enable(store: &mut Store, auth: &mut Auth) -> Result<(), Failure> {
    if auth.status.enabled {
        return Ok(());
    }

    let root = user(store.view(), ROOT)?.ok_or(status::ROOT_USER_NOT_EXIST)?;
    if !root.roles.iter().any(|role| role == ROOT) {
        return refuse(status::ROOT_ROLE_NOT_EXIST);
    }

    auth.set_enabled(store, true)?;
    log::info!("enabled authentication");
    Ok(())
}

fn disable(store: &mut Store, cx: &mut Context<'_>) -> Result<(), Failure> {
    if !cx.auth.status.enabled {
        return Ok(());
    }

    cx.auth.set_enabled(store, false)?;
    cx.auth.bump_revision(store)?;
    cx.logins.tokens.clear();
    log::info!("disabled authentication");
    Ok(())
}

/// Logs in a user whose password was checked by the member that received the request. Returns the token if it is a
/// simple one.
fn authenticate(
    store: &Store,
    request: &pb::InternalAuthenticateRequest,
    cx: &Context<'_>,
) -> Result<String, Failure> {
    if !cx.auth.status.enabled {
        return Err(status::AUTH_NOT_ENABLED.into());
    }
    let user = user(store.view(), &request.name)?.ok_or(status::AUTH_FAILED)?;
    if user.options.is_some_and(|options| options.no_password) {
        return Err(status::AUTH_FAILED.into());
    }

    match &cx.logins.provider {
        Provider::Disabled => Err(status::AUTH_FAILED.into()),
        // The member that received the request signs the token.
        Provider::Jwt(_) => Ok(String::new()),
        Provider::Simple => {
            let token = tokens::token(&request.simple_token, cx.index);
            cx.logins.tokens.assign(&token, &request.name, cx.now);
            if has_older_build(store, cx)? {
                return Ok(tokens::token_of_older_builds(&request.simple_token, cx.index));
            }
            Ok(token)
        }
    }
}

/// Whether the cluster has a member that rejects tokens in the current format. The result decides on the response
/// alone, never on what is stored.
fn has_older_build(store: &Store, cx: &Context<'_>) -> Result<bool, StoreError> {
    let older_members = cx.logins.tokens.older_builds().clone();
    for id in older_members {
        if members::get(store.view(), id)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The password record to store.
fn password(plain: &str, hashed: &str, cx: &Context<'_>) -> Result<Vec<u8>, Status> {
    passwords::stored(plain, hashed, cx.index).ok_or(status::NO_PASSWORD_USER)
}

fn user_add(store: &mut Store, request: pb::AuthUserAddRequest, cx: &mut Context<'_>) -> Result<(), Failure> {
    check_name(&request.name, status::USER_EMPTY)?;
    if user(store.view(), &request.name)?.is_some() {
        return refuse(status::USER_ALREADY_EXIST);
    }

    let options = request.options.unwrap_or(UserAddOptions { no_password: false });
    let password = match options.no_password {
        true => Vec::new(),
        false => password(&request.password, &request.hashed_password, cx)?,
    };

    let name = request.name.into_bytes().into();
    put_user(store, &User { name, password: password.into(), roles: Vec::new(), options: Some(options) })?;
    Ok(cx.auth.bump_revision(store)?)
}

/// Deletes a user. The user root stays while authentication is enabled.
fn user_delete(store: &mut Store, name: &str, cx: &mut Context<'_>) -> Result<(), Failure> {
    if cx.auth.status.enabled && name == ROOT {
        return refuse(status::INVALID_AUTH_MGMT);
    }

    if !store.remove(TreeId::AuthUsers, name.as_bytes())? {
        return refuse(status::USER_NOT_FOUND);
    }

    cx.logins.tokens.forget(name);
    Ok(cx.auth.bump_revision(store)?)
}

fn change_password(
    store: &mut Store,
    request: &pb::AuthUserChangePasswordRequest,
    cx: &mut Context<'_>,
) -> Result<(), Failure> {
    let mut user = existing_user(store, &request.name)?;
    user.password = match user.options.is_some_and(|options| options.no_password) {
        true => Vec::new().into(),
        false => password(&request.password, &request.hashed_password, cx)?.into(),
    };

    put_user(store, &user)?;
    cx.logins.tokens.forget(&request.name);
    Ok(cx.auth.bump_revision(store)?)
}

/// Grants a role to a user. As in etcd, the role root need not exist, and granting a role twice changes nothing.
fn grant_role(
    store: &mut Store,
    request: &pb::AuthUserGrantRoleRequest,
    auth: &mut Auth,
) -> Result<(), Failure> {
    let mut user = existing_user(store, &request.user)?;
    if request.role != ROOT {
        existing_role(store, &request.role)?;
    }

    let Err(index) = user.roles.binary_search(&request.role) else { return Ok(()) };
    user.roles.insert(index, request.role.clone());
    put_user(store, &user)?;
    Ok(auth.bump_revision(store)?)
}

/// Revokes a role from a user. Root keeps the role root while authentication is enabled.
fn revoke_role(
    store: &mut Store,
    request: &pb::AuthUserRevokeRoleRequest,
    auth: &mut Auth,
) -> Result<(), Failure> {
    if auth.status.enabled && request.name == ROOT && request.role == ROOT {
        return refuse(status::INVALID_AUTH_MGMT);
    }

    let mut user = existing_user(store, &request.name)?;
    if !take_role(&mut user, &request.role) {
        return refuse(status::ROLE_NOT_GRANTED);
    }

    put_user(store, &user)?;
    Ok(auth.bump_revision(store)?)
}

/// Removes a role from a user's record. Returns whether the user had it.
fn take_role(user: &mut User, role: &str) -> bool {
    let before = user.roles.len();
    user.roles.retain(|other| other != role);
    user.roles.len() < before
}

fn role_add(store: &mut Store, name: String, auth: &mut Auth) -> Result<(), Failure> {
    check_name(&name, status::ROLE_EMPTY)?;
    if role(store.view(), &name)?.is_some() {
        return refuse(status::ROLE_ALREADY_EXIST);
    }
    put_role(store, &Role { name: name.into_bytes().into(), key_permission: Vec::new() })?;
    Ok(auth.bump_revision(store)?)
}

/// Deletes a role, and revokes it from all users.
fn role_delete(store: &mut Store, name: &str, auth: &mut Auth) -> Result<(), Failure> {
    if auth.status.enabled && name == ROOT {
        return refuse(status::INVALID_AUTH_MGMT);
    }

    if !store.remove(TreeId::AuthRoles, name.as_bytes())? {
        return refuse(status::ROLE_NOT_FOUND);
    }

    // Users refer to roles by name, so a later role with this name must not find its old users.
    for user in all(store.view(), TreeId::AuthUsers)? {
        let mut user = existing_user(store, &user)?;
        if take_role(&mut user, name) {
            put_user(store, &user)?;
        }
    }

    Ok(auth.bump_revision(store)?)
}

/// Whether a permission names a valid range of keys.
fn is_range(permission: &Permission) -> bool {
    let (key, end) = (&permission.key, &permission.range_end);
    !key.is_empty() && (end.is_empty() || **end == [0] || end > key)
}

/// Grants a permission to a role. If a permission for the same range exists, its type is replaced. As in etcd, only
/// the first permission with the same key is compared. If the range belongs to a later one, the role gets a second
/// permission for it. Members of both kinds must store the same.
fn grant_permission(
    store: &mut Store,
    request: pb::AuthRoleGrantPermissionRequest,
    auth: &mut Auth,
) -> Result<(), Failure> {
    let granted = request.perm.ok_or(status::PERMISSION_NOT_GIVEN)?;
    if !is_range(&granted) {
        return refuse(status::INVALID_AUTH_MGMT);
    }

    let mut role = existing_role(store, &request.name)?;
    let permissions = &mut role.key_permission;
    let first = permissions.partition_point(|other| other.key < granted.key);
    match permissions.get_mut(first) {
        Some(same) if same.key == granted.key && same.range_end == granted.range_end => {
            same.perm_type = granted.perm_type;
        }
        _ => {
            let after = permissions.partition_point(|other| other.key <= granted.key);
            permissions.insert(after, granted);
        }
    }

    put_role(store, &role)?;
    Ok(auth.bump_revision(store)?)
}

/// Revokes the permissions of a role that match the given range exactly.
fn revoke_permission(
    store: &mut Store,
    request: &pb::AuthRoleRevokePermissionRequest,
    auth: &mut Auth,
) -> Result<(), Failure> {
    let mut role = existing_role(store, &request.role)?;
    let before = role.key_permission.len();
    role.key_permission.retain(|other| other.key != request.key || other.range_end != request.range_end);
    if role.key_permission.len() == before {
        return refuse(status::PERMISSION_NOT_GRANTED);
    }

    put_role(store, &role)?;
    Ok(auth.bump_revision(store)?)
}
