//! `member replace`: replaces a voter by a new member, in the order that keeps the most voters running.
//!
//! The command keeps no state. Before each step it reads the membership and plans again, so it may be interrupted and
//! repeated at any point, and a step whose outcome is unknown does no harm.

use std::fmt;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trilith_gocompat::parse_uint;
use trilith_proto::etcdserverpb::{self as pb, Member};

use super::{Session, member};
use crate::client::{Client, Config};
use crate::exit::Failure;
use crate::terminal::{print_err, print_out};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A member that does not report its status within this time counts as down.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Parts of the errors that waiting does not resolve.
const FINAL_ERRORS: [&str; 4] =
    ["permission denied", "user name is empty", "authentication failed", "too many learner members"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Remove(u64),
    AddLearner,
    AwaitStart,
    Promote,
    MoveLeader,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Remove(id) => write!(f, "Remove member {id:x}"),
            Step::AddLearner => f.write_str("Add the new member as a learner"),
            Step::AwaitStart => {
                f.write_str("Wait until the new member is started with an empty data directory")
            }
            Step::Promote => f.write_str("Promote the new member when it has caught up"),
            Step::MoveLeader => f.write_str("Move the leadership to the new member"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Down,
    Follower,
    Leader,
}

struct Replacement {
    config: Config,
    /// None if an earlier run has removed the old member.
    old_id: Option<u64>,
    /// The new member's name and peer URLs.
    name: String,
    urls: Vec<String>,
}

pub(super) async fn replace(session: &Session) -> Result<(), Failure> {
    if session.args().len() != 1 || session.text(0).is_empty() {
        return Err(Failure::bad_args("member replace needs one argument: the old member's name or ID"));
    }
    let urls: Vec<String> = member::peer_urls(session)?.iter().map(|url| url.trim().to_owned()).collect();
    member::check_urls(&urls)?;

    let members = list(&session.connect().await?).await.map_err(|error| {
        Failure::error(format_args!("cannot read the members, which needs a quorum: {error}"))
    })?;
    let mut replacement =
        Replacement { config: session.config.clone(), old_id: None, name: session.text(0), urls };
    replacement.find_old(&members).await.map_err(Failure::error)?;

    if session.flags.bool("dry-run") {
        let steps = replacement.plan(&members).await;
        let lines = steps.iter().zip(1..).map(|(step, number)| format!("{number}. {step}\n"));
        let text = if steps.is_empty() { "Nothing to do\n".to_owned() } else { lines.collect() };
        return print_out(text.as_bytes());
    }
    replacement.run(members).await
}

async fn list(client: &Client) -> Result<Vec<Member>, String> {
    let request = pb::MemberListRequest { linearizable: true };
    Ok(client.call(client.cluster().member_list(request)).await?.members)
}

impl Replacement {
    fn has_url(&self, member: &Member) -> bool {
        member.peer_ur_ls.iter().any(|url| self.urls.contains(url))
    }

    fn old<'m>(&self, members: &'m [Member]) -> Option<&'m Member> {
        members.iter().find(|member| Some(member.id) == self.old_id)
    }

    fn successor<'m>(&self, members: &'m [Member]) -> Option<&'m Member> {
        members.iter().find(|member| Some(member.id) != self.old_id && self.has_url(member))
    }

    /// Resolves the argument, which is in `name`. An earlier run may have got to any step.
    async fn find_old(&mut self, members: &[Member]) -> Result<(), String> {
        let id = parse_uint(&self.name, 16).ok();
        let mut named: Vec<&Member> =
            members.iter().filter(|member| member.name == self.name || Some(member.id) == id).collect();
        // The new member takes the old one's name, and may have its URLs too.
        if let Some(at) = named.iter().position(|member| self.has_url(member) && Some(member.id) != id)
            && (named.len() > 1 || self.role(named[at]).await != Role::Down)
        {
            named.remove(at);
        }

        let old = match named[..] {
            [] => return self.check_removed(members),
            [old] => old,
            _ => return Err(format!("several members have the name {:?}; use an ID", self.name)),
        };
        self.old_id = Some(old.id);
        if !old.name.is_empty() {
            self.name.clone_from(&old.name);
        }

        if old.is_learner {
            return Err(format!("member {:x} is a learner; remove it with 'member remove'", old.id));
        }
        if self.has_url(old) && self.role(old).await != Role::Down {
            return Err(format!(
                "member {:x} is running at these peer URLs; stop it, or choose others",
                old.id
            ));
        }
        match self.successor(members) {
            Some(other) if !other.is_learner && other.name != self.name => Err(format!(
                "the voter {:x} has these peer URLs; if it is the replacement, finish with 'member remove {:x}'",
                other.id, old.id
            )),
            _ => Ok(()),
        }
    }

    /// The API does not tell a removed member from a misspelt one. A misspelling must not grow a complete cluster.
    fn check_removed(&self, members: &[Member]) -> Result<(), String> {
        let voters = members.iter().filter(|member| !member.is_learner).count();
        match self.successor(members) {
            Some(new) if new.is_learner || new.name == self.name => Ok(()),
            None if voters.is_multiple_of(2) || voters == 1 => {
                print_err(format_args!("No member is called {:?}; continuing after its removal", self.name));
                Ok(())
            }
            // After a replacement by ID, the name of the old member is unknown.
            Some(_) if self.name.len() > 8 && parse_uint(&self.name, 16).is_ok() => Ok(()),
            _ => Err(format!(
                "no member has the name or ID {:?}; see 'member list', or grow the cluster with 'member add'",
                self.name
            )),
        }
    }

    async fn connect_to(&self, member: &Member, deadline: Instant) -> Result<Client, String> {
        let config = Config { endpoints: member.client_ur_ls.clone(), ..self.config.clone() };
        config.connect(deadline).await.map_err(|failure| failure.text)
    }

    async fn role(&self, member: &Member) -> Role {
        let Ok(client) = self.connect_to(member, Instant::now() + STATUS_TIMEOUT).await else {
            return Role::Down;
        };
        match client.call(client.maintenance().status(pb::StatusRequest {})).await {
            Ok(status) if status.header.is_some_and(|header| header.member_id == member.id) => {
                if status.leader == member.id { Role::Leader } else { Role::Follower }
            }
            _ => Role::Down,
        }
    }

    async fn plan(&self, members: &[Member]) -> Vec<Step> {
        let old = match self.old(members) {
            Some(old) => Some((old.id, self.role(old).await)),
            None => None,
        };
        remaining_steps(old, self.successor(members))
    }

    async fn run(&mut self, mut members: Vec<Member>) -> Result<(), Failure> {
        // The given endpoints may all belong to the old member.
        let others = members.iter().filter(|member| Some(member.id) != self.old_id && !member.is_learner);
        self.config.endpoints.extend(others.flat_map(|member| member.client_ur_ls.clone()));

        let (mut announced, mut reported) = (None, String::new());
        let mut report = |error: String| {
            if FINAL_ERRORS.iter().any(|part| error.contains(part)) {
                return Err(Failure::error(error));
            }
            if error != reported {
                print_err(format_args!("  retrying: {error}"));
                reported = error;
            }
            Ok(())
        };

        while let Some(&step) = self.plan(&members).await.first() {
            if announced.replace(step) != Some(step) {
                print_err(format_args!("{step}"));
                if step == Step::AwaitStart {
                    self.print_settings(&members)?;
                }
            }
            self.execute(step, &members).await.or_else(&mut report)?;

            members = loop {
                sleep(POLL_INTERVAL).await;
                match async { list(&self.connect().await?).await }.await {
                    Ok(members) => break members,
                    Err(error) => report(error)?,
                }
            };
        }

        let id = self.successor(&members).map_or(0, |new| new.id);
        match announced {
            Some(_) => print_err(format_args!("Done: member {id:x} is a voter")),
            None => print_err(format_args!("Nothing to do: member {id:x} is a voter at these peer URLs")),
        }
        Ok(())
    }

    async fn connect(&self) -> Result<Client, String> {
        self.config.connect(self.config.deadline()).await.map_err(|failure| failure.text)
    }

    async fn execute(&self, step: Step, members: &[Member]) -> Result<(), String> {
        let new_id = self.successor(members).map_or(0, |new| new.id);
        let client = match self.old(members) {
            Some(old) if step == Step::MoveLeader => self.connect_to(old, self.config.deadline()).await?,
            _ => self.connect().await?,
        };

        let mut cluster = client.cluster();
        match step {
            Step::Remove(id) => {
                client.call(cluster.member_remove(pb::MemberRemoveRequest { id })).await.map(drop)
            }
            Step::AddLearner => {
                let request = pb::MemberAddRequest { peer_ur_ls: self.urls.clone(), is_learner: true };
                client.call(cluster.member_add(request)).await.map(drop)
            }
            Step::AwaitStart => Ok(()),
            Step::Promote => {
                client.call(cluster.member_promote(pb::MemberPromoteRequest { id: new_id })).await.map(drop)
            }
            Step::MoveLeader => {
                let request = pb::MoveLeaderRequest { target_id: new_id };
                client.call(client.maintenance().move_leader(request)).await.map(drop)
            }
        }
    }

    /// `--initial-cluster` needs distinct names, but matches the other members only by their URLs.
    fn print_settings(&self, members: &[Member]) -> Result<(), Failure> {
        let new_id = self.successor(members).map(|new| new.id);
        let mut parts = Vec::new();
        for member in members {
            let name = match member.name.as_str() {
                _ if Some(member.id) == new_id => self.name.clone(),
                name if name.is_empty() || name == self.name => format!("{:x}", member.id),
                name => name.to_owned(),
            };
            parts.extend(member.peer_ur_ls.iter().map(|url| format!("{name}={url}")));
        }
        print_out(member::settings(&self.name, &parts.join(","), &self.urls.join(",")).as_bytes())
    }
}

/// A member that is down goes first, since it only raises the quorum. One that runs keeps its vote until its
/// successor has one.
fn remaining_steps(old: Option<(u64, Role)>, new: Option<&Member>) -> Vec<Step> {
    let mut steps = match new {
        None => vec![Step::AddLearner, Step::AwaitStart, Step::Promote],
        Some(new) if new.name.is_empty() && new.is_learner => vec![Step::AwaitStart, Step::Promote],
        Some(new) if new.name.is_empty() => vec![Step::AwaitStart],
        Some(new) if new.is_learner => vec![Step::Promote],
        Some(_) => Vec::new(),
    };
    match old {
        None => {}
        Some((id, Role::Down)) => steps.insert(0, Step::Remove(id)),
        Some((id, Role::Follower)) => steps.push(Step::Remove(id)),
        Some((id, Role::Leader)) => steps.extend([Step::MoveLeader, Step::Remove(id)]),
    }
    steps
}
