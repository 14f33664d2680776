//! Compares this member's keys with those of the voters, and decides whether it is the one that differs.
//!
//! Raft tells two histories apart only by their terms, so it misses a split in which both sides use the same term. It
//! also knows nothing of a store that was replaced or changed. So members exchange a [`Digest`] every few seconds. It
//! holds the two sums that HashKV consists of, and costs a few descents whatever the size of the store.
//!
//! Each member judges only itself. Two digests are compared over the revisions that both members have, so lag and
//! running compactions never look like a difference. Nor does a repair: its patches have the lost sums, or lack only
//! revisions that an unfinished compaction of this member removes.
//!
//! While no majority is on either side, a member gives way to a leader with other keys. It may be the right one, but
//! that leader would otherwise overwrite it.

use trilith_engine::{Root, StoreError};
use trilith_rpc::blocking;
use trilith_rpc::status::Status;
use trilith_state::apply::members::{self, Member};

use crate::core::Handle;

/// Without a majority, a member accepts that it differs after this many checks in a row. Until then a silent voter may
/// still show that the leader is the one that differs.
const CHECKS_WITHOUT_MAJORITY_MAX: u32 = 3;

/// The applied entry and the revisions of a store. Along one history, no field decreases.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Position {
    /// The index of the last applied entry.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// That entry's term.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// The current revision.
    #[prost(int64, tag = "3")]
    pub revision: i64,
    /// The compact revision.
    #[prost(int64, tag = "4")]
    pub compacted: i64,
}

impl Position {
    fn of(root: &Root) -> Position {
        let ((index, term), view) = (root.applied(), root.view());
        Position { index, term, revision: view.revision(), compacted: view.compact_revision() }
    }

    fn may_precede(&self, later: &Position) -> bool {
        self.index <= later.index && self.term <= later.term && self.revision <= later.revision
    }

    /// Whether both positions can lie on one history, apart from compactions.
    fn fits(&self, other: &Position) -> bool {
        if self.index == other.index {
            (self.term, self.revision) == (other.term, other.revision)
        } else {
            self.may_precede(other) || other.may_precede(self)
        }
    }

    /// Whether this store has skipped a compaction of the other, whose log ends at `last_index`. etcd 3.4 compacts
    /// without advancing its applied index, so the compaction may be any entry of that log.
    fn has_missed_compaction(&self, other: &Position, last_index: u64) -> bool {
        self.compacted < other.compacted && self.index >= other.index.max(last_index)
    }
}

/// A member's state, as far as a peer at another [`Position`] can check it.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Digest {
    #[prost(message, required, tag = "1")]
    position: Position,
    /// The hash of the revisions that both members have and neither has compacted.
    #[prost(uint32, tag = "2")]
    shared_hash: u32,
    /// The hash of what the member's compaction has kept. None while that compaction is running.
    #[prost(uint32, optional, tag = "3")]
    kept_hash: Option<u32>,
    /// The term in which the member leads; 0 if it does not.
    #[prost(uint64, tag = "4")]
    leader_term: u64,
    /// The index at which its log ends.
    #[prost(uint64, tag = "5")]
    last_index: u64,
    #[prost(uint64, tag = "6")]
    member_id: u64,
}

impl Digest {
    fn of(root: &Root, peer: &Position) -> Result<Digest, StoreError> {
        Digest::at(root, Position::of(root), peer)
    }

    /// The digest that the store has had at an earlier position, with the same compact revision.
    fn at(root: &Root, position: Position, peer: &Position) -> Result<Digest, StoreError> {
        let view = root.view().scanning();
        assert_eq!(view.compact_revision(), position.compacted, "the root has the revisions of the position");
        let after = position.compacted.max(peer.compacted);
        let shared_hash = view.hash_of_revisions(after, position.revision.min(peer.revision))?;
        Ok(Digest { position, shared_hash, kept_hash: view.hash_of_kept()?, ..Digest::default() })
    }

    /// A member that is far behind agrees with any history, because nothing is left to compare.
    fn keeps_up_with(&self, other: &Position) -> bool {
        self.last_index >= other.index && self.position.revision >= other.compacted
    }

    fn agrees_with(&self, other: &Digest) -> bool {
        let kept = self
            .kept_hash
            .zip(other.kept_hash)
            .filter(|_| self.position.compacted == other.position.compacted);
        self.position.fits(&other.position)
            && self.shared_hash == other.shared_hash
            && kept.is_none_or(|(own, other)| own == other)
    }
}

/// Computes the digest for a peer at this position.
pub async fn digest_for_peer(handle: &Handle, peer: Position) -> Result<Digest, Status> {
    let root = handle.root();
    let status = handle.status();
    let digest = blocking::run(handle.runtime(), move || Ok(Digest::of(&root, &peer)?)).await?;
    let leader_term = if status.leader == status.member_id { status.term } else { 0 };
    Ok(Digest { leader_term, last_index: status.last_index, member_id: status.member_id, ..digest })
}

