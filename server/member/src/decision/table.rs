//! The table of cases. Each `match` arm is a row, and the first row that applies decides.

use super::evidence::{self, Objection};
use super::flags::{Flags, Mode};
use super::local::Local;
use super::peers::Peers;
use crate::config::Join;
use crate::error::{Fatal, StartError};

/// The situation that a member finds at its start. The log and `docs/starting.md` use these names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Case {
    /// The store and the log open.
    Intact,
    /// The member has joined but has no entry, and the cluster lists other peer URLs or has removed it.
    WrongPeerUrl,
    /// The member lost its volume during its first catch-up, and the leader counts on entries that are gone.
    LostCatchUp,
    /// The member was being refilled, and the leader counts on the entries of its earlier volume.
    EarlyRefill,
    /// The files are damaged or lack entries, and the member has peers.
    Damaged,
    /// The files are damaged, and the member has no peers or is to drop them.
    DamagedAlone,
    /// The member has found that its data differs from its cluster's.
    Diverged,
    /// The log does not belong to the store.
    ForeignLog,
    /// The store says that the cluster has removed the member.
    Removed,
    /// The files do not open for another reason, such as an unfinished restore or a later format.
    Unusable,

    /// No peer objects to this founder.
    FirstStart,
    /// A peer knows a start of this founder, whose log was lost before its first checkpoint.
    LostLog,
    /// A peer knows a start of this founder, whose directories are empty.
    LostVolume,
    /// The cluster has removed this founder.
    RemovedFounder,
    /// A peer was restored, and this founder was not.
    MissedRestore,

    /// No peer lists the members of the cluster to join.
    NoCluster,
    /// The cluster's members do not fit --initial-cluster or --max-learners.
    WrongMemberList,
    /// The cluster lists the member, which has never started.
    Added,
    /// The member has started before, and its vote can lose nothing.
    Refill,
    /// The member has started before, and its vote could elect a voter that lacks writes.
    UnsafeRefill,

    /// No id is reserved for the member, and the cluster answers.
    NewMember,
    /// No id is reserved for the member, and the cluster does not answer.
    NoQuorum,
}

/// What a start does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Create the member as a founder of --initial-cluster.
    Found,
    /// Become a member of a running cluster.
    Join(Joining),
    /// Continue with the data.
    Resume,
    /// Fetch the lost data from a peer, and decide again.
    Repair,
    /// Log this reason, ask the peers again, and decide again.
    Wait(String),
    /// Exit with this reason, and keep all files.
    Refuse(String),
}

/// How a member gets its id in a running cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Joining {
    /// It takes ids that the cluster lists.
    As(Join),
    /// It adds itself as a learner. The strings say why it starts in no other way, in case the addition must wait.
    AsLearner(Vec<String>),
    /// It removes itself, forgets these ids, and decides again.
    Again(Join),
}

/// A row of the table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    /// The situation that the facts show.
    pub case: Case,
    /// What the start does in that situation.
    pub action: Action,
}

/// Decides how a member starts.
pub fn decide(flags: &Flags, local: &Local, peers: &Peers) -> Decision {
    let may_leave = flags.mode.changes_membership() && !flags.force_new_cluster;
    let may_refill = flags.mode == Mode::Existing && !flags.force_new_cluster;
    let (case, action) = match local {
        Local::Unreached(ids) if may_leave && evidence::is_misaddressed(flags, peers, *ids) => {
            (Case::WrongPeerUrl, Action::Join(Joining::Again(*ids)))
        }
        Local::Intact | Local::Unreached(_) => (Case::Intact, Action::Resume),

        Local::Damaged { bare_ids: Some(ids), .. } if may_leave && evidence::is_unstarted(peers, *ids) => {
            (Case::LostCatchUp, Action::Join(Joining::Again(*ids)))
        }
        Local::Damaged { bare_ids: Some(_), .. } if may_refill => (Case::EarlyRefill, Action::Repair),
        Local::Damaged { has_peers: true, .. } if !flags.force_new_cluster => (Case::Damaged, Action::Repair),
        Local::Damaged { error, .. } => (Case::DamagedAlone, Action::Refuse(error.with_advice())),
        Local::Unusable(error) => (unusable(error), Action::Refuse(error.with_advice())),

        Local::Empty { has_store } => match flags.mode {
            Mode::New => found(flags, *has_store, peers),
            Mode::Existing => join_as_listed(flags, peers),
            Mode::Join => join_with_unused_id(flags, peers, None),
            Mode::FoundOrJoin => match evidence::check_first_start(flags, peers) {
                Ok(()) => (Case::FirstStart, Action::Found),
                Err(reason) => join_with_unused_id(flags, peers, Some(reason)),
            },
        },
    };
    Decision { case, action }
}

