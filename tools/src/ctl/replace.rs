//! `member replace`: replaces a voter by a new member, in the order that keeps the most voters running.
//!
//! The command keeps no state, so it may be interrupted and repeated at any point. This file finds the two members
//! and reports the progress. `trilith_membership` orders the steps and makes the calls, as it does for a joiner.

use std::time::Duration;

use prost::Message;
use tokio::time::{Instant, sleep};
use trilith_gocompat::parse_uint;
use trilith_membership::{Client as _, Cluster, Contact, FAULT_DELAY, Obstacle, Plan, Step};
use trilith_proto::{etcdserverpb as pb, ids};
use trilith_rpc::status::TIMEOUT;
use trilith_state::apply::members::Member;

use super::handover::Handover;
use super::{Session, member};
use crate::client::{Client, Config};
use crate::exit::Failure;
use crate::login::Login;
use crate::terminal::{print_err, print_out};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The default of `--election-timeout`. The API does not tell a cluster's own.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Members notice within this time that a peer's host has died: their reads time out after 5 seconds.
const DISCONNECT_DELAY_MAX: Duration = Duration::from_secs(7);
/// Parts of the errors that waiting does not resolve.
const FINAL_ERRORS: [&str; 5] = [
    "permission denied",
    "user name is empty",
    "authentication failed",
    "too many learner members",
    "member URLs are invalid",
];

/// Keeps its connection until a call fails. Each call has its own `--command-timeout`.
pub(super) struct LazyClient {
    config: Config,
    connected: Option<Client>,
    /// How many calls have timed out. A member with a hanging disk still accepts connections and names a leader, so
    /// each timeout makes the next connection begin one endpoint later.
    timeouts: usize,
}

impl LazyClient {
    fn new(config: Config, connected: Option<Client>) -> LazyClient {
        LazyClient { config, connected, timeouts: 0 }
    }

    async fn connect(&self, deadline: Instant) -> Result<Client, String> {
        let mut config = self.config.clone();
        let first = self.timeouts.checked_rem(config.endpoints.len()).unwrap_or(0);
        config.endpoints.rotate_left(first);
        config.connect(deadline).await.map_err(|failure| failure.text)
    }

    async fn call_encoded(&mut self, path: &str, request: &[u8]) -> Result<bytes::Bytes, String> {
        let deadline = self.config.deadline();
        let response = self.call_until(deadline, path, request).await;

        // With a long `--command-timeout`, the member gives up first.
        let is_timeout = |error: &String| Instant::now() >= deadline || error.starts_with(&*TIMEOUT.message);
        if response.as_ref().is_err_and(is_timeout) {
            self.timeouts += 1;
        }
        response
    }

    async fn call_until(
        &mut self,
        deadline: Instant,
        path: &str,
        request: &[u8],
    ) -> Result<bytes::Bytes, String> {
        let client = match self.connected.take() {
            Some(client) => client.with_deadline(deadline),
            None => self.connect(deadline).await?,
        };
        let call = async { client.call_encoded(path, request).await.map(tonic::Response::new) };
        let response = client.call(call).await?;
        self.connected = Some(client);
        Ok(response)
    }
}

impl trilith_membership::Client for LazyClient {
    fn endpoints(&self) -> &[String] {
        &self.config.endpoints
    }

    fn with_endpoints(&self, endpoints: Vec<String>) -> LazyClient {
        LazyClient::new(Config { endpoints, ..self.config.clone() }, None)
    }

    fn tls(&self) -> (trilith_tls::Settings, bool) {
        self.config.tls.settings()
    }

    async fn call<R: Message + Default>(
        &mut self,
        path: &str,
        request: &impl Message,
    ) -> Result<R, Obstacle> {
        let request = request.encode_to_vec();
        let result = match self.call_encoded(path, &request).await {
            // A load balancer may pass the same call of every round to the learner.
            Err(error) if error.contains("not supported for learner") => {
                self.call_encoded(path, &request).await
            }
            result => result,
        };
        match result {
            Ok(response) => R::decode(response).map_err(|error| Obstacle::Temporary(error.to_string())),
            Err(error) if FINAL_ERRORS.iter().any(|part| error.contains(part)) => Err(Obstacle::Final(error)),
            Err(error) => Err(Obstacle::Temporary(error)),
        }
    }
}

