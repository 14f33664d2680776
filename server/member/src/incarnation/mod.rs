//! Keeps members of different incarnations of a cluster from exchanging entries or votes.
//!
//! Each founding and each restore begins an *incarnation*. Each raft request and each response carries a [`Greeting`],
//! which the transport has checked before it passes on any message. A peer is refused only with a proof, a
//! [`Conflict`]. etcd sends no greeting, and is accepted.
//!
//! A member that refuses a peer keeps running, since only the operator knows which incarnation counts. Without a
//! quorum of its own it serves nothing. The exception is a member that has just founded an empty cluster: it stops
//! when it meets older data. If no leader has reached it yet, it has nothing to lose, and its peers repair it.
//!
//! # Invariants
//!
//! - A member learns only from a peer that it accepts, and what is proven never changes. It withdraws only its own
//!   founding, when that may be a refill.
//! - The last write of the file has the newest identity. A member that loses the file is refused by no peer for that.

mod file;
mod identity;
mod log_limit;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::{oneshot, watch};
use trilith_engine::{HISTORY_ID, StoreError, TreeId, View};
use trilith_raft::FOUNDING_TERM;
use trilith_state::apply::members;

pub use self::identity::{Conflict, Greeting};
pub(crate) use self::identity::{Identity, Origin};
use self::log_limit::LogLimit;
use crate::config::Config;
use crate::core::Handle;
use crate::quarantine::{Cause, Quarantine};

/// What to do about members that refuse each other.
pub const WAY_OUT: &str = "\
     Stop the members whose data is wrong, and move their data and log directories aside. Then mount their right \
     volumes, or start them with --trilith-join. If the right members are no majority, first restart one of them \
     with --force-new-cluster";
/// The warning for a member that gets its data from its peers under an id that has started.
pub const OBSOLETE_VOLUME: &str = "\
     this member has run before, and its peers refill its empty data directory. Its earlier volume is obsolete: \
     never start it on that volume again, since that can undo acknowledged writes";
/// The warning for a founder that cannot tell any more whether a leader was refilling it.
const UNCONFIRMED_FOUNDING: &str = "\
     this member's first start in this directory was interrupted. If it had run on another volume before, that \
     volume is obsolete: never start it on that volume again";
/// The revision of a store that has never had a key.
const EMPTY_REVISION: i64 = 1;
/// For this many election timeouts, a new cluster gives way to its predecessor even if clients have written to it.
/// Later, a forgotten host that boots must not stop it.
const NEW_CLUSTER_ELECTION_TIMEOUTS: u32 = 30;

impl Greeting {
    /// The greeting of a member that cannot open its store or its log.
    pub fn of_damaged_member(config: &Config, member: u64) -> Greeting {
        Greeting { identity: file::load(config).unwrap_or_default(), member, ..Greeting::default() }
    }
}

/// Withdraws a stopped member's claim to be a founder, so that its peers agree to repair it.
pub fn forget_founding(config: &Config) {
    file::save(config, &Identity::default());
}

/// How a founder of an empty cluster has met older data, from the weakest evidence to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum OlderData {
    /// It knows no start of the peer with this id, but may merely lag.
    Suspected(u64),
    /// A peer has keys of another incarnation.
    Proven,
    /// A peer knew an earlier start of it before any leader had reached it.
    OwnStart,
}

/// The incarnation that an open member belongs to.
#[derive(Debug)]
pub struct Incarnation {
    config: Config,
    handle: Handle,
    identity: Mutex<Identity>,
    /// Counts the changes of `identity`.
    version: AtomicU64,
    /// Held while the file is written, so that the last write has the newest identity.
    saving: Mutex<()>,
    has_founded: bool,
    /// The last entry that the log had as committed at the start.
    first_commit: u64,
    /// The strongest reason so far for this member to stop.
    older_data: watch::Sender<Option<OlderData>>,
    log_limit: Mutex<LogLimit>,
}

