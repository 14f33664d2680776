//! The Cluster service: lists members, and adds, removes, updates and promotes them.
//!
//! The member that receives a request validates the change before proposing it. With --strict-reconfig-check it also
//! checks that the cluster would still have a quorum of running members. `apply::conf_change` decides whether a
//! committed change is carried out.

use std::fmt::Debug;
use std::pin::Pin;
use std::time::Duration;

use trilith_proto::raftpb::{ConfChange, ConfChangeType};
use trilith_proto::{etcdserverpb as pb, ids, trilithpb};
use trilith_rpc::response::Response;
use trilith_rpc::runtime::timeout;
use trilith_rpc::status::{self, Status};
use trilith_rpc::url::Url;
use trilith_state::apply::command::Command;
use trilith_state::apply::conf_change::promotion;
use trilith_state::apply::members::{self, Member};

use super::faults::{self, Faults, Voter, quorum};
use crate::core::Handle;

/// A member counts as healthy once its connection has been up for this long, as in etcd.
const HEALTHY_AFTER: Duration = Duration::from_secs(5);

/// The connections to the other members.
pub trait Peers: Send + Sync + Debug {
    /// How long the member has been connected without a failure. None if it is not connected.
    fn active_since(&self, id: u64) -> Option<Duration>;

    /// Whether the member has lately reported a full disk.
    fn has_full_disk(&self, _id: u64) -> bool {
        false
    }

    /// Whether a full or hanging disk has ended the member's progress. This member may ask about itself.
    fn is_halted(&self, _id: u64) -> bool {
        false
    }

    /// Whether the member has lately reported damage that it has not repaired.
    fn is_damaged(&self, _id: u64) -> bool {
        false
    }

    /// Asks the leader, at its peer URLs, to promote a learner on behalf of the caller with this token. Returns the
    /// members after the promotion. After a failure that a retry may fix, it pauses and returns None.
    fn promote(&self, leader_urls: Vec<String>, id: u64, token: Option<String>) -> Promoting;
}

/// A request to the leader to promote a learner.
pub type Promoting = Pin<Box<dyn Future<Output = Option<Result<Vec<Member>, Status>>> + Send>>;

/// Lists the members. As in etcd, the headers of this service have no revision.
pub async fn member_list(handle: &Handle, request: pb::MemberListRequest) -> Result<Response, Status> {
    if request.linearizable {
        handle.read_point().await?;
    }
    handle.require_user()?;
    let members = current_members(handle)?;
    Ok(Response::of(&pb::MemberListResponse { header: header(handle), members }))
}

/// Lists the faults of this member and of its peers. Like Status, it is open to every user.
pub fn list_faults(handle: &Handle, peers: &dyn Peers) -> Result<Response, Status> {
    handle.require_user()?;
    let check = ReconfigCheck::observe(handle, peers)?;

    let report = |id| {
        let faults = check.faults_of(id);
        trilithpb::MemberFaults {
            id,
            full: faults.is_full,
            damaged: faults.is_damaged,
            halted: faults.is_halted,
            disconnected: !check.is_connected(id),
        }
    };
    let is_known = |id: &u64| check.is_connected(*id) || check.faults_of(*id).any();
    let known = check.members.iter().map(|member| member.id).filter(is_known);
    Ok(Response::of(&trilithpb::ListFaultsResponse {
        header: header(handle),
        members: known.map(report).collect(),
    }))
}

/// Adds a voter or a learner. Its id is derived from its peer URLs and the current time.
pub async fn member_add(
    handle: &Handle,
    peers: &dyn Peers,
    request: pb::MemberAddRequest,
) -> Result<Response, Status> {
    let peer_urls = checked_urls(&request.peer_ur_ls)?;
    handle.require_root()?;

    let id = ids::member_id(&peer_urls, "", Some(handle.unix_seconds()));
    let member = Member { id, peer_urls, is_learner: request.is_learner, ..Member::default() };
    check_strictly(handle, peers, |check| check.may_add(member.is_learner)).await?;

    let kind = match member.is_learner {
        true => ConfChangeType::ConfChangeAddLearnerNode,
        false => ConfChangeType::ConfChangeAddNode,
    };
    propose(handle, kind, id, members::encode(&member)).await?;
    let member = Some(to_proto(member));
    Ok(Response::of(&pb::MemberAddResponse {
        header: header(handle),
        member,
        members: current_members(handle)?,
    }))
}

