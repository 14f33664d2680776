//! Keeps members of different histories from exchanging entries or votes.
//!
//! Each raft request and each response carries a [`Greeting`]. The transport has it checked before it passes on any
//! message. etcd and older releases send none, and are accepted.
//!
//! A member that refuses a peer keeps running, since only the operator knows which history counts. Without a quorum of
//! its own history it serves nothing. The exception is a member that has just founded an empty cluster: it stops when
//! it meets older data.
//!
//! # Invariants
//!
//! - The comparison is symmetric: from the same two greetings, both members decide alike.
//! - A member learns only from a peer that it accepts, and what it knows of the origin or a founder never changes.
//! - The last write of the file has the newest identity. A member that loses the file learns the identity again.

mod file;
mod identity;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use http::HeaderMap;
use tokio::sync::Notify;
use tokio::time::Instant;
use trilith_engine::{HISTORY_ID, StoreError, TreeId, View};
use trilith_member::config::Config;
use trilith_member::core::Handle;
use trilith_member::quarantine::{Cause, Quarantine};
use trilith_state::apply::members::{self, Member};

pub(crate) use self::identity::{Conflict, Greeting};
use self::identity::{Identity, Origin};

/// The header that carries a [`Greeting`], as JSON.
pub(crate) const HEADER: &str = "x-trilith-history";
/// What to do about members that refuse each other.
pub(crate) const WAY_OUT: &str = "\
     Stop the members whose data is wrong, and move their data and log directories aside. Then mount their right \
     volumes, or start them with --trilith-join. If the right members are no majority, first restart one of them \
     with --force-new-cluster";
/// The term of the entries with which a founding or a restore begins a log. No leader has this term.
const FIRST_TERM: u64 = 1;
/// The revision of a store that has never had a key.
const EMPTY_REVISION: i64 = 1;
/// For this many election timeouts, a new cluster gives way to its predecessor even if clients have written to it.
/// Later, a forgotten host that boots must not stop it.
const NEW_CLUSTER_ELECTION_TIMEOUTS: u32 = 30;
/// A refused peer dials again ten times a second.
const CONFLICT_LOG_INTERVAL: Duration = Duration::from_secs(10);

impl Greeting {
    /// None if the sender names no history.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Option<Greeting> {
        serde_json::from_slice(headers.get(HEADER)?.as_bytes()).ok()
    }

    /// The greeting of a member that cannot open its store or its log.
    pub(crate) fn of_damaged_member(config: &Config, member: u64) -> Greeting {
        Greeting { identity: file::load(config).unwrap_or_default(), member, ..Greeting::default() }
    }

    pub(crate) fn to_header(&self) -> String {
        serde_json::to_string(self).expect("numbers always encode")
    }
}

/// The history of an open member.
pub(crate) struct History {
    config: Config,
    handle: Handle,
    identity: Mutex<Identity>,
    /// Held while the file is written, so that the last write has the newest identity.
    saving: Mutex<()>,
    /// When this process founded the cluster, if it did.
    founded_at: Option<Instant>,
    met_older_data: Notify,
    /// Conflicts are not logged before this time.
    quiet_until: Mutex<Instant>,
}

impl History {
    /// Loads the member's identity, or derives it from a core that has not run yet. `is_new` says that this start has
    /// created both the store and the log.
    pub(crate) fn open(config: &Config, handle: &Handle, is_new: bool) -> Arc<History> {
        let has_founded = is_new && !config.existing;
        let identity = file::load(config).filter(|_| !is_new).unwrap_or_else(|| {
            let identity = first_identity(handle, has_founded);
            file::save(config, &identity);
            identity
        });
        Arc::new(History {
            config: config.clone(),
            handle: handle.clone(),
            identity: Mutex::new(identity),
            saving: Mutex::default(),
            founded_at: has_founded.then(Instant::now),
            met_older_data: Notify::new(),
            quiet_until: Mutex::new(Instant::now()),
        })
    }

    pub(crate) fn greeting(&self) -> Greeting {
        self.greeting_with(locked(&self.identity).clone())
    }

    fn greeting_with(&self, identity: Identity) -> Greeting {
        let root = self.handle.root();
        let members = members::list(root.view()).ok();
        // A member publishes its client URLs before it serves.
        let has_started = |member: &Member| (member.id, !member.client_urls.is_empty());
        Greeting {
            identity,
            member: self.handle.status().member_id,
            has_run: root.applied().1 > FIRST_TERM,
            started: members.map(|members| members.iter().map(has_started).collect()),
            revision: root.view().revision(),
        }
    }

