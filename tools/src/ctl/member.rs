//! `member list`, `add`, `remove`, `update` and `promote`; `move-leader`.
//!
//! `member remove` and `move-leader` also take a name. A name such as `db1` is a valid ID too, so an argument is tried
//! as an ID first: it counts as a name only if no member has that ID.

use std::io::IsTerminal;

use trilith_gocompat::{parse_uint, quote};
use trilith_proto::etcdserverpb as pb;

use super::{Session, kv};
use crate::client::Client;
use crate::exit::Failure;
use crate::print::{Answer, Format};
use crate::terminal::{print_err, print_out};

const NO_ID: &str = "member ID is not provided";
/// The errors of `member remove` and `move-leader` for an ID that no member has.
const UNKNOWN_ID_ERRORS: [&str; 2] = ["etcdserver: member not found", "etcdserver: bad leader transferee"];

pub(super) async fn list(session: &Session) -> Result<(), Failure> {
    let linearizable = kv::linearizable(&session.flags)?;
    let client = session.connect().await?;
    let request = pb::MemberListRequest { linearizable };
    let answer = client.call(client.cluster().member_list(request)).await.map_err(Failure::error)?;
    session.print(&Answer::MemberList(&answer))
}

/// In the simple format, also prints the settings that the new member must be started with.
pub(super) async fn add(session: &Session) -> Result<(), Failure> {
    match session.args() {
        [] => return Err(Failure::bad_args("member name not provided")),
        [_] => {}
        all => {
            let mut text = "too many arguments".to_owned();
            for arg in all.iter().map(|arg| String::from_utf8_lossy(arg)) {
                if arg.to_lowercase().starts_with("http") {
                    text += &format!(", did you mean --peer-urls={arg}");
                }
            }
            return Err(Failure::bad_args(text));
        }
    }
    let (name, urls) = (session.text(0), peer_urls(session)?);
    check_urls(&urls)?;

    let client = session.connect().await?;
    let request = pb::MemberAddRequest { peer_ur_ls: urls, is_learner: session.flags.bool("learner") };
    let answer = client.call(client.cluster().member_add(request)).await.map_err(Failure::error)?;
    session.print(&Answer::MemberAdd(&answer))?;

    if session.printer.format == Format::Simple {
        let cluster = initial_cluster(&answer, &name);
        print_out(format!("\n{}", settings(&name, &cluster, session.flags.string("peer-urls"))).as_bytes())?;
    }
    Ok(())
}

/// The environment variables for the first start of a member that was added.
pub(super) fn settings(name: &str, cluster: &str, peer_urls: &str) -> String {
    let settings = [
        ("NAME", name),
        ("INITIAL_CLUSTER", cluster),
        ("INITIAL_ADVERTISE_PEER_URLS", peer_urls),
        ("INITIAL_CLUSTER_STATE", "existing"),
    ];
    settings.map(|(key, value)| format!("ETCD_{key}={}\n", quote(value.as_bytes()))).concat()
}

/// The value of `--initial-cluster` for the new member. The server's answer does not have its name yet.
fn initial_cluster(answer: &pb::MemberAddResponse, name: &str) -> String {
    let new = answer.member.as_ref().map(|member| member.id);
    let mut parts = Vec::new();
    for member in &answer.members {
        let name = if Some(member.id) == new { name } else { &member.name };
        parts.extend(member.peer_ur_ls.iter().map(|url| format!("{name}={url}")));
    }
    parts.join(",")
}

pub(super) async fn remove(session: &Session) -> Result<(), Failure> {
    let [member] = session.exactly(NO_ID)?;
    // An empty variable in a script is no name, and fails without a cluster, as with etcd's tool.
    if member.is_empty() {
        parse_id(&member)?;
    }

    let client = session.connect().await?;
    let remove = async |id| client.call(client.cluster().member_remove(pb::MemberRemoveRequest { id })).await;
    let (id, answer) = call_for_member(&client, &member, parse_id(&member), remove).await?;
    session.print(&Answer::MemberRemove(id, &answer))
}

pub(super) async fn update(session: &Session) -> Result<(), Failure> {
    let (id, urls) = (member_id(session)?, peer_urls(session)?);
    check_urls(&urls)?;
    let client = session.connect().await?;
    let request = pb::MemberUpdateRequest { id, peer_ur_ls: urls };
    let answer = client.call(client.cluster().member_update(request)).await.map_err(Failure::error)?;
    session.print(&Answer::MemberUpdate(id, &answer))
}

pub(super) async fn promote(session: &Session) -> Result<(), Failure> {
    let id = member_id(session)?;
    let client = session.connect().await?;
    let request = pb::MemberPromoteRequest { id };
    let answer = client.call(client.cluster().member_promote(request)).await.map_err(Failure::error)?;
    session.print(&Answer::MemberPromote(id, &answer))
}

/// Sends the request to the leader, because only the leader can transfer its role. Asks each endpoint whether it
/// leads.
pub(super) async fn move_leader(session: &Session) -> Result<(), Failure> {
    let [target] = session.exactly("move-leader command needs 1 argument")?;

    let endpoints = &session.config.endpoints;
    for endpoint in endpoints {
        let client = session.config.only(endpoint).connect(session.deadline()).await?;
        let status = client.call(client.maintenance().status(pb::StatusRequest {})).await;
        let status = status.map_err(Failure::error)?;
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            let transfer = async |target_id| {
                client.call(client.maintenance().move_leader(pb::MoveLeaderRequest { target_id })).await
            };
            let as_id = parse_uint(&target, 16).map_err(Failure::bad_args);
            let (id, answer) = call_for_member(&client, &target, as_id, transfer).await?;
            return session.print(&Answer::MoveLeader(status.leader, id, &answer));
        }
    }

    Err(Failure::bad_args(format_args!("no leader endpoint given at [{}]", endpoints.join(" "))))
}

