//! `auth`, `user` and `role`: authentication, users, roles and permissions.

use std::io::BufRead;

use bytes::Bytes;
use trilith_proto::authpb::permission::Type;
use trilith_proto::authpb::{Permission, UserAddOptions};
use trilith_proto::etcdserverpb as pb;

use super::Session;
use crate::exit::Failure;
use crate::key_range::{ZERO_KEY, prefix_range};
use crate::login::Login;
use crate::print::Answer;
use crate::terminal::{print_err, print_out, prompt_password, read_line};

const ROOT: &str = "root";
/// The consequence of an empty password for a new user.
const ANYONE_LOGS_IN: &str = "anyone can log in as this user";

/// Sends a request, and prints a success message.
macro_rules! call_and_report {
    ($session:expr, $method:ident, $request:expr, $($text:tt)*) => {{
        let client = $session.connect().await?;
        let answer = client.call(client.auth().$method($request)).await.map_err(Failure::error)?;
        $session.print(&Answer::Done(format!($($text)*), answer.header))
    }};
}

/// Enables authentication. As in etcd's tool, it first creates the role root and grants it to the user root if
/// necessary.
pub(super) async fn enable(session: &Session) -> Result<(), Failure> {
    let [] = session.exactly("auth enable command does not accept any arguments")?;
    let client = session.connect().await?;
    let mut enabled = client.call(client.auth().auth_enable(pb::AuthEnableRequest {})).await;
    if enabled.as_ref().is_err_and(|error| error == "etcdserver: root user does not have root role") {
        let role = pb::AuthRoleAddRequest { name: ROOT.to_owned() };
        client.call(client.auth().role_add(role)).await.map_err(Failure::error)?;
        let grant = pb::AuthUserGrantRoleRequest { user: ROOT.to_owned(), role: ROOT.to_owned() };
        client.call(client.auth().user_grant_role(grant)).await.map_err(Failure::error)?;
        enabled = client.call(client.auth().auth_enable(pb::AuthEnableRequest {})).await;
    }
    enabled.map_err(Failure::error)?;
    print_out(b"Authentication Enabled\n")
}

/// Sets up root and enables authentication. It may be repeated, also after an interruption.
pub(super) async fn init(session: &Session) -> Result<(), Failure> {
    let [] = session.exactly("auth init command does not accept any arguments")?;
    let password = match &session.config.login {
        Login::User { name, password } if name == ROOT && !password.is_empty() => password,
        _ => {
            return Err(Failure::bad_args(
                "auth init needs --user root with the password that root is to have",
            ));
        }
    };

    // If authentication is enabled, connecting checks the password.
    let client = session.connect().await?;
    if client.call(client.auth().auth_status(pb::AuthStatusRequest {})).await.map_err(Failure::error)?.enabled
    {
        return print_out(b"Authentication is already enabled\n");
    }

    // An existing root may have another password, or be unable to have one.
    let root = || ROOT.to_owned();
    let users = client.call(client.auth().user_list(pb::AuthUserListRequest {})).await;
    if users.map_err(Failure::error)?.users.contains(&root()) {
        let user = pb::AuthUserDeleteRequest { name: root() };
        client.call(client.auth().user_delete(user)).await.map_err(Failure::error)?;
    }
    let user = pb::AuthUserAddRequest { name: root(), password: password.clone(), ..Default::default() };
    client.call(client.auth().user_add(user)).await.map_err(Failure::error)?;
    warn_if_blank(ROOT, password, ANYONE_LOGS_IN);
    // The role root can be granted without existing.
    let grant = pb::AuthUserGrantRoleRequest { user: root(), role: root() };
    client.call(client.auth().user_grant_role(grant)).await.map_err(Failure::error)?;
    enable(session).await
}

pub(super) async fn disable(session: &Session) -> Result<(), Failure> {
    let [] = session.exactly("auth disable command does not accept any arguments")?;
    let client = session.connect().await?;
    client.call(client.auth().auth_disable(pb::AuthDisableRequest {})).await.map_err(Failure::error)?;
    print_out(b"Authentication Disabled\n")
}

pub(super) async fn status(session: &Session) -> Result<(), Failure> {
    let [] = session.exactly("auth status command does not accept any arguments")?;
    let client = session.connect().await?;
    let answer = client.call(client.auth().auth_status(pb::AuthStatusRequest {})).await;
    session.print(&Answer::AuthStatus(&answer.map_err(Failure::error)?))
}