impl Incarnation {
    /// Loads the member's identity, or derives it. The core must not have taken a step yet. `has_founded` says that
    /// this start has created the member as a founder of an empty cluster.
    pub fn open(config: &Config, handle: &Handle, has_founded: bool) -> Arc<Incarnation> {
        // On a full disk the directory may have no id yet.
        let directory = Some(handle.root().view().counter(HISTORY_ID)).filter(|id| *id != 0);

        // The file may be left over from an earlier member. But a directory that has run also gets a new id when it
        // returns from etcd.
        let stored = file::load(config).filter(|stored| has_run(handle) || stored.directory == directory);
        // A member without entries belongs to no incarnation yet, whichever peer it has met.
        let stored = stored.filter(|_| handle.status().last_index > 0);
        // A founder may have stopped before the snapshot for which it gave up its founding.
        let member = handle.status().member_id;
        let stored = stored.filter(|stored| has_run(handle) || stored.converted != [member].into());
        let mut identity = stored.clone().unwrap_or_else(|| first_identity(config, handle));
        identity.directory = identity.directory.or(directory);
        if stored.is_some() && has_run(handle) && identity.restart(member) {
            log::warn!("{UNCONFIRMED_FOUNDING}");
        }
        if stored.as_ref() != Some(&identity) {
            file::save(config, &identity);
        }

        Arc::new(Incarnation {
            config: config.clone(),
            handle: handle.clone(),
            identity: Mutex::new(identity),
            version: AtomicU64::new(0),
            saving: Mutex::default(),
            has_founded,
            first_commit: handle.status().commit,
            older_data: watch::Sender::new(None),
            log_limit: Mutex::default(),
        })
    }

    /// What this member tells its peers now.
    pub fn greeting(&self) -> Greeting {
        let identity = locked(&self.identity).clone();
        self.greeting_with(identity)
    }

    fn greeting_with(&self, identity: Identity) -> Greeting {
        // The root must have all that the status calls applied.
        let status = self.handle.status();
        let root = self.handle.root();
        let members = members::list(root.view()).ok();
        Greeting {
            identity,
            member: status.member_id,
            has_run: has_run(&self.handle),
            started: members
                .map(|list| list.iter().map(|member| (member.id, member.has_started())).collect()),
            revision: root.view().revision(),
            log_end: Some((self.handle.last_term(), status.last_index)),
            is_replaying: status.applied < self.first_commit,
        }
    }

    /// Changes whenever this member has learned something. The peers of open streams must then be checked again.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Checks the greeting of a sender with this cluster's id.
    pub fn check(self: &Arc<Self>, peer: &Greeting) -> Result<(), Conflict> {
        self.update(|identity| {
            // A removed member must learn of its removal. Only the witness can tell it from one that it has never had.
            // Neither side may accept the other meanwhile: a learned origin would end the conflict.
            let own = self.greeting_with(identity.clone());
            if let Err(Conflict::UnknownStart(member)) = own.compare(peer)
                && (self.has_removed(member) || (member == own.member && !peer.lists(member)))
            {
                return Ok(());
            }
            self.compare(identity, &own, peer)
        })
    }

    /// Checks a peer that is about to exchange messages with this member, and learns what it knows. Both happen under
    /// one lock, so a joining member accepts only one of two incarnations that reach it at once.
    pub fn accept(self: &Arc<Self>, peer: &Greeting) -> Result<(), Conflict> {
        self.update(|identity| {
            let own = self.greeting_with(identity.clone());
            self.compare(identity, &own, peer)?;
            identity.learn_from(&own, peer);
            identity.confirm_converted(&own, peer);
            Ok(())
        })
    }

    /// Must complete before a peer's snapshot replaces the store, so that no crash leaves it with the wrong origin.
    pub async fn prepare_for_snapshot(self: &Arc<Self>) {
        if self.update(|identity| identity.expect_snapshot(self.handle.status().member_id)) {
            let _ = self.save().await;
        }
    }