fn unusable(error: &Fatal) -> Case {
    match error {
        Fatal::Quarantine(_) => Case::Diverged,
        Fatal::Start(StartError::OtherHistory { .. }) => Case::ForeignLog,
        Fatal::Start(StartError::Removed) => Case::Removed,
        _ => Case::Unusable,
    }
}

/// The rows of --initial-cluster-state=new. As in etcd, a peer that does not answer does not object.
fn found(flags: &Flags, has_store: bool, peers: &Peers) -> (Case, Action) {
    let refuse = |objection| {
        Action::Refuse(format!(
            "{objection}. Mount this member's volume, or let it join the others with --trilith-join"
        ))
    };
    match evidence::objection(flags, peers).map(|(_, objection)| objection) {
        None => (Case::FirstStart, Action::Found),
        Some(Objection::Started(_)) if has_store => (Case::LostLog, Action::Repair),
        Some(objection @ Objection::Started(_)) => (Case::LostVolume, refuse(objection)),
        Some(objection @ Objection::Removed) => (Case::RemovedFounder, Action::Refuse(objection.to_string())),
        Some(objection @ Objection::Restored) => (Case::MissedRestore, refuse(objection)),
    }
}

/// The rows of --initial-cluster-state=existing.
fn join_as_listed(flags: &Flags, peers: &Peers) -> (Case, Action) {
    let Some(cluster) = &peers.cluster else {
        let reason = "cannot fetch cluster info from peer urls: could not retrieve cluster information from the given \
                      URLs. Check that the other members run and are reachable, and then start it again";
        return (Case::NoCluster, Action::Refuse(reason.to_owned()));
    };
    let refuse = |reason| {
        Action::Refuse(format!(
            "{reason}. Compare this member's flags with 'etcdctl member list', and start it again"
        ))
    };
    let wait = |doubts| {
        Action::Wait(format!(
            "this member has run before, but its data directory is empty; waiting until the others have a quorum \
             ({doubts}). Mount its volume, or start the others. If they are lost, restart a survivor with \
             --force-new-cluster, and this member with --trilith-join"
        ))
    };

    match evidence::listed_ids(flags, peers, cluster) {
        Err(reason) => (Case::WrongMemberList, refuse(reason)),
        Ok(ids) if !peers.know_start_of(ids.member_id) => (Case::Added, Action::Join(Joining::As(ids))),
        Ok(ids) => match evidence::check_refill(peers, cluster, ids.member_id) {
            Ok(()) => (Case::Refill, Action::Join(Joining::As(ids))),
            Err(doubts) => (Case::UnsafeRefill, wait(doubts)),
        },
    }
}

/// The rows of --trilith-join. A reserved id comes first, because the quorum may need it.
fn join_with_unused_id(flags: &Flags, peers: &Peers, against_founding: Option<String>) -> (Case, Action) {
    let mut reasons = match evidence::reserved_ids(flags, peers) {
        Ok(ids) => return (Case::Added, Action::Join(Joining::As(ids))),
        Err(reasons) => reasons,
    };
    reasons.extend(against_founding.map(|reason| format!("it does not create a cluster either: {reason}")));

    match &peers.outage {
        None => (Case::NewMember, Action::Join(Joining::AsLearner(reasons))),
        Some(outage) => {
            reasons.insert(0, outage.clone());
            (Case::NoQuorum, Action::Wait(reasons.join("; ")))
        }
    }
}
