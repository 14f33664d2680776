//! The Auth service: manages users, roles and permissions, and logs users in.
//!
//! Changes go through the log, and their callers' permissions are checked when they are applied. Queries read from a
//! root after a read index has been confirmed. That is as consistent as reading through the log, as etcd does, but
//! writes no entry.

use std::sync::Arc;

use prost::Message;
use trilith_engine::{Root, TreeId};
use trilith_proto::authpb::Permission;
use trilith_proto::authpb::permission::Type;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::blocking;
use trilith_rpc::response::Response;
use trilith_rpc::status::{self, Code, Status};
use trilith_state::apply::auth::{AuthStatus, ROOT, all, role, user};
use trilith_state::apply::command::Command;
use trilith_state::apply::members;
use trilith_state::auth::{Provider, tokens};

use super::leader_first;
use crate::core::Handle;

const EMPTY_PASSWORD_ON_3_4: Status = Status::new(
    Code::FailedPrecondition,
    "trilith: members of etcd 3.4 would let anyone log in as this user; \
     give a password that is not empty, or finish the migration first",
);

/// Generates handlers for requests that are proposed unchanged.
macro_rules! proposed {
    ($($(#[$about:meta])* $name:ident($request:ident) = $command:ident;)*) => {
        $(
            $(#[$about])*
            pub fn $name(
                handle: &Handle,
                request: pb::$request,
            ) -> impl Future<Output = Result<Response, Status>> + Send + use<> {
                leader_first::propose(handle, &Command::$command(request))
            }
        )*
    };
}

proposed! {
    /// Enables authentication.
    enable(AuthEnableRequest) = AuthEnable;
    /// Disables authentication, and invalidates all simple tokens.
    disable(AuthDisableRequest) = AuthDisable;
    /// Deletes a user.
    user_delete(AuthUserDeleteRequest) = AuthUserDelete;
    /// Grants a role to a user.
    user_grant_role(AuthUserGrantRoleRequest) = AuthUserGrantRole;
    /// Revokes a role from a user.
    user_revoke_role(AuthUserRevokeRoleRequest) = AuthUserRevokeRole;
    /// Creates a role without permissions.
    role_add(AuthRoleAddRequest) = AuthRoleAdd;
    /// Deletes a role, and revokes it from all users.
    role_delete(AuthRoleDeleteRequest) = AuthRoleDelete;
    /// Grants a permission on a range of keys to a role.
    role_grant_permission(AuthRoleGrantPermissionRequest) = AuthRoleGrantPermission;
    /// Revokes a permission from a role.
    role_revoke_permission(AuthRoleRevokePermissionRequest) = AuthRoleRevokePermission;
}

/// Adds a user. The caller's permission is checked first, because hashing a password is expensive.
pub async fn user_add(handle: &Handle, mut request: pb::AuthUserAddRequest) -> Result<Response, Status> {
    handle.require_root()?;
    if !request.options.is_some_and(|options| options.no_password) {
        request.hashed_password = hash_for_log(handle, &mut request.password).await?;
    }
    leader_first::propose(handle, &Command::AuthUserAdd(request)).await
}

/// Changes a user's password.
pub async fn user_change_password(
    handle: &Handle,
    mut request: pb::AuthUserChangePasswordRequest,
) -> Result<Response, Status> {
    handle.require_root()?;
    if !request.password.is_empty() {
        request.hashed_password = hash_for_log(handle, &mut request.password).await?;
    } else if may_have_etcd_3_4(handle)? {
        return Err(EMPTY_PASSWORD_ON_3_4);
    }
    leader_first::propose(handle, &Command::AuthUserChangePassword(request)).await
}

/// Returns the hash of a password, and clears the password unless a member needs it in the entry. etcd 3.4 ignores
/// the hash, and would store the empty password. Later releases prefer the hash.
async fn hash_for_log(handle: &Handle, password: &mut String) -> Result<String, Status> {
    let hash = handle.logins().passwords.hash(password.clone()).await?;
    if !may_have_etcd_3_4(handle)? {
        password.clear();
    }
    Ok(hash)
}

fn may_have_etcd_3_4(handle: &Handle) -> Result<bool, Status> {
    let version = members::cluster_version(handle.root().view())?;
    Ok(matches!(version.as_deref().and_then(members::parse_version), Some((3, 4, _))))
}

/// Logs a user in. The password is checked here, not through the log. If users or roles have changed by the time the
/// login is applied, it is checked again.
pub async fn authenticate(handle: &Handle, request: pb::AuthenticateRequest) -> Result<Response, Status> {
    handle.read_point().await?;
    loop {
        let revision = check_password(handle, &request).await?;
        let simple_token = match handle.logins().provider {
            Provider::Simple => tokens::random_prefix()?,
            Provider::Jwt(_) => String::new(),
            Provider::Disabled => return Err(status::AUTH_FAILED),
        };

        let login = pb::InternalAuthenticateRequest {
            name: request.name.clone(),
            simple_token,
            ..Default::default()
        };

        let response = handle.propose(&Command::Authenticate(login)).await?;
        if AuthStatus::read(handle.root().view())?.revision == revision {
            return add_signed_token(handle, request.name, revision, response).await;
        }
    }
}

/// Adds a signed token to the response of a login, if the server signs its tokens.
async fn add_signed_token(
    handle: &Handle,
    user: String,
    revision: u64,
    response: Response,
) -> Result<Response, Status> {
    let Provider::Jwt(jwt) = &handle.logins().provider else { return Ok(response) };
    let jwt = Arc::clone(jwt);
    let token = blocking::compute(handle.runtime(), move || jwt.sign(&user, revision)).await?;
    let response = pb::AuthenticateResponse::decode(response.message()).map_err(Status::internal)?;
    Ok(Response::of(&pb::AuthenticateResponse { token, ..response }))
}

/// Checks a password. Returns the auth revision at which it was correct.
async fn check_password(handle: &Handle, request: &pb::AuthenticateRequest) -> Result<u64, Status> {
    let (hash, revision) = password_hash(handle, &request.name)?;
    if handle.logins().passwords.verify(&request.name, &request.password, &hash, handle.now()).await? {
        Ok(revision)
    } else {
        log::warn!(user = request.name.as_str(); "refused a login with a wrong password");
        Err(status::AUTH_FAILED)
    }
}

/// Copies the hash of a user's password, and returns it with the auth revision. Thousands of logins may wait for their
/// check, so they must keep neither a root nor the user's roles.
fn password_hash(handle: &Handle, name: &str) -> Result<(Vec<u8>, u64), Status> {
    let root = handle.root();
    let auth_status = AuthStatus::read(root.view())?;
    if !auth_status.enabled {
        return Err(status::AUTH_NOT_ENABLED);
    }

    let user = user(root.view(), name)?.ok_or(status::AUTH_FAILED)?;
    if user.options.is_some_and(|options| options.no_password) {
        return Err(status::NO_PASSWORD_USER);
    }
    Ok((user.password.to_vec(), auth_status.revision))
}

/// A root that includes all writes acknowledged before, and the header for the response.
async fn linearizable_root(
    handle: &Handle,
    command: Command,
) -> Result<(Root, Option<pb::ResponseHeader>), Status> {
    handle.read_point_for(&command).await?;
    let root = handle.root();
    let header = handle.header(root.view().revision(), root.applied().1);
    Ok((root, Some(header)))
}

/// Returns whether authentication is enabled. Needs no permission.
pub async fn status(handle: &Handle, request: pb::AuthStatusRequest) -> Result<Response, Status> {
    handle.identity()?;
    let (root, header) = linearizable_root(handle, Command::AuthStatus(request)).await?;
    let AuthStatus { enabled, revision } = AuthStatus::read(root.view())?;
    Ok(Response::of(&pb::AuthStatusResponse { header, enabled, auth_revision: revision }))
}

/// Returns the roles of a user. Without root, users can query only themselves.
pub async fn user_get(handle: &Handle, request: pb::AuthUserGetRequest) -> Result<Response, Status> {
    let (root, header) = linearizable_root(handle, Command::AuthUserGet(request.clone())).await?;
    if let Err(refused) = handle.guard(&root)?.admin()
        && handle.identity()?.user != request.name
    {
        return Err(refused);
    }
    let user = user(root.view(), &request.name)?.ok_or(status::USER_NOT_FOUND)?;
    Ok(Response::of(&pb::AuthUserGetResponse { header, roles: user.roles }))
}

/// Lists all users.
pub async fn user_list(handle: &Handle, request: pb::AuthUserListRequest) -> Result<Response, Status> {
    let (root, header) = linearizable_root(handle, Command::AuthUserList(request)).await?;
    handle.guard(&root)?.admin()?;
    Ok(Response::of(&pb::AuthUserListResponse { header, users: all(root.view(), TreeId::AuthUsers)? }))
}

/// Returns the permissions of a role. Without root, users can query only their own roles.
pub async fn role_get(handle: &Handle, request: pb::AuthRoleGetRequest) -> Result<Response, Status> {
    let (root, header) = linearizable_root(handle, Command::AuthRoleGet(request.clone())).await?;
    if let Err(refused) = handle.guard(&root)?.admin() {
        let own = user(root.view(), &handle.identity()?.user)?;
        if !own.is_some_and(|own| own.roles.contains(&request.role)) {
            return Err(refused);
        }
    }
    let role = role(root.view(), &request.role)?.ok_or(status::ROLE_NOT_FOUND)?;
    let everything = Permission { perm_type: Type::Readwrite as i32, key: "".into(), range_end: "\0".into() };
    let perm = if request.role == ROOT { vec![everything] } else { role.key_permission };
    Ok(Response::of(&pb::AuthRoleGetResponse { header, perm }))
}

/// Lists all roles.
pub async fn role_list(handle: &Handle, request: pb::AuthRoleListRequest) -> Result<Response, Status> {
    let (root, header) = linearizable_root(handle, Command::AuthRoleList(request)).await?;
    handle.guard(&root)?.admin()?;
    Ok(Response::of(&pb::AuthRoleListResponse { header, roles: all(root.view(), TreeId::AuthRoles)? }))
}