    /// Confirms or withdraws this member's founding, once it is ready. A founder whose leader has sent it its own
    /// earlier start has not begun a new incarnation after all. Only a leader that runs etcd accepts such a founder.
    pub async fn check_founding(self: &Arc<Self>) {
        if !self.handle.ready().await {
            return;
        }
        self.update(|identity| {
            if self.handle.is_refilled() {
                log::warn!("{OBSOLETE_VOLUME}");
                identity.is_refilled |= identity.is_founder;
                identity.is_founder = false;
            } else if let Some(directory) = identity.founding_directory() {
                identity.founders.insert(self.handle.status().member_id, directory);
            }
        });
    }

    /// Completes if this member must [give way](Incarnation::give_way), because it has founded a cluster in the place
    /// of one that has data.
    pub async fn superseded(&self) {
        let mut reports = self.older_data.subscribe();
        loop {
            let report = *reports.borrow_and_update();
            let is_proven = match report {
                Some(OlderData::Suspected(peer)) => self.lacks_start_of(peer).await,
                report => report.is_some(),
            };
            if is_proven {
                return;
            }
            reports.changed().await.expect("the sender lives as long as this call");
        }
    }

    /// Whether a linearizable read shows that the cluster has neither a start nor a removal of this member.
    async fn lacks_start_of(&self, member: u64) -> bool {
        if self.handle.read_point().await.is_err() {
            return false;
        }
        let listed = members::get(self.handle.root().view(), member);
        listed.is_ok_and(|listed| listed.is_none_or(|it| !it.has_started())) && !self.has_removed(member)
    }

    fn has_removed(&self, member: u64) -> bool {
        members::is_removed(self.handle.root().view(), member).unwrap_or(false)
    }

    /// Records why a superseded member has stopped. It must no longer receive entries.
    pub fn give_way(&self) -> Quarantine {
        if !has_run(&self.handle) && *self.older_data.borrow() == Some(OlderData::OwnStart) {
            let reason = "it started without its data, before the peers that know it. If its volume was not mounted, \
                          mount it and start it again";
            return Quarantine::impose(
                &*self.config.disk,
                &self.config.snap_dir(),
                Cause::LostEntries,
                reason,
            );
        }

        let reason = "it founded an empty cluster, but a peer has data from another incarnation; if this member's \
                      volume was not mounted or not restored, do that and start it again. If the peer's cluster \
                      lists it as started, replace it instead of restoring it";
        Quarantine::impose(&*self.config.disk, &self.config.snap_dir(), Cause::Diverged, reason)
    }

    /// Runs `change` on the identity, and saves the identity if it has changed.
    fn update<T>(self: &Arc<Self>, change: impl FnOnce(&mut Identity) -> T) -> T {
        let mut identity = locked(&self.identity);
        let before = identity.clone();
        let outcome = change(&mut identity);
        if *identity == before {
            return outcome;
        }
        self.version.fetch_add(1, Ordering::Release);
        drop(identity);

        drop(self.save());
        outcome
    }

    /// Writes the identity in the background: the transport may share the core's thread, which must not wait for the
    /// disk. The receiver completes after the write.
    fn save(self: &Arc<Self>) -> oneshot::Receiver<()> {
        let (done, saved) = oneshot::channel();
        let incarnation = Arc::clone(self);
        self.config.runtime.spawn_blocking(Box::new(move || {
            let _saving = locked(&incarnation.saving);
            let identity = locked(&incarnation.identity).clone();
            file::save(&incarnation.config, &identity);
            let _ = done.send(());
        }));
        saved
    }

    fn compare(&self, identity: &mut Identity, own: &Greeting, peer: &Greeting) -> Result<(), Conflict> {
        let mut verdict = own.compare(peer);
        if own.has_lost_its_start(peer) {
            identity.add_predecessor(peer);
            verdict = verdict.and(Err(Conflict::Founder(own.member)));
        }

        if let Err(conflict) = verdict {
            self.log_refusal(own, peer, conflict);
            if let Some(found) = self.reason_to_stop(own, peer, conflict) {
                self.older_data.send_modify(|strongest| *strongest = Some(found).max(*strongest));
            }
        }
        verdict
    }