/// Removes a member, whose id can never be used again.
pub async fn member_remove(
    handle: &Handle,
    peers: &dyn Peers,
    request: pb::MemberRemoveRequest,
) -> Result<Response, Status> {
    handle.require_root()?;
    check_strictly(handle, peers, |check| check.may_remove(request.id)).await?;
    propose(handle, ConfChangeType::ConfChangeRemoveNode, request.id, Vec::new()).await?;

    // A member may learn of its own removal from a peer, and never apply it.
    let mut members = current_members(handle)?;
    members.retain(|member| member.id != request.id);
    Ok(Response::of(&pb::MemberRemoveResponse { header: header(handle), members }))
}

/// Changes the peer URLs of a member. A learner stays a learner, and malformed URLs are rejected, because the other
/// members could not connect to them. etcd's members all panic at such URLs.
pub async fn member_update(handle: &Handle, request: pb::MemberUpdateRequest) -> Result<Response, Status> {
    handle.require_root()?;
    let peer_urls = match parsed_urls(&request.peer_ur_ls) {
        // etcd accepts any URLs, so this is the only error that it returns here.
        Err(_) if !current_members(handle)?.iter().any(|member| member.id == request.id) => {
            return Err(status::MEMBER_NOT_FOUND);
        }
        checked => checked?,
    };

    let member = Member { id: request.id, peer_urls, ..Member::default() };
    propose(handle, ConfChangeType::ConfChangeUpdateNode, request.id, members::encode(&member)).await?;
    Ok(Response::of(&pb::MemberUpdateResponse { header: header(handle), members: current_members(handle)? }))
}

/// Promotes a learner. Only the leader can decide that, so other members forward the request to it, and repeat it
/// until the leader responds.
pub async fn member_promote(
    handle: &Handle,
    peers: &dyn Peers,
    request: pb::MemberPromoteRequest,
) -> Result<Response, Status> {
    handle.require_root()?;
    check_strictly(handle, peers, |check| check.may_give_vote(request.id)).await?;

    let promoted =
        timeout(handle.runtime(), handle.request_timeout(), promote(handle, peers, request.id)).await;
    let members = promoted.unwrap_or(Err(status::TIMEOUT)).map_err(|error| match handle.status().leader {
        0 if error == status::TIMEOUT => status::NO_LEADER,
        _ => error,
    })?;
    let members = members.into_iter().map(to_proto).collect();
    Ok(Response::of(&pb::MemberPromoteResponse { header: header(handle), members }))
}

async fn promote(handle: &Handle, peers: &dyn Peers, id: u64) -> Result<Vec<Member>, Status> {
    let token = || handle.caller().token().map(str::to_owned);
    loop {
        match promote_here(handle, id).await {
            Err(refused) if refused == status::NOT_LEADER => {}
            outcome => return outcome,
        }

        // This returns once a leader has confirmed the read.
        match handle.read_point().await {
            Err(error) if error != status::LEADER_CHANGED => return Err(error),
            _ => {}
        }

        let leader = members::get(handle.root().view(), handle.status().leader)?;
        if let Some(leader) = leader
            && let Some(outcome) = peers.promote(leader.peer_urls, id, token()).await
        {
            return outcome;
        }
    }
}

/// Promotes a learner if this member is the leader. Returns the members after the promotion.
///
/// # Errors
/// `NOT_LEADER` if this member is not the leader.
pub async fn promote_here(handle: &Handle, id: u64) -> Result<Vec<Member>, Status> {
    handle.require_root()?;
    let status = handle.status();
    if status.leader != status.member_id {
        return Err(status::NOT_LEADER);
    }

    let promoted = promote_as_leader(handle, id).await;
    match &promoted {
        Ok(_) => handle.metrics().promotions.inc(),
        Err(error) => handle.metrics().promotions_failed.with_label_values(&[&*error.message]).inc(),
    }
    promoted
}