pub(super) async fn user_add(session: &Session) -> Result<(), Failure> {
    let [given] = session.exactly("user add command requires user name as its argument")?;
    let flags = &session.flags;
    let (name, password) = match given.split_once(':') {
        _ if flags.bool("no-password") => (given, String::new()),
        _ if !flags.string("new-user-password").is_empty() => {
            (given, flags.string("new-user-password").to_owned())
        }
        Some(("", _)) => return Err(Failure::bad_args("empty user name is not allowed")),
        Some((name, password)) => (name.to_owned(), password.to_owned()),
        None => {
            let password = new_password(session, &given)?;
            (given, password)
        }
    };
    let no_password = flags.bool("no-password");
    let options = Some(UserAddOptions { no_password });
    let request = pb::AuthUserAddRequest {
        name: name.clone(),
        password: password.clone(),
        options,
        ..Default::default()
    };
    call_and_report!(session, user_add, request, "User {name} created")?;

    if !no_password {
        warn_if_blank(&name, &password, ANYONE_LOGS_IN);
    }
    Ok(())
}

pub(super) async fn user_passwd(session: &Session) -> Result<(), Failure> {
    let [name] = session.exactly("user passwd command requires user name as its argument")?;
    let password = new_password(session, &name)?;
    let request = pb::AuthUserChangePasswordRequest {
        name: name.clone(),
        password: password.clone(),
        ..Default::default()
    };
    call_and_report!(session, user_change_password, request, "Password updated")?;

    // Unlike for a new user, the server stores no hash of an empty password here.
    warn_if_blank(&name, &password, "no password logs in as this user, except the empty one on etcd 3.4");
    Ok(())
}

/// Warns that a user has been given an empty password, which etcd accepts. `if_empty` is the consequence. An editor
/// may have saved an empty file with white space or with a byte-order mark.
fn warn_if_blank(name: &str, password: &str, if_empty: &str) {
    let problem = if password.is_empty() {
        format!("is empty, so {if_empty}")
    } else if password.chars().all(|c| c.is_whitespace() || c == '\u{feff}') {
        "is empty except for invisible characters, so anyone can guess it".to_owned()
    } else {
        return;
    };
    print_err(format_args!("Warning: the password of {name:?} {problem}; set one with 'user passwd'"));
}

/// Reads a password as a line of standard input, and warns if other text has arrived with it. It does not wait for
/// more input, which may never come.
fn read_password_line() -> std::io::Result<String> {
    let arrived = String::from_utf8_lossy(std::io::stdin().lock().fill_buf()?).into_owned();
    // At the end of the input, a terminal would let the next read wait again.
    if arrived.is_empty() {
        return Ok(arrived);
    }

    let password = read_line()?;
    // Scripts often repeat the password, as a confirmation.
    if arrived.lines().skip(1).any(|line| !line.trim().is_empty() && line != password) {
        print_err(format_args!(
            "Warning: the password is only the first line of standard input; the rest is ignored"
        ));
    }
    Ok(password)
}

/// Reads a new password: twice from the terminal, or once as a line of standard input.
///
/// etcd's tool silently ignores everything after the first space of that line. This tool uses the whole line, as it
/// does at the terminal.
fn new_password(session: &Session, name: &str) -> Result<String, Failure> {
    let failed = |error| Failure::bad_args(format_args!("failed to ask password: {error}"));
    if !session.flags.bool("interactive") {
        return read_password_line().map_err(failed);
    }
    let ask = |prompt: String| prompt_password(&mut std::io::stdout(), &prompt).map_err(failed);
    let password = ask(format!("Password of {name}: "))?;
    if password.is_empty() {
        return Err(Failure::bad_args("empty password"));
    }
    if ask(format!("Type password of {name} again for confirmation: "))? != password {
        return Err(Failure::bad_args("given passwords are different"));
    }
    Ok(password)
}

pub(super) async fn user_delete(session: &Session) -> Result<(), Failure> {
    let [name] = session.exactly("user delete command requires user name as its argument")?;
    call_and_report!(
        session,
        user_delete,
        pb::AuthUserDeleteRequest { name: name.clone() },
        "User {name} deleted"
    )
}

pub(super) async fn user_get(session: &Session) -> Result<(), Failure> {
    let [name] = session.exactly("user get command requires user name as its argument")?;
    let client = session.connect().await?;
    let answer = client.call(client.auth().user_get(pb::AuthUserGetRequest { name: name.clone() })).await;
    let answer = answer.map_err(Failure::error)?;
    if !session.flags.bool("detail") {
        return session.print(&Answer::UserGet(&name, &answer));
    }
    print_out(format!("User: {name}\n").as_bytes())?;
    for role in answer.roles {
        let found = client.call(client.auth().role_get(pb::AuthRoleGetRequest { role: role.clone() })).await;
        print_out(b"\n")?;
        session.print(&Answer::RoleGet(&role, &found.map_err(Failure::error)?))?;
    }
    Ok(())
}

pub(super) async fn user_list(session: &Session) -> Result<(), Failure> {
    let [] = session.exactly("user list command requires no arguments")?;
    let client = session.connect().await?;
    let answer = client.call(client.auth().user_list(pb::AuthUserListRequest {})).await;
    session.print(&Answer::UserList(&answer.map_err(Failure::error)?))
}