    fn log_refusal(&self, own: &Greeting, peer: &Greeting, conflict: Conflict) {
        if !locked(&self.log_limit).admits(conflict, self.handle.now()) {
            return;
        }

        // Bitnami's image waits for one of five phrases. This line has the one that etcd logs in this situation.
        // After those about a mismatch, the image deletes the data, which may be the right one.
        log::error!(
            "remote-peer-id":% = format!("{:x}", peer.member), reason:% = conflict,
            "local-incarnation":% = own, "remote-incarnation":% = peer;
            "refusing a peer of another incarnation of this cluster, and closing any established TCP streaming \
             connection with remote peer. {WAY_OUT}"
        );
    }

    /// Why this member stops after a conflict with this peer, if it does.
    fn reason_to_stop(&self, own: &Greeting, peer: &Greeting, conflict: Conflict) -> Option<OlderData> {
        if own.has_founded_prematurely(peer) {
            return Some(OlderData::OwnStart);
        }
        if !self.has_founded || peer.revision <= EMPTY_REVISION {
            return None;
        }

        // An etcd leader sends an empty founder only entries, which lack the keys of a restore.
        let runs_on_restore = conflict == Conflict::Origin && peer.has_run && !peer.has_begun_again(own);
        if runs_on_restore && own.has_run && own.identity.is_presumed_empty() {
            return Some(OlderData::Proven);
        }

        // Only a member that is ready knows whether a leader has refilled it.
        if own.has_run && (!self.handle.is_ready() || self.handle.is_refilled()) {
            return None;
        }

        let is_unused = own.revision == EMPTY_REVISION;
        let is_new = self.handle.now() < self.config.election * NEW_CLUSTER_ELECTION_TIMEOUTS;
        match conflict {
            Conflict::UnknownStart(member) => (is_unused || is_new).then_some(OlderData::Suspected(member)),
            _ => (is_unused || (is_new && own.has_begun_again(peer))).then_some(OlderData::Proven),
        }
    }
}

fn has_run(handle: &Handle) -> bool {
    handle.last_term() > FOUNDING_TERM
}

/// What the store and the log alone tell about their incarnation.
fn first_identity(config: &Config, handle: &Handle) -> Identity {
    let root = handle.root();
    let status = handle.status();
    let is_joining = status.last_index == 0;
    // A forced start has appended entries of its own. After a leader's, the applied index proves nothing: etcd 3.4
    // changes leases and compacts without moving it.
    let is_forced_restore = config.force_new_cluster && status.applied_term == FOUNDING_TERM;
    let is_at_origin = !has_run(handle) || is_forced_restore;

    if is_joining {
        Identity::default()
    } else if is_at_origin {
        // A damaged store learns its origin from its peers.
        Identity { origin: origin_of(root.view()).ok(), is_founder: true, ..Identity::default() }
    } else {
        Identity { converted: [status.member_id].into(), ..Identity::default() }
    }
}

/// Depends only on the content, so the restores of etcd, of older releases and of this one agree.
fn origin_of(view: View<'_>) -> Result<Origin, StoreError> {
    let (mut hash, _, revision) = view.hash_kv(0)?;
    let mut is_empty = revision == EMPTY_REVISION;
    for tree in [TreeId::Lease, TreeId::AuthUsers, TreeId::AuthRoles] {
        let mut cursor = view.seek(tree, b"")?;
        while let Some(key) = cursor.key() {
            hash = crc32c::crc32c_append(hash, key);
            is_empty = false;
            cursor.next()?;
        }
    }
    Ok(if is_empty { Origin::Empty } else { Origin::Restored(revision, hash) })
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no holder of this lock panics")
}