/// Requests to other members. None stands for any failure.
#[allow(async_fn_in_trait, reason = "a check stays on one thread")]
pub trait Peers {
    /// Has each member run [`digest_for_peer`], and returns the results in the same order. etcd has no such request.
    async fn digests(&self, members: &[Member], own: Position) -> Vec<Option<Digest>>;
    /// Returns a member's HashKV at a revision, and the compact revision that belongs to it.
    async fn hash_kv(&self, member: &Member, revision: i64) -> Option<(u32, i64)>;
}

/// Why this member must stop.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Divergence {
    /// Most voters have other keys.
    #[error("at revision {revision}, its keys differ from those of the majority (members {})", list(.others))]
    Majority {
        /// This member's revision.
        revision: i64,
        /// The voters that differ.
        others: Vec<u64>,
    },
    /// The leader has other keys, and no majority is on either side.
    #[error(
        "at revision {revision}, its keys differ from those of the leader {leader:x}, and no majority has them"
    )]
    Leader {
        /// This member's revision.
        revision: i64,
        /// The leader's id.
        leader: u64,
    },
    /// The cluster has lost entries that this member has applied.
    #[error(
        "it has applied entry {applied}, but the log of the leader {leader:x} ends with entry {last_index}"
    )]
    AheadOfLeader {
        /// This member's last applied entry.
        applied: u64,
        /// The leader's id.
        leader: u64,
        /// The leader's last entry.
        last_index: u64,
    },
}

fn list(ids: &[u64]) -> String {
    ids.iter().map(|id| format!("{id:x}")).collect::<Vec<_>>().join(", ")
}

/// The checks of one running member.
#[derive(Debug, Default)]
pub struct Agreement {
    checks_without_majority: u32,
}

impl Agreement {
    /// Compares this member with the other voters once.
    ///
    /// # Errors
    /// This member cannot read its own store.
    pub async fn check(&mut self, handle: &Handle, peers: &impl Peers) -> Result<Option<Divergence>, Status> {
        let earlier_checks = std::mem::take(&mut self.checks_without_majority);
        let root = handle.root();
        let status = handle.status();
        let own = Position::of(&root);
        let mut others = members::list(root.view())?;
        others.retain(|member| !member.is_learner);
        let voters = others.len();
        others.retain(|member| member.id != status.member_id);

        drop(root);
        let digests = peers.digests(&others, own).await;
        let Some(root) = root_with(handle, &own) else {
            self.checks_without_majority = earlier_checks;
            return Ok(None);
        };

        let (mut differing, mut unknown) = (Vec::new(), Vec::new());
        let mut dissenter = None;
        for (member, digest) in others.iter().zip(digests) {
            // A member's URL may lead to another member, which must not count twice.
            let Some(digest) = digest.filter(|digest| digest.member_id == member.id) else {
                unknown.push(member);
                continue;
            };
            // A leader has every entry that was committed in its term or before.
            if digest.leader_term >= status.term.max(1) && digest.last_index < own.index {
                let (leader, last_index) = (member.id, digest.last_index);
                return Ok(Some(Divergence::AheadOfLeader { applied: own.index, leader, last_index }));
            }
            if !agrees(handle, &root, own, status.last_index, digest).await? {
                differing.push(member.id);
                if digest.position.revision < own.revision {
                    dissenter = Some(Dissenter { member, revision: digest.position.revision });
                }
            }
        }
        if differing.is_empty() {
            return Ok(None);
        }

        // HashKV makes etcd read its whole database, so etcd members are asked only to settle a difference.
        let mut silent = Vec::new();
        for member in unknown {
            match has_same_keys(handle, &root, own.revision, peers, member, dissenter).await? {
                Some(true) => {}
                Some(false) => differing.push(member.id),
                None => silent.push(member.id),
            }
        }

        if 2 * differing.len() > voters {
            return Ok(Some(Divergence::Majority { revision: own.revision, others: differing }));
        }
        if 2 * (differing.len() + silent.len()) >= voters {
            log::error!(
                "differing-members":% = list(&differing), "uncompared-members":% = list(&silent);
                "members have different keys, and no majority shows which are right; save a snapshot of each side, \
                 and replace the member that is wrong"
            );
            if differing.contains(&status.leader) {
                self.checks_without_majority = earlier_checks + 1;
            }
        }
        let gives_way = self.checks_without_majority >= CHECKS_WITHOUT_MAJORITY_MAX;
        Ok(gives_way.then_some(Divergence::Leader { revision: own.revision, leader: status.leader }))
    }
}

/// Whether the host at a member's URLs proves to be that member, up to date and with the same keys. etcd cannot.
///
/// # Errors
/// This member cannot read its own store.
pub async fn is_proven_peer(handle: &Handle, peers: &impl Peers, member: &Member) -> Result<bool, Status> {
    let own = Position::of(&handle.root());
    let last_index = handle.status().last_index;
    let digests = peers.digests(std::slice::from_ref(member), own).await;
    let Some(root) = root_with(handle, &own) else { return Ok(false) };
    match digests
        .into_iter()
        .flatten()
        .find(|digest| digest.member_id == member.id && digest.keeps_up_with(&own))
    {
        Some(digest) => agrees(handle, &root, own, last_index, digest).await,
        None => Ok(false),
    }
}