/// Calls `request` with the ID of the member that `argument` stands for, and returns that ID with the response.
/// `as_id` is the result of parsing the argument. If it is neither an ID nor a name, the error is that of etcd's tool.
async fn call_for_member<T>(
    client: &Client,
    argument: &str,
    as_id: Result<u64, Failure>,
    request: impl AsyncFn(u64) -> Result<T, String>,
) -> Result<(u64, T), Failure> {
    let given_id = as_id.as_ref().ok().copied();
    let unknown = match as_id {
        Ok(id) => match request(id).await {
            Ok(response) => return Ok((id, response)),
            Err(error) if UNKNOWN_ID_ERRORS.contains(&error.as_str()) => Failure::error(error),
            Err(error) => return Err(Failure::error(error)),
        },
        Err(failure) => failure,
    };
    // Members that have never started have an empty name.
    if argument.is_empty() {
        return Err(unknown);
    }

    // An outdated list could lack a second member with the name.
    let list = client.call(client.cluster().member_list(pb::MemberListRequest { linearizable: true })).await;
    let members = match list {
        Ok(list) => list.members,
        Err(_) if given_id.is_some() => return Err(unknown),
        Err(error) => return Err(Failure::error(error)),
    };
    // `move-leader` refuses the ID of a learner with the same error as an unknown one.
    if members.iter().any(|member| Some(member.id) == given_id) {
        return Err(unknown);
    }

    let Some(id) = find_by_name(&members, argument)? else {
        // Scripts see only what etcd's tool prints.
        if std::io::stderr().is_terminal() {
            print_err(format_args!("No member has the name or ID {argument:?}; see 'member list'."));
        }
        return Err(unknown);
    };
    Ok((id, request(id).await.map_err(Failure::error)?))
}

/// The ID of the member with a name. Fails if there are several.
fn find_by_name(members: &[pb::Member], name: &str) -> Result<Option<u64>, Failure> {
    let ids = Vec::from_iter(members.iter().filter(|member| member.name == name).map(|member| member.id));
    match ids[..] {
        [] => Ok(None),
        // A gRPC proxy lists only the proxies, all with this ID.
        [0, ..] => Err(Failure::bad_args(format_args!("{name:?} is a proxy; connect to a member"))),
        [id] => Ok(Some(id)),
        _ => {
            let ids = Vec::from_iter(ids.iter().map(|id| format!("{id:x}"))).join(", ");
            Err(Failure::bad_args(format_args!("several members have the name {name:?}; use an ID: {ids}")))
        }
    }
}

fn member_id(session: &Session) -> Result<u64, Failure> {
    let [id] = session.exactly(NO_ID)?;
    parse_id(&id)
}

fn parse_id(id: &str) -> Result<u64, Failure> {
    let bad = |reason| Failure::bad_args(format_args!("bad member ID arg ({reason}), expecting ID in Hex"));
    parse_uint(id, 16).map_err(bad)
}

pub(super) fn peer_urls(session: &Session) -> Result<Vec<String>, Failure> {
    match session.flags.string("peer-urls") {
        "" => Err(Failure::bad_args("member peer urls not provided")),
        urls => Ok(urls.split(',').map(str::to_owned).collect()),
    }
}

/// Checks URLs like etcd's client, before they are sent.
pub(super) fn check_urls(urls: &[String]) -> Result<(), Failure> {
    for url in urls.iter().map(|url| url.trim()) {
        check_url(url).map_err(Failure::error)?;
    }
    Ok(())
}

fn check_url(url: &str) -> Result<(), String> {
    let parse_error = |reason: String| Err(format!("parse {}: {reason}", quote(url.as_bytes())));
    let Some((scheme, rest)) = split_scheme(url) else {
        return match url.split('/').next() {
            Some(first) if first.starts_with(':') => parse_error("missing protocol scheme".to_owned()),
            Some(first) if first.contains(':') => {
                parse_error("first path segment in URL cannot contain colon".to_owned())
            }
            _ => Err(format!("URL scheme must be http, https, unix, or unixs: {url}")),
        };
    };
    match scheme.to_ascii_lowercase().as_str() {
        "unix" | "unixs" => return Ok(()),
        "http" | "https" => {}
        _ => return Err(format!("URL scheme must be http, https, unix, or unixs: {url}")),
    }

    let authority = rest.strip_prefix("//").unwrap_or_default();
    let end = authority.find(['/', '?', '#']).unwrap_or(authority.len());
    let (host, path) = authority.split_at(end);
    let (name, port) = match host.rsplit_once(':') {
        Some((name, port)) if !port.ends_with(']') => (name, Some(port)),
        _ => (host, None),
    };

    if let Some(port) = port.filter(|port| !port.bytes().all(|digit| digit.is_ascii_digit())) {
        return parse_error(format!("invalid port {} after host", quote(format!(":{port}").as_bytes())));
    }
    if port.is_none() || name.contains(':') && !name.starts_with('[') {
        return Err(format!("URL address does not have the form \"host:port\": {url}"));
    }
    if path.starts_with('/') {
        return Err(format!("URL must not contain a path: {url}"));
    }
    Ok(())
}

/// Splits a URL at the first colon. None if the part before it is not a valid scheme.
fn split_scheme(url: &str) -> Option<(&str, &str)> {
    let (scheme, rest) = url.split_once(':')?;
    let is_scheme = scheme.starts_with(|c: char| c.is_ascii_alphabetic())
        && scheme.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '+' | '-' | '.'));
    is_scheme.then_some((scheme, rest))
}
