//! The core's interface to the peer transport: [`PeerEvent`] comes in, [`Outgoing`] goes out.
//!
//! The core never waits for a peer. The driver takes the outgoing messages after each step. Invalid messages are
//! logged and dropped.

use std::time::Duration;

use bytes::Bytes;
use trilith_engine::{Root, Store, StoreError};
use trilith_proto::raftpb::{Message, MessageType};
use trilith_raft::{Node, RaftError};
use trilith_state::apply::members::Member;
use trilith_state::apply::v2_store;

use super::leases::LeaseCall;
use super::timer::Timer;
use crate::error::StartError;
use crate::maintenance::RepairCall;
use crate::maintenance::log_truncation::LogTruncation;

/// A member keeps running for this long after its own removal, so that its peers and its client learn of the commit.
pub(super) const REMOVAL_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// A faulty peer may send an invalid message with every heartbeat. Those in between are logged at debug level.
const INVALID_MESSAGE_WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// Input from the transport.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "nearly all are messages")]
pub enum PeerEvent {
    /// A peer's message. A MsgSnap goes to [`super::Handle::install_snapshot`] instead.
    Message(Message),
    /// A message to this peer was dropped.
    Unreachable(u64),
    /// A stream from this peer has closed, and its port refuses connections. Its process has probably ended.
    Down(u64),
    /// A snapshot transfer has ended.
    SnapshotSent {
        /// The receiver's member id.
        to: u64,
        /// Whether the receiver acknowledged the snapshot.
        delivered: bool,
    },
    /// The response to [`Outgoing::asks_versions`].
    Versions {
        /// The lowest server version (`X.Y.Z`) of all members, including this one. None if a member was unreachable.
        lowest: Option<String>,
    },
    /// The end of one of [`Outgoing::repairs`].
    RepairResponse {
        /// The [`RepairCall::id`] of the call.
        id: u64,
        /// None if the call failed.
        body: Option<Bytes>,
    },
    /// All members run the target version of the current downgrade.
    Downgraded,
    /// A peer reports that this member was removed from the cluster.
    Removed,
}

/// Output for the transport.
#[derive(Debug, Default)]
pub struct Outgoing {
    /// Raft's messages in order, except MsgSnap.
    pub messages: Vec<Message>,
    /// Each MsgSnap, with the state to send.
    pub snapshots: Vec<(Message, Root)>,
    /// Set after the start, and whenever the membership has changed.
    pub membership: Option<Membership>,
    /// Lease calls for the leader.
    pub leases: Vec<LeaseCall>,
    /// Requests for the content of damaged pages.
    pub repairs: Vec<RepairCall>,
    /// The leader needs the server versions of its peers.
    pub asks_versions: bool,
}

/// The current and former members of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    /// All members, including this one, ordered by id.
    pub members: Vec<Member>,
    /// Ids that were removed and can never return.
    pub removed: Vec<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Peers {
    pub(super) outgoing: Outgoing,
    /// When to stop because this member was removed.
    stop_at: Option<Duration>,
    invalid_message_warning: Timer,
}

impl Peers {
    pub(super) fn take_outgoing(&mut self) -> Option<Outgoing> {
        let Outgoing { messages, snapshots, membership, leases, repairs, asks_versions } = &self.outgoing;
        let is_empty = messages.is_empty()
            && snapshots.is_empty()
            && membership.is_none()
            && leases.is_empty()
            && repairs.is_empty()
            && !asks_versions;
        if is_empty { None } else { Some(std::mem::take(&mut self.outgoing)) }
    }

    /// Passes a peer's message to raft.
    pub(super) fn deliver(
        &mut self,
        now: Duration,
        message: Message,
        node: &mut Node,
    ) -> Result<(), RaftError> {
        if message.r#type() == MessageType::MsgHeartbeat
            && trilith_failpoint::hit("raftDropHeartbeat").is_some()
        {
            return Ok(());
        }

        match node.step(message) {
            // As in etcd, the client of a dropped forwarded proposal waits until it times out.
            Err(RaftError::Dropped) => Ok(()),
            Err(error @ RaftError::Message { .. }) => {
                let warns = self.invalid_message_warning.fire(now, INVALID_MESSAGE_WARNING_INTERVAL);
                let level = if warns { log::Level::Warn } else { log::Level::Debug };
                log::log!(level, error:%; "dropped an invalid message from a peer");
                Ok(())
            }
            result => result,
        }
    }

    /// Moves each MsgSnap out of `messages`, and pairs it with the published root. This must happen before further
    /// entries are applied, because raft has described the state as of its last poll.
    pub(super) fn queue_snapshots(
        &mut self,
        messages: &mut Vec<Message>,
        store: &Store,
        truncation: &mut LogTruncation,
    ) -> Result<(), StoreError> {
        let is_snapshot = |message: &Message| message.r#type() == MessageType::MsgSnap;
        if !messages.iter().any(is_snapshot) {
            return Ok(());
        }

        let root = store.reader().root();
        let (index, _) = root.applied();
        let data = v2_store::encode(root.view())?;
        for mut message in messages.extract_if(.., |message| is_snapshot(message)) {
            let Some(snapshot) = message.snapshot.as_mut() else { continue };
            let described = snapshot.metadata.as_ref().and_then(|metadata| metadata.index);
            assert_eq!(described, Some(index), "raft's snapshot describes the last applied state");
            snapshot.data = Some(data.clone().into());
            truncation.snapshot_started(message.to(), index);
            log::info!(index, "remote-peer-id":% = format!("{:x}", message.to());
                "follower needs a snapshot: it lacks entries that the log no longer has, or is damaged");
            self.outgoing.snapshots.push((message, root.clone()));
        }
        Ok(())
    }

    pub(super) fn set_membership(&mut self, now: Duration, membership: Membership, own_id: u64) {
        if membership.removed.contains(&own_id) {
            self.stop_as_removed(now + REMOVAL_GRACE_PERIOD);
        }
        self.outgoing.membership = Some(membership);
    }

    /// Schedules the shutdown of this removed member. The first report of the removal decides the time.
    pub(super) fn stop_as_removed(&mut self, at: Duration) {
        if self.stop_at.is_none() {
            log::error!("{}", StartError::Removed);
            self.stop_at = Some(at);
        }
    }

    pub(super) fn must_stop(&self, now: Duration) -> bool {
        self.stop_at.is_some_and(|at| now >= at)
    }
}