    /// Checks the greeting of a sender with this cluster's id.
    pub(crate) fn check(&self, peer: &Greeting) -> Result<(), Conflict> {
        self.compare(&self.greeting(), peer)
    }

    /// Checks a peer that is about to exchange messages with this member, and learns what it knows. Both happen under
    /// one lock, so a joining member accepts only one of two histories that reach it at once.
    pub(crate) fn accept(self: &Arc<Self>, peer: &Greeting) -> Result<(), Conflict> {
        let mut identity = locked(&self.identity);
        self.compare(&self.greeting_with(identity.clone()), peer)?;
        if identity.merge(&peer.identity) {
            // The transport may share the core's thread, which must not wait for the disk.
            let history = Arc::clone(self);
            tokio::task::spawn_blocking(move || {
                let _saving = locked(&history.saving);
                let identity = locked(&history.identity).clone();
                file::save(&history.config, &identity);
            });
        }
        Ok(())
    }

    /// Completes if this member must stop, because it has founded a cluster in the place of one that has data.
    pub(crate) async fn superseded(&self) -> Quarantine {
        self.met_older_data.notified().await;
        let reason = "it founded an empty cluster, but a peer has data from another history; if this member's volume \
                      was not mounted or not restored, do that and start it again";
        Quarantine::impose(&*self.config.disk, &self.config.snap_dir(), Cause::Diverged, reason)
    }

    fn compare(&self, own: &Greeting, peer: &Greeting) -> Result<(), Conflict> {
        let verdict = own.compare(peer);
        assert_eq!(verdict, peer.compare(own), "both members decide alike");
        let Err(conflict) = verdict else { return Ok(()) };
        if self.gives_way(own, peer) {
            self.met_older_data.notify_one();
        }

        let (now, mut quiet_until) = (Instant::now(), locked(&self.quiet_until));
        if now >= *quiet_until {
            *quiet_until = now + CONFLICT_LOG_INTERVAL;
            log::error!(
                "remote-peer-id":% = format!("{:x}", peer.member), reason:% = conflict,
                "local-history":% = own, "remote-history":% = peer;
                "refusing a peer that has another history. {WAY_OUT}"
            );
        }
        Err(conflict)
    }

    fn gives_way(&self, own: &Greeting, peer: &Greeting) -> bool {
        let Some(founded_at) = self.founded_at else { return false };
        // An older release, or another directory of this member, was in use before this process began.
        let is_predecessor =
            peer.identity.origin.is_none() || own.identity.disagrees_on(&peer.identity, own.member);
        let is_new = founded_at.elapsed() < self.config.election * NEW_CLUSTER_ELECTION_TIMEOUTS;
        peer.revision > EMPTY_REVISION && (own.revision == EMPTY_REVISION || (is_predecessor && is_new))
    }
}

/// What the store and the log alone tell about their history.
fn first_identity(handle: &Handle, has_founded: bool) -> Identity {
    let (root, status) = (handle.root(), handle.status());
    let is_joining = status.last_index == 0;
    if is_joining {
        return Identity::default();
    }

    // On a full disk the directory may have no id yet. A damaged store learns its origin from its peers.
    let directory = Some(root.view().counter(HISTORY_ID)).filter(|id| *id != 0);
    let is_at_origin = has_founded || root.applied().1 == FIRST_TERM || status.term == FIRST_TERM;
    Identity {
        origin: if is_at_origin { origin_of(root.view()).ok() } else { None },
        founders: directory.map(|directory| (status.member_id, directory)).into_iter().collect(),
    }
}

/// Depends only on the content, so the restores of etcd, of older releases and of this one agree.
fn origin_of(view: View<'_>) -> Result<Origin, StoreError> {
    let (mut hash, _, revision) = view.hash_kv(0)?;
    let mut is_empty = revision == EMPTY_REVISION;
    for tree in [TreeId::Lease, TreeId::AuthUsers, TreeId::AuthRoles] {
        let mut cursor = view.seek(tree, b"")?;
        while let Some(key) = cursor.key() {
            (hash, is_empty) = (crc32c::crc32c_append(hash, key), false);
            cursor.next()?;
        }
    }
    Ok(if is_empty { Origin::Empty } else { Origin::Restored(revision, hash) })
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no holder of this lock panics")
}