/// Finds a member in a peer's list whose addition this member has rejected, so that it counts the wrong quorums.
///
/// # Errors
/// This member has no leader, or cannot read its own store.
pub async fn missed_member(
    handle: &Handle,
    peers: &impl Peers,
    listed_by_peer: Vec<Member>,
) -> Result<Option<Member>, Status> {
    for member in listed_by_peer {
        let is_known = || members::is_known(handle.root().view(), member.id);
        if is_known()? {
            continue;
        }

        // The peer's list may be the wrong one, so the member must answer under its own id.
        let position = Position::of(&handle.root());
        let digests = peers.digests(std::slice::from_ref(&member), position).await;
        if digests.iter().flatten().any(|digest| digest.member_id == member.id) {
            // After this, each change that the peer had applied is applied here too.
            handle.read_point().await?;
            if !is_known()? {
                return Ok(Some(member));
            }
        }
    }
    Ok(None)
}

/// The current root, if it still has all revisions of an earlier position. Keeping the earlier root instead would pin
/// its pages for as long as a peer hangs.
fn root_with(handle: &Handle, earlier: &Position) -> Option<Root> {
    let root = handle.root();
    let current = Position::of(&root);
    (current.compacted == earlier.compacted && current.revision >= earlier.revision).then_some(root)
}

/// `position` and `last_index` are this member's, from before it asked for the digest.
async fn agrees(
    handle: &Handle,
    root: &Root,
    position: Position,
    last_index: u64,
    peer: Digest,
) -> Result<bool, Status> {
    let root = root.clone();
    let own =
        blocking::run(handle.runtime(), move || Ok(Digest::at(&root, position, &peer.position)?)).await?;
    // Under load the peer is ahead of the position from before the request, which hides a missed compaction.
    let current = Position::of(&handle.root());
    Ok(own.agrees_with(&peer)
        && current.fits(&peer.position)
        && !current.has_missed_compaction(&peer.position, peer.last_index)
        && !peer.position.has_missed_compaction(&own.position, last_index))
}

/// A peer whose digest differs from this member's, and whose revision is lower.
#[derive(Debug, Clone, Copy)]
struct Dissenter<'a> {
    member: &'a Member,
    revision: i64,
}

/// Whether a member without a digest has this member's keys, if that can be known.
async fn has_same_keys(
    handle: &Handle,
    root: &Root,
    revision: i64,
    peers: &impl Peers,
    member: &Member,
    dissenter: Option<Dissenter<'_>>,
) -> Result<Option<bool>, Status> {
    if let Some(hash) = peers.hash_kv(member, revision).await {
        return is_own_hash_kv(handle, root, hash, revision).await;
    }

    // The member may lack this revision. At an earlier one, only a difference proves anything.
    let Some(dissenter) = dissenter else { return Ok(None) };
    let Some(hash) = peers.hash_kv(member, dissenter.revision).await else { return Ok(None) };
    let differs = if dissenter.revision >= root.view().compact_revision() {
        is_own_hash_kv(handle, root, hash, dissenter.revision).await? == Some(false)
    } else {
        // After a restore with a bump, this member has no revision in common with either. They can still be compared
        // with each other.
        Some(hash) == peers.hash_kv(dissenter.member, dissenter.revision).await
    };
    Ok(differs.then_some(false))
}

/// Whether a peer's HashKV equals this member's. None if it covers other revisions.
async fn is_own_hash_kv(
    handle: &Handle,
    root: &Root,
    (hash, compacted): (u32, i64),
    revision: i64,
) -> Result<Option<bool>, Status> {
    let root = root.clone();
    let own = blocking::run(handle.runtime(), move || Ok(root.view().scanning().hash_kv(revision)?)).await?;
    Ok((own.1 == compacted).then_some(own.0 == hash))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_keeps_up_only_with_all_entries_and_a_revision_in_common() {
        let own = Position { index: 100, term: 2, revision: 90, compacted: 80 };
        for (last_index, revision, keeps_up) in [(100, 89, true), (99, 89, false), (100, 79, false)] {
            let peer = Digest { position: Position { revision, ..own }, last_index, ..Digest::default() };
            assert_eq!(peer.keeps_up_with(&own), keeps_up, "{last_index}, {revision}");
        }
    }

    #[test]
    fn a_compaction_is_missed_only_by_a_member_that_has_applied_the_others_whole_log() {
        let compacted = Position { index: 10, term: 2, revision: 5, compacted: 4 };
        for (index, is_missed) in [(9, false), (10, false), (11, false), (12, true), (13, true)] {
            let own = Position { index, compacted: 0, ..compacted };
            assert!(own.fits(&compacted), "{index}");
            assert_eq!(own.has_missed_compaction(&compacted, 12), is_missed, "{index}");
            assert!(!compacted.has_missed_compaction(&own, index), "{index}");
        }
    }
}