async fn promote_as_leader(handle: &Handle, id: u64) -> Result<Vec<Member>, Status> {
    may_promote(&handle.progress(), handle.status().member_id, id)?;
    let present = members::list(handle.root().view())?;
    if handle.strict_reconfig_check() && !has_quorum_after_promotion(&present) {
        return Err(status::MEMBER_NOT_ENOUGH_STARTED);
    }

    propose(handle, ConfChangeType::ConfChangeAddNode, id, promotion(id)).await?;
    Ok(members::list(handle.root().view())?)
}

async fn propose(handle: &Handle, kind: ConfChangeType, id: u64, context: Vec<u8>) -> Result<(), Status> {
    let context = (!context.is_empty()).then(|| context.into());
    let change = ConfChange { id: None, r#type: Some(kind.into()), node_id: Some(id), context };
    handle.propose_conf_change(change).await.map(drop)
}

fn header(handle: &Handle) -> Option<pb::ResponseHeader> {
    Some(handle.header(0, handle.root().applied().1))
}

pub(super) fn current_members(handle: &Handle) -> Result<Vec<pb::Member>, Status> {
    Ok(members::list(handle.root().view())?.into_iter().map(to_proto).collect())
}

fn to_proto(member: Member) -> pb::Member {
    pb::Member {
        id: member.id,
        name: member.name,
        peer_ur_ls: member.peer_urls,
        client_ur_ls: member.client_urls,
        is_learner: member.is_learner,
    }
}

/// Validates and sorts peer URLs. The member's id is a hash over the sorted URLs.
fn checked_urls(urls: &[String]) -> Result<Vec<String>, Status> {
    let mut urls = parsed_urls(urls)?;
    urls.sort();
    Ok(urls)
}

fn parsed_urls(urls: &[String]) -> Result<Vec<String>, Status> {
    if urls.is_empty() {
        return Err(status::MEMBER_BAD_URLS);
    }
    let parse = |url: &String| Url::parse(url).map_err(|_| status::MEMBER_BAD_URLS);
    urls.iter().map(|url| parse(url).map(|url| url.to_string())).collect()
}

/// Checks that a learner has at least nine tenths of the leader's log, as in etcd. `progress` lists the index up to
/// which each member's log matches.
fn may_promote(progress: &[(u64, u64)], leader: u64, id: u64) -> Result<(), Status> {
    let matched = |id| progress.iter().find(|(known, _)| *known == id).map(|(_, matched)| *matched);
    let Some(learner) = matched(id) else {
        // A leader without other members keeps no progress, not even its own.
        return if id == leader { Err(status::MEMBER_NOT_LEARNER) } else { Err(status::MEMBER_NOT_FOUND) };
    };
    let leader = u128::from(matched(leader).unwrap_or(u64::MAX));
    if u128::from(learner) * 10 >= leader * 9 { Ok(()) } else { Err(status::LEARNER_NOT_READY) }
}

/// etcd's checks of a reconfiguration also count a founder that has never run.
fn counts_as_started(member: &Member) -> bool {
    !member.name.is_empty()
}

/// Whether the cluster has a quorum of started voters once a started learner has become one of them.
fn has_quorum_after_promotion(present: &[Member]) -> bool {
    let voters = present.iter().filter(|member| !member.is_learner);
    let (mut all, mut started) = (1, 1);
    for voter in voters {
        all += 1;
        started += usize::from(counts_as_started(voter));
    }
    started >= quorum(all)
}

/// The state that --strict-reconfig-check examines.
struct ReconfigCheck<F> {
    members: Vec<Member>,
    own: u64,
    active_since: F,
    /// The members with a full disk.
    full: Vec<u64>,
    /// The members whose disks keep them from writing or applying entries.
    halted: Vec<u64>,
    /// The members with a damaged store.
    damaged: Vec<u64>,
}

type LiveCheck<'a> = ReconfigCheck<Box<dyn Fn(u64) -> Option<Duration> + Send + 'a>>;

/// Applies a rule of --strict-reconfig-check. Beside a faulty voter, an entry must commit first: see [`faults`].
async fn check_strictly(
    handle: &Handle,
    peers: &dyn Peers,
    rule: impl Fn(&LiveCheck<'_>) -> Result<(), Status>,
) -> Result<(), Status> {
    if !handle.strict_reconfig_check() {
        return Ok(());
    }

    let check = ReconfigCheck::of(handle, peers)?;
    rule(&check)?;
    if !check.voters().any(|voter| check.faults_of(voter.id).any()) {
        return Ok(());
    }

    // Listing the alarms goes through the log, and changes nothing.
    handle.propose(&Command::Alarm(pb::AlarmRequest::default())).await?;
    // It may have taken the return of a voter.
    rule(&ReconfigCheck::of(handle, peers)?)
}

impl<'a> LiveCheck<'a> {
    fn of(handle: &Handle, peers: &'a dyn Peers) -> Result<Self, Status> {
        // A halted member can still forward a proposal, but it may have missed any number of changes.
        if peers.is_halted(handle.status().member_id) {
            return Err(status::UNHEALTHY);
        }
        Self::observe(handle, peers)
    }

    fn observe(handle: &Handle, peers: &'a dyn Peers) -> Result<Self, Status> {
        let members = members::list(handle.root().view())?;
        let own = handle.status().member_id;

        let is_full = |id: &u64| if *id == own { handle.is_disk_full() } else { peers.has_full_disk(*id) };
        let full = members.iter().map(|member| member.id).filter(is_full).collect();
        let is_damaged = |id: &u64| if *id == own { handle.is_damaged() } else { peers.is_damaged(*id) };
        let damaged = members.iter().map(|member| member.id).filter(is_damaged).collect();
        let halted = members.iter().map(|member| member.id).filter(|id| peers.is_halted(*id)).collect();
        Ok(ReconfigCheck {
            members,
            own,
            full,
            halted,
            damaged,
            active_since: Box::new(|id| peers.active_since(id)),
        })
    }
}

impl<F: Fn(u64) -> Option<Duration>> ReconfigCheck<F> {
    fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    /// The number of voters with a healthy connection, including this member if it is a voter.
    fn connected(&self) -> usize {
        let counts = |voter: &&Member| {
            voter.id == self.own || (self.active_since)(voter.id).is_some_and(|since| since >= HEALTHY_AFTER)
        };
        self.voters().filter(counts).count()
    }

    fn is_connected(&self, id: u64) -> bool {
        id == self.own || (self.active_since)(id).is_some()
    }

    fn faults_of(&self, id: u64) -> Faults {
        Faults {
            is_full: self.full.contains(&id),
            is_damaged: self.damaged.contains(&id),
            is_halted: self.halted.contains(&id),
        }
    }

    fn voters_with_faults(&self) -> Vec<Voter> {
        let describe = |id| Voter { id, is_connected: self.is_connected(id), faults: self.faults_of(id) };
        self.voters().map(|voter| describe(voter.id)).collect()
    }

    /// Checks that a member can be added. A new voter needs a started quorum of the grown cluster. Any new member
    /// needs a connected quorum of it, unless there is only one voter now.
    fn may_add(&self, learner: bool) -> Result<(), Status> {
        let voters = self.voters().count();
        if !learner {
            let started = self.voters().filter(|voter| counts_as_started(voter)).count();
            let first_pair = started == 1 && voters == 1;
            if !first_pair && started < quorum(voters + 1) {
                return Err(status::MEMBER_NOT_ENOUGH_STARTED);
            }
            if !faults::allow_growth(&self.voters_with_faults()) {
                return Err(status::UNHEALTHY);
            }
        }

        if voters > 1 && self.connected() < quorum(voters + 1) {
            return Err(status::UNHEALTHY);
        }
        Ok(())
    }

    /// Checks the promotion of a faulty learner, or beside a faulty voter. In etcd, either would have exited.
    fn may_give_vote(&self, id: u64) -> Result<(), Status> {
        let is_learner = self.members.iter().any(|member| member.id == id && member.is_learner);
        if is_learner && self.faults_of(id).any() {
            return Err(status::LEARNER_NOT_READY);
        }

        let is_down = (self.active_since)(id).is_none();
        if is_learner && is_down && !faults::allow_growth(&self.voters_with_faults()) {
            return Err(status::UNHEALTHY);
        }
        Ok(())
    }

    /// Checks that a member can be removed: the remaining voters need a quorum of started and connected members.
    /// Learners can always be removed.
    fn may_remove(&self, id: u64) -> Result<(), Status> {
        if self.members.iter().any(|member| member.id == id && member.is_learner) {
            return Ok(());
        }

        let (mut others, mut started) = (0, 0);
        for voter in self.voters().filter(|voter| voter.id != id) {
            others += 1;
            started += usize::from(counts_as_started(voter));
        }
        if started < quorum(others) {
            return Err(status::MEMBER_NOT_ENOUGH_STARTED);
        }

        if !faults::allow_removal(&self.voters_with_faults(), id) {
            return Err(status::UNHEALTHY);
        }

        // A member that is not connected is not part of the present quorum.
        if !self.is_connected(id) {
            return Ok(());
        }

        let left = self.connected().saturating_sub(1);
        if left < 1 + self.voters().count().saturating_sub(1) / 2 {
            return Err(status::UNHEALTHY);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A group with these voters (id, started) and connections (id, seconds since it was made). This is member 1.
    fn group(
        voters: &[(u64, bool)],
        active: &[(u64, u64)],
    ) -> ReconfigCheck<impl Fn(u64) -> Option<Duration>> {
        let member = |(id, started): &(u64, bool)| Member {
            id: *id,
            name: if *started { format!("m{id}") } else { String::new() },
            ..Member::default()
        };
        let active = active.to_vec();
        ReconfigCheck {
            members: voters.iter().map(member).collect(),
            own: 1,
            full: Vec::new(),
            halted: Vec::new(),
            damaged: Vec::new(),
            active_since: move |id| {
                let found = active.iter().find(|(known, _)| *known == id);
                found.map(|(_, seconds)| Duration::from_secs(*seconds))
            },
        }
    }

    const STARTED: bool = true;
    const UNSTARTED: bool = false;

    #[test]
    fn m5_a_voter_needs_a_started_and_connected_quorum_of_the_grown_cluster() {
        let too_few_started = Err(status::MEMBER_NOT_ENOUGH_STARTED);
        let unhealthy = Err(status::UNHEALTHY);
        assert_eq!(group(&[(1, STARTED)], &[]).may_add(false), Ok(()), "one grows to two");
        assert_eq!(group(&[(1, UNSTARTED)], &[]).may_add(false), too_few_started);
        assert_eq!(
            group(&[(1, STARTED), (2, UNSTARTED)], &[]).may_add(false),
            too_few_started,
            "two of three must have started"
        );
        let two = [(1, STARTED), (2, STARTED)];
        assert_eq!(group(&two, &[(2, 5)]).may_add(false), Ok(()));
        assert_eq!(group(&two, &[(2, 4)]).may_add(false), unhealthy, "less than 5 s");
        assert_eq!(group(&two, &[]).may_add(false), unhealthy);
        let three = [(1, STARTED), (2, STARTED), (3, STARTED)];
        assert_eq!(group(&three, &[(2, 9), (3, 9)]).may_add(false), Ok(()));
        assert_eq!(group(&three, &[(2, 9)]).may_add(false), unhealthy, "two of four are not a quorum");
        assert_eq!(
            group(&[(1, STARTED), (2, STARTED), (3, UNSTARTED)], &[(2, 9)]).may_add(false),
            too_few_started
        );
    }

    #[test]
    fn no_change_makes_the_quorum_depend_on_a_full_disk() {
        let three = [(1, STARTED), (2, STARTED), (3, STARTED)];
        let with_full =
            |full: &[u64]| ReconfigCheck { full: full.to_vec(), ..group(&three, &[(2, 9), (3, 9)]) };
        for full in [1, 2] {
            assert_eq!(with_full(&[full]).may_remove(3), Err(status::UNHEALTHY));
            assert_eq!(with_full(&[full]).may_add(false), Err(status::UNHEALTHY));
            assert_eq!(with_full(&[full]).may_remove(full), Ok(()));
            assert_eq!(with_full(&[full]).may_add(true), Ok(()));

            let mut with_dead_learner = with_full(&[full]);
            with_dead_learner.members.push(Member { id: 4, is_learner: true, ..Member::default() });
            assert_eq!(with_dead_learner.may_give_vote(4), Err(status::UNHEALTHY));
        }
        assert_eq!(with_full(&[1, 2]).may_remove(3), Err(status::UNHEALTHY));
        assert_eq!(with_full(&[1, 2, 3]).may_remove(3), Ok(()), "a full cluster may move to larger disks");
        assert_eq!(with_full(&[1, 2, 3]).may_add(false), Ok(()));
    }

    #[test]
    fn a_second_full_disk_does_not_let_the_quorum_depend_on_a_halted_voter() {
        let three = group(&[(1, STARTED), (2, STARTED), (3, STARTED)], &[(2, 9), (3, 9)]);
        let check = ReconfigCheck { full: vec![2, 3], halted: vec![3], ..three };
        assert_eq!(check.may_remove(2), Err(status::UNHEALTHY));
        assert_eq!(check.may_add(false), Err(status::UNHEALTHY));
        assert_eq!(check.may_remove(3), Ok(()));

        let mut pair = ReconfigCheck { halted: vec![2], ..group(&[(1, STARTED), (2, STARTED)], &[(2, 9)]) };
        pair.members[1].is_learner = true;
        assert_eq!(pair.may_give_vote(2), Err(status::LEARNER_NOT_READY));
        pair.full = std::mem::take(&mut pair.halted);
        assert_eq!(pair.may_give_vote(2), Err(status::LEARNER_NOT_READY));
    }

    #[test]
    fn only_a_lost_voter_leaves_the_quorum_to_a_halted_one() {
        let three = [(1, STARTED), (2, STARTED), (3, STARTED)];
        let third_is_down = ReconfigCheck { halted: vec![2], ..group(&three, &[(2, 9)]) };
        assert_eq!(third_is_down.may_remove(3), Ok(()), "the second may still vote");

        let both_are_halted = ReconfigCheck { halted: vec![2, 3], ..group(&three, &[(2, 9), (3, 9)]) };
        assert_eq!(both_are_halted.may_remove(3), Err(status::UNHEALTHY));
    }

    #[test]
    fn the_last_intact_voter_stays() {
        let with_damaged =
            |damaged| ReconfigCheck { damaged, ..group(&[(1, STARTED), (2, STARTED)], &[(2, 9)]) };
        assert_eq!(with_damaged(vec![1]).may_remove(2), Err(status::UNHEALTHY));
        assert_eq!(with_damaged(vec![1]).may_remove(1), Ok(()));
        assert_eq!(with_damaged(vec![1, 2]).may_remove(2), Err(status::UNHEALTHY));

        let three = group(&[(1, STARTED), (2, STARTED), (3, STARTED)], &[(2, 9), (3, 9)]);
        let mut check = ReconfigCheck { damaged: vec![1], ..three };
        assert_eq!(check.may_remove(3), Err(status::UNHEALTHY));

        check.full = vec![3];
        assert_eq!(check.may_remove(3), Err(status::UNHEALTHY));
        assert_eq!(check.may_remove(1), Err(status::UNHEALTHY));

        check.full.clear();
        check.halted = vec![3];
        assert_eq!(check.may_remove(3), Ok(()), "a hanging log is the worse fault");
        assert_eq!(check.may_remove(1), Err(status::UNHEALTHY));
    }

    #[test]
    fn m5_learners_need_the_connections_only() {
        assert_eq!(group(&[(1, UNSTARTED)], &[]).may_add(true), Ok(()));
        assert_eq!(group(&[(1, UNSTARTED), (2, UNSTARTED)], &[(2, 5)]).may_add(true), Ok(()));
        assert_eq!(group(&[(1, STARTED), (2, STARTED)], &[]).may_add(true), Err(status::UNHEALTHY));
    }

    #[test]
    fn m6_remaining_voters_must_have_a_quorum() {
        let too_few_started = Err(status::MEMBER_NOT_ENOUGH_STARTED);
        let unhealthy = Err(status::UNHEALTHY);
        assert_eq!(group(&[(1, STARTED)], &[]).may_remove(1), too_few_started, "the last voter");
        assert_eq!(
            group(&[(1, STARTED)], &[]).may_remove(9),
            Ok(()),
            "an unknown one is refused when it is applied"
        );
        assert_eq!(
            group(&[(1, STARTED), (2, UNSTARTED)], &[]).may_remove(1),
            too_few_started,
            "the other never started"
        );
        assert_eq!(group(&[(1, STARTED), (2, UNSTARTED)], &[]).may_remove(2), Ok(()));
        let three = [(1, STARTED), (2, STARTED), (3, STARTED)];
        assert_eq!(group(&three, &[(2, 9), (3, 9)]).may_remove(3), Ok(()));
        assert_eq!(group(&three, &[(2, 9)]).may_remove(3), Ok(()), "a disconnected voter can be removed");
        assert_eq!(group(&three, &[(2, 9)]).may_remove(2), unhealthy);
        assert_eq!(group(&three, &[(2, 9)]).may_remove(1), unhealthy);
        assert_eq!(group(&three, &[(2, 9), (3, 1)]).may_remove(3), unhealthy, "it reconnected a second ago");
        assert_eq!(group(&[(1, STARTED), (2, STARTED)], &[(2, 9)]).may_remove(2), Ok(()));
    }

    #[test]
    fn m6_learners_can_always_be_removed() {
        let mut group = group(&[(1, STARTED), (2, UNSTARTED)], &[]);
        group.members[1].is_learner = true;
        assert_eq!(group.may_remove(2), Ok(()));
        assert_eq!(group.may_remove(1), Err(status::MEMBER_NOT_ENOUGH_STARTED));
    }

    #[test]
    fn m9_promotion_needs_nine_tenths_of_the_log() {
        let progress = [(1, 100), (2, 100), (3, 90), (4, 89)];
        assert_eq!(may_promote(&progress, 1, 3), Ok(()));
        assert_eq!(may_promote(&progress, 1, 4), Err(status::LEARNER_NOT_READY));
        assert_eq!(may_promote(&progress, 1, 5), Err(status::MEMBER_NOT_FOUND));
        assert_eq!(may_promote(&[], 1, 5), Err(status::MEMBER_NOT_FOUND));
        assert_eq!(may_promote(&[], 1, 1), Err(status::MEMBER_NOT_LEARNER), "a lone voter");
    }

    #[test]
    fn m9_the_promoted_learner_counts_as_started() {
        let members = |voters: &[(u64, bool)]| group(voters, &[]).members;
        assert!(has_quorum_after_promotion(&members(&[(1, STARTED)])));
        assert!(has_quorum_after_promotion(&members(&[(1, STARTED), (2, UNSTARTED)])));
        assert!(!has_quorum_after_promotion(&members(&[(1, UNSTARTED), (2, UNSTARTED)])));
    }

    #[test]
    fn m4_urls() {
        let check = |urls: &[&str]| checked_urls(&urls.iter().map(ToString::to_string).collect::<Vec<_>>());
        assert_eq!(check(&["http://b:1", " http://a:1"]).unwrap(), ["http://a:1", "http://b:1"]);
        for bad in [&[][..], &["a:1"], &["http://a"], &["http://a:1/p"], &["http://a:1", ""]] {
            assert_eq!(check(bad), Err(status::MEMBER_BAD_URLS), "{bad:?}");
        }
    }
}