pub(super) async fn connect(session: &Session) -> Result<Cluster<LazyClient>, Failure> {
    let client = LazyClient::new(session.config.clone(), Some(session.connect().await?));
    Ok(Cluster::new(client, ELECTION_TIMEOUT))
}

/// Whether the voters lack one, if none of them has the given name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Vacancy {
    /// They are exactly the founders.
    None,
    /// Their number is even, or one.
    Likely,
    Unknown,
}

struct Replacement {
    config: Config,
    cluster: Cluster<LazyClient>,
    cluster_id: u64,
    /// None if an earlier run has removed the old member.
    old_id: Option<u64>,
    /// The new member's name and peer URLs.
    name: String,
    urls: Vec<String>,
    /// The voters at other URLs when this run began. Another run may remove one of them.
    voters: Vec<Member>,
    /// The log index that the new member must reach before the next step.
    awaited_index: Option<u64>,
    /// What the new member has last reported to [`Replacement::ask_with_token`].
    learner_fault: Option<String>,
    /// Whether the last report about the new member was that it has no connection.
    is_new_lost: bool,
    handover: Handover,
    /// Whether this run has promoted the new member. Of several runs, only one can.
    has_promoted: bool,
}

/// A peer URL as the cluster lists it.
pub(super) fn normalized(url: &str) -> String {
    let url = url.trim();
    let (scheme, rest) = url.split_at(url.find("://").unwrap_or(0));
    scheme.to_ascii_lowercase() + rest
}

/// Fails for the list of a gRPC proxy, which names only the proxies.
pub(super) fn check_listed(members: &[Member]) -> Result<(), String> {
    if members.iter().any(|member| member.id == 0) {
        return Err("the endpoint is a proxy that does not list the members; connect to a member".to_owned());
    }
    Ok(())
}

pub(super) async fn replace(session: &Session) -> Result<(), Failure> {
    if session.args().len() != 1 || session.text(0).is_empty() {
        return Err(Failure::bad_args("member replace needs one argument: the old member's name or ID"));
    }
    let urls: Vec<String> = member::peer_urls(session)?.iter().map(|url| normalized(url)).collect();
    member::check_urls(&urls)?;

    let mut cluster = connect(session).await?;
    let (cluster_id, members) = list_at_any_endpoint(&mut cluster, session.config.endpoints.len()).await?;
    check_listed(&members).map_err(Failure::error)?;

    let mut replacement = Replacement {
        config: session.config.clone(),
        cluster,
        cluster_id,
        old_id: None,
        name: session.text(0),
        urls,
        voters: Vec::new(),
        awaited_index: None,
        learner_fault: None,
        is_new_lost: false,
        handover: Handover::default(),
        has_promoted: false,
    };
    replacement.voters = replacement.other_voters(&members).into_iter().cloned().collect();
    replacement.find_old(&members).await.map_err(Failure::error)?;

    if session.flags.bool("dry-run") {
        let Plan { steps, mut reason } = replacement.plan(&members).await?;
        let lines = steps
            .iter()
            .zip(1..)
            .map(|(step, number)| format!("{number}. {}\n", describe(*step, reason.take())));
        let text = if steps.is_empty() { "Nothing to do\n".to_owned() } else { lines.collect() };
        return print_out(text.as_bytes());
    }
    replacement.run(members).await
}

/// Lists the members, with one attempt for each endpoint.
async fn list_at_any_endpoint(
    cluster: &mut Cluster<LazyClient>,
    endpoints: usize,
) -> Result<(u64, Vec<Member>), Failure> {
    let mut listed = cluster.members().await;
    for _ in 1..endpoints {
        if matches!(listed, Err(Obstacle::Temporary(_))) {
            listed = cluster.members().await;
        }
    }
    listed.map_err(|(Obstacle::Temporary(error) | Obstacle::Final(error))| {
        Failure::error(format_args!("cannot read the members, which needs a quorum: {error}"))
    })
}

fn describe(step: Step, reason: Option<String>) -> String {
    reason.map_or_else(|| step.to_string(), |reason| format!("{step} (reason for this order: {reason})"))
}

impl Replacement {
    fn has_url(&self, member: &Member) -> bool {
        member.peer_urls.iter().any(|url| self.urls.contains(url))
    }