pub(super) async fn user_grant_role(session: &Session) -> Result<(), Failure> {
    let [user, role] =
        session.exactly("user grant command requires user name and role name as its argument")?;
    let text = format!("Role {role} is granted to user {user}");
    call_and_report!(session, user_grant_role, pb::AuthUserGrantRoleRequest { user, role }, "{text}")
}

pub(super) async fn user_revoke_role(session: &Session) -> Result<(), Failure> {
    let [name, role] =
        session.exactly("user revoke-role requires user name and role name as its argument")?;
    let text = format!("Role {role} is revoked from user {name}");
    call_and_report!(session, user_revoke_role, pb::AuthUserRevokeRoleRequest { name, role }, "{text}")
}

pub(super) async fn role_add(session: &Session) -> Result<(), Failure> {
    let [name] = session.exactly("role add command requires role name as its argument")?;
    call_and_report!(session, role_add, pb::AuthRoleAddRequest { name: name.clone() }, "Role {name} created")
}

pub(super) async fn role_delete(session: &Session) -> Result<(), Failure> {
    let [role] = session.exactly("role delete command requires role name as its argument")?;
    call_and_report!(
        session,
        role_delete,
        pb::AuthRoleDeleteRequest { role: role.clone() },
        "Role {role} deleted"
    )
}

pub(super) async fn role_get(session: &Session) -> Result<(), Failure> {
    let [role] = session.exactly("role get command requires role name as its argument")?;
    let client = session.connect().await?;
    let answer = client.call(client.auth().role_get(pb::AuthRoleGetRequest { role: role.clone() })).await;
    session.print(&Answer::RoleGet(&role, &answer.map_err(Failure::error)?))
}

pub(super) async fn role_list(session: &Session) -> Result<(), Failure> {
    let [] = session.exactly("role list command requires no arguments")?;
    let client = session.connect().await?;
    let answer = client.call(client.auth().role_list(pb::AuthRoleListRequest {})).await;
    session.print(&Answer::RoleList(&answer.map_err(Failure::error)?))
}

pub(super) async fn role_grant_permission(session: &Session) -> Result<(), Failure> {
    if session.args().len() < 3 {
        let usage =
            "role grant command requires role name, permission type, and key [endkey] as its argument";
        return Err(Failure::bad_args(usage));
    }

    let (name, given) = (session.text(0), session.text(1));
    let perm_type = Type::from_str_name(&given.to_uppercase());
    let perm_type =
        perm_type.ok_or_else(|| Failure::bad_args(format_args!("invalid permission type: {given}")))?;
    let (key, range_end) = range(session, &session.args()[2..])?;
    let perm = Some(Permission { perm_type: perm_type as i32, key, range_end });

    let text = format!("Role {name} updated");
    call_and_report!(
        session,
        role_grant_permission,
        pb::AuthRoleGrantPermissionRequest { name, perm },
        "{text}"
    )
}

pub(super) async fn role_revoke_permission(session: &Session) -> Result<(), Failure> {
    if session.args().len() < 2 {
        let usage = "role revoke-permission command requires role name and key [endkey] as its argument";
        return Err(Failure::bad_args(usage));
    }
    let role = session.text(0);
    let (key, range_end) = range(session, &session.args()[1..])?;
    let what = match &*range_end {
        [] => format!("key {}", session.text(1)),
        ZERO_KEY => format!("range [{}, <open ended>", session.text(1)),
        _ => format!("range [{}, {})", session.text(1), String::from_utf8_lossy(&range_end)),
    };
    let request = pb::AuthRoleRevokePermissionRequest { role: role.clone(), key, range_end };
    call_and_report!(
        session,
        role_revoke_permission,
        request,
        "Permission of {what} is revoked from role {role}"
    )
}

/// The key and the range end of a permission. An empty key with `--prefix` or `--from-key` means all keys.
fn range(session: &Session, args: &[Vec<u8>]) -> Result<(Bytes, Bytes), Failure> {
    let (prefix, from_key) = (session.flags.bool("prefix"), session.flags.bool("from-key"));
    let key = Bytes::copy_from_slice(&args[0]);
    if prefix && from_key && (key.is_empty() || args.len() == 1) {
        return Err(Failure::bad_args("--from-key and --prefix flags are mutually exclusive"));
    }
    if key.is_empty() {
        let end = if prefix || from_key { ZERO_KEY } else { &[] };
        return Ok((Bytes::from_static(ZERO_KEY), Bytes::from_static(end)));
    }
    match args.get(1) {
        Some(_) if prefix => Err(Failure::bad_args("unexpected endkey argument with --prefix flag")),
        Some(_) if from_key => Err(Failure::bad_args("unexpected endkey argument with --from-key flag")),
        Some(end) => Ok((key, Bytes::copy_from_slice(end))),
        None if prefix => Ok(prefix_range(key)),
        None if from_key => Ok((key, Bytes::from_static(ZERO_KEY))),
        None => Ok((key, Bytes::new())),
    }
}