    fn has_all_urls(&self, member: &Member) -> bool {
        self.urls.iter().all(|url| member.peer_urls.contains(url))
    }

    fn old<'m>(&self, members: &'m [Member]) -> Option<&'m Member> {
        members.iter().find(|member| Some(member.id) == self.old_id)
    }

    fn successor<'m>(&self, members: &'m [Member]) -> Option<&'m Member> {
        members.iter().find(|member| Some(member.id) != self.old_id && self.has_url(member))
    }

    /// Resolves the argument, which is in `name`. An earlier run may have got to any step.
    async fn find_old(&mut self, members: &[Member]) -> Result<(), String> {
        let has_other_urls = |member: &&Member| self.has_url(member) && !self.has_all_urls(member);
        if let Some(learner) = members.iter().filter(|member| member.is_learner).find(has_other_urls) {
            return Err(format!(
                "the learner {:x} has only some of these peer URLs; see 'member list'",
                learner.id
            ));
        }

        let id = parse_uint(&self.name, 16).ok();
        let mut named: Vec<&Member> =
            members.iter().filter(|member| member.name == self.name || Some(member.id) == id).collect();
        // The new member takes the old one's name, and may have its URLs too.
        if let Some(at) = named.iter().position(|member| self.has_url(member) && Some(member.id) != id)
            && (named.len() > 1
                || named[at].is_learner && self.vacancy(members) == Vacancy::Likely
                || self.is_running(members, named[at].id).await?)
        {
            let new = named.remove(at);
            if !self.has_all_urls(new) {
                return Err(urls_in_use(new.id));
            }
        }

        let old = match named[..] {
            [] => {
                self.check_removed(members)?;
                if self.successor(members).is_none_or(|new| new.is_learner) {
                    print_err(format_args!(
                        "No voter is called {:?}; continuing after its removal",
                        self.name
                    ));
                }
                return Ok(());
            }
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
        if self.has_url(old) && Some(old.id) == id && self.is_running(members, old.id).await? {
            return Err(urls_in_use(old.id));
        }
        self.check_successor(members, old.id)
    }

    /// Fails if the member at the new peer URLs may be meant to replace another member than the old one.
    fn check_successor(&self, members: &[Member], old_id: u64) -> Result<(), String> {
        let is_gone =
            |voter: &Member| voter.id != old_id && members.iter().all(|member| member.id != voter.id);
        match self.successor(members) {
            Some(other) if !other.is_learner && other.name != self.name => Err(format!(
                "the voter {:x} has these peer URLs; if it is the replacement, and {} voters are one too many, \
                 finish with 'member remove {old_id:x}'",
                other.id,
                self.other_voters(members).len() + 1
            )),
            Some(other)
                if other.has_started() && other.name != self.name && self.voters.iter().any(is_gone) =>
            {
                Err(format!(
                    "another voter was removed meanwhile, and {:?} may be its replacement; see 'member list'",
                    other.name
                ))
            }
            _ => self.check_namesake(members),
        }
    }

    /// The new member takes the old one's name. Fails if it has started with that of another voter.
    fn check_namesake(&self, members: &[Member]) -> Result<(), String> {
        let new = self.successor(members).filter(|new| new.has_started() && new.name != self.name);
        match new.filter(|new| self.voters.iter().any(|voter| voter.name == new.name)) {
            Some(new) => Err(format!(
                "the member at these peer URLs has the name of a voter. If it replaces {:?}, repeat the command with \
                 that name. Otherwise restart it with the right --name",
                new.name
            )),
            None => Ok(()),
        }
    }

    fn other_voters<'m>(&self, members: &'m [Member]) -> Vec<&'m Member> {
        members.iter().filter(|member| !member.is_learner && !self.has_url(member)).collect()
    }

    fn vacancy(&self, members: &[Member]) -> Vacancy {
        // A cluster's id is a hash of its founders' ids.
        let mut other_ids: Vec<u64> = self.other_voters(members).iter().map(|other| other.id).collect();
        other_ids.sort_unstable();
        if ids::cluster_id(&other_ids) == self.cluster_id {
            Vacancy::None
        } else if other_ids.len().is_multiple_of(2) || other_ids.len() == 1 {
            Vacancy::Likely
        } else {
            Vacancy::Unknown
        }
    }

    /// Fails unless the members look as they do after the old one's removal. The API does not tell a removed member
    /// from a misspelt one, and a misspelling must not grow a complete cluster.
    fn check_removed(&self, members: &[Member]) -> Result<(), String> {
        let new = self.successor(members);
        let unknown = format!("no member has the name or ID {:?}", self.name);

        self.check_namesake(members).map_err(|advice| format!("{unknown}; {advice}"))?;

        // After a replacement by ID, the name of the old member is unknown.
        let is_id = self.name.len() > 8 && parse_uint(&self.name, 16).is_ok();
        match (new, self.vacancy(members)) {
            (None, Vacancy::Likely) => Ok(()),
            (Some(new), Vacancy::Likely) if new.is_learner => Ok(()),
            // The name with which the learner starts decides, before its promotion.
            (Some(new), Vacancy::Unknown)
                if new.is_learner && (!new.has_started() || new.name == self.name || is_id) =>
            {
                Ok(())
            }
            (Some(new), _) if new.is_learner => Err(format!(
                "no voter has the name or ID {:?}; see 'member list'. If the old member is gone, start the new one, \
                 and run 'member promote {:x}'",
                self.name, new.id
            )),
            (Some(new), vacancy) if new.name == self.name || (is_id && vacancy != Vacancy::None) => Ok(()),
            _ => Err(format!("{unknown}; see 'member list', or grow the cluster with 'member add'")),
        }
    }

    async fn contact(&mut self, members: &[Member], id: u64) -> Contact {
        for member in members.iter().filter(|member| !member.is_learner || member.id == id) {
            self.cluster.add_endpoints(&member.client_urls);
        }
        self.cluster.contact(self.cluster_id, members, id).await
    }

    /// Decides whether the member at the new peer URLs runs. It may have been stopped just before this command.
    async fn is_running(&mut self, members: &[Member], id: u64) -> Result<bool, String> {
        let deadline = Instant::now() + DISCONNECT_DELAY_MAX;
        loop {
            match self.contact(members, id).await {
                Contact::ConnectedTo(_) | Contact::Unknown if Instant::now() < deadline => {
                    sleep(POLL_INTERVAL).await
                }
                contact @ Contact::Unknown => {
                    return Err(format!(
                        "member {id:x} {contact}; if it is lost, run 'member remove {id:x}' first"
                    ));
                }
                contact => return Ok(!contact.is_silent()),
            }
        }
    }

    async fn plan(&mut self, members: &[Member]) -> Result<Plan, Failure> {
        let new = self.successor(members);
        let Some(old) = self.old(members) else { return Ok(self.cluster.plan(None, new)) };
        loop {
            let contact = self.contact(members, old.id).await;
            let plan = self.cluster.plan(Some((old.id, contact)), new);
            if contact.is_silent() || !self.has_url(old) {
                return Ok(plan);
            }
            // Two members cannot share a URL, so there is no order that keeps this one.
            if self.is_running(members, old.id).await.map_err(Failure::error)? {
                return Err(Failure::error(urls_in_use(old.id)));
            }
        }
    }

    async fn run(&mut self, mut members: Vec<Member>) -> Result<(), Failure> {
        let (mut announced, mut explained, mut reported) = (None, None, String::new());
        let mut report = |obstacle: Obstacle| match obstacle {
            Obstacle::Final(error) => Err(Failure::error(error)),
            Obstacle::Temporary(error) => {
                if error != reported {
                    print_err(format_args!("  retrying: {error}"));
                    reported = error;
                }
                Ok(())
            }
        };

        loop {
            let Plan { steps, reason } = self.plan(&members).await?;
            let Some(&step) = steps.first() else { break };
            if announced.replace(step) != Some(step) {
                let is_new = std::mem::replace(&mut explained, reason.clone()) != reason;
                print_err(format_args!("{}", describe(step, reason.filter(|_| is_new))));
                match step {
                    Step::AwaitStart => self.print_settings(&members)?,
                    Step::Promote => sleep(FAULT_DELAY).await,
                    _ => {}
                }
            }

            match self.execute(step, &members).await {
                // The only endpoint may have been the old member's.
                Ok(taken @ Step::Remove(_)) if steps.last() == Some(&taken) => break,
                Ok(_) => {}
                Err(obstacle) => report(obstacle)?,
            }

            members = loop {
                sleep(POLL_INTERVAL).await;
                match self.cluster.members().await {
                    Ok((id, members)) if id == self.cluster_id => break members,
                    Ok(_) => return Err(Failure::error("another cluster has answered; check --endpoints")),
                    Err(obstacle) => report(obstacle)?,
                }
            };
        }

        let id = self.successor(&members).map_or(0, |new| new.id);
        match announced {
            Some(_) if self.old_id.is_none() => {
                let voters = members.iter().filter(|member| !member.is_learner).count();
                print_err(format_args!(
                    "Done: member {id:x} is a voter, one of {voters}; this run removed no member"
                ));
            }
            Some(_) => print_err(format_args!("Done: member {id:x} is a voter")),
            None => print_err(format_args!("Nothing to do: member {id:x} is a voter at these peer URLs")),
        }
        Ok(())
    }

    /// Returns the step that it took, which may be a later one.
    async fn execute(&mut self, mut step: Step, members: &[Member]) -> Result<Step, Obstacle> {
        let new = self.successor(members);
        let new_id = new.map_or(0, |new| new.id);

        // The new member's name may reveal a mistyped argument. Another run may have promoted it in the meantime.
        let checked = match self.old_id {
            Some(old_id) if !self.has_promoted => self.check_successor(members, old_id),
            None if step == Step::Promote => self.check_removed(members),
            _ => Ok(()),
        };
        checked.map_err(Obstacle::Final)?;

        if let Step::MoveLeader(id) = step
            && has_surplus_voter(members)
            && self.handover.has_timed_out()
        {
            print_err(format_args!("  No member takes over, so the leader is removed without a handover"));
            step = Step::Remove(id);
        }

        let has_vote = new.is_some_and(|new| !new.is_learner && new.has_started());
        match step {
            // The removal follows in any case.
            Step::MoveLeader(_) if has_surplus_voter(members) => {}
            Step::Remove(_) if has_vote && has_surplus_voter(members) => {
                self.warn_unless_ready(members, new_id).await
            }
            _ if has_vote || step == Step::Promote => {
                let checked = self.check_ready(members, new_id).await;
                checked
                    .map_err(|problem| Obstacle::Temporary(format!("the new member {new_id:x} {problem}")))?;
            }
            _ => {}
        }

        match step {
            Step::AwaitSilence(..) | Step::AwaitStart => {}
            Step::Remove(id) => {
                self.cluster.check_removal(members, id).await?;
                self.cluster.remove(id).await?;
            }
            Step::AddLearner => _ = self.cluster.add_learner(&self.urls).await?,
            Step::Promote => {
                self.cluster.promote(new_id).await?;
                self.has_promoted = true;
            }
            Step::MoveLeader(id) => self.hand_over(members, id, new_id).await?,
        }
        Ok(step)
    }

    async fn hand_over(&mut self, members: &[Member], old_id: u64, new_id: u64) -> Result<(), Obstacle> {
        // The new member comes last: catching up does not show that the others can connect to it.
        let established =
            self.other_voters(members).into_iter().map(|voter| voter.id).filter(|&id| id != old_id);
        let candidates: Vec<u64> = established.chain([new_id]).collect();
        let target = self.cluster.choose_leader(members, &candidates).await;
        self.handover.attempt(&mut self.cluster, old_id, target).await
    }

    async fn warn_unless_ready(&mut self, members: &[Member], id: u64) {
        if self.check_ready(members, id).await.is_ok() {
            return;
        }

        // Under load, only a second poll shows that a member keeps up.
        sleep(POLL_INTERVAL).await;
        if let Err(problem) = self.check_ready(members, id).await {
            print_err(format_args!(
                "  Warning: the new member {id:x} {problem}. Removing the old member still lowers the quorum."
            ));
        }
    }

    /// Fails if the new member has stopped or stalled since it caught up, as during an interruption of this command.
    /// Only a newer report ends such a failure, never the lack of one.
    async fn check_ready(&mut self, members: &[Member], id: u64) -> Result<(), String> {
        let contact = self.contact(members, id).await;
        match contact {
            Contact::LostBy(_) => {
                self.is_new_lost = true;
                return Err(format!("{contact}; start it again"));
            }
            Contact::Unknown | Contact::NoAnswer if self.is_new_lost => {
                return Err(
                    "was down, and no member reports on it now; if it runs, repeat this command".to_owned()
                );
            }
            _ => self.is_new_lost = false,
        }
        if let Some(fault) = self.cluster.fault_of(id) {
            return Err(match contact {
                Contact::Answers | Contact::Leads => format!("reports: {fault}"),
                _ => format!("last reported: {fault}; if that is over, repeat this command"),
            });
        }

        if let Some(fault) = self.cluster.ask_for_fault(id).await {
            return Err(format!("has {fault}, by the last report"));
        }

        // The cluster's own test accepts a learner that has stalled at nine tenths of the log. Under load every member
        // lacks some entries, so the target is that of the previous poll.
        if let Some((commit, behind)) = self.cluster.lag_of(id).await {
            let target = self.awaited_index.replace(commit).unwrap_or(commit);
            if commit.saturating_sub(behind) < target {
                return Err("has not caught up yet".to_owned());
            }
        } else if self.awaited_index.is_some() {
            return Err(
                "was behind, and no leader reports on it now; if it has caught up, repeat this command"
                    .to_owned(),
            );
        }
        self.awaited_index = None;

        self.ask_with_token(members, id, contact).await;
        self.learner_fault.as_ref().map_or(Ok(()), |fault| Err(format!("reports: {fault}")))
    }

    /// Updates `learner_fault`, if the new member answers. A learner accepts no password, but a voter's token.
    async fn ask_with_token(&mut self, members: &[Member], id: u64, contact: Contact) -> Option<()> {
        if matches!(contact, Contact::Answers | Contact::Leads) {
            self.learner_fault = None;
            return Some(());
        }
        let Login::User { name, password } = self.config.login.clone() else { return None };
        let client =
            |endpoints, login| LazyClient::new(Config { endpoints, login, ..self.config.clone() }, None);

        let advertised = self.other_voters(members).into_iter().flat_map(|voter| &voter.client_urls);
        let mut voters =
            client(self.config.endpoints.iter().chain(advertised).cloned().collect(), Login::Anonymous);
        let request = pb::AuthenticateRequest { name, password };
        let response: pb::AuthenticateResponse =
            voters.call("/etcdserverpb.Auth/Authenticate", &request).await.ok()?;

        let endpoints = [&self.config.endpoints[..], &self.successor(members)?.client_urls].concat();
        let learner = client(endpoints, Login::Token(response.token.parse().ok()?));
        let mut learner = Cluster::new(learner, ELECTION_TIMEOUT);
        let has_answered = learner.contact(self.cluster_id, members, id).await == Contact::Answers;
        has_answered.then(|| self.learner_fault = learner.fault_of(id).map(str::to_owned))
    }

    /// `--initial-cluster` needs distinct names, but matches the other members only by their URLs.
    fn print_settings(&self, members: &[Member]) -> Result<(), Failure> {
        // A learner that started with a misspelt name would confirm the misspelling.
        if self.old_id.is_none() && self.vacancy(members) == Vacancy::Unknown {
            print_err(format_args!("  Use the settings that the first run has printed"));
            return Ok(());
        }

        let new_id = self.successor(members).map(|new| new.id);
        let mut parts = Vec::new();
        for member in members {
            let name = match member.name.as_str() {
                _ if Some(member.id) == new_id => self.name.clone(),
                name if name.is_empty() || name == self.name => format!("{:x}", member.id),
                name => name.to_owned(),
            };
            parts.extend(member.peer_urls.iter().map(|url| format!("{name}={url}")));
        }
        print_out(member::settings(&self.name, &parts.join(","), &self.urls.join(",")).as_bytes())
    }
}

/// Whether removing a voter lowers the quorum, and leaves more than one. Every quorum of the present voters then
/// contains a quorum of the remaining ones, so the cluster tolerates no fewer failed members.
fn has_surplus_voter(members: &[Member]) -> bool {
    let voters = members.iter().filter(|member| !member.is_learner).count();
    voters > 2 && voters.is_multiple_of(2)
}

fn urls_in_use(id: u64) -> String {
    format!("member {id:x} is running at these peer URLs; stop it, or choose others")
}
