//! Decides which clients share a [feed](trilith_net::feed), and which events each of them gets.

use std::sync::atomic::AtomicI64;

use trilith_net::feed::{self, Waiting};
use trilith_rpc::pool::Reservation;

use crate::logins::Fingerprint;
use crate::path::Path;
use crate::stored::Interest;

/// Up to this many revisions, a replay is cheap enough that a client does not try to skip them.
pub(super) const SHORT_REPLAY_REVISIONS: i64 = 100;

/// An event, ready to be sent.
#[derive(Debug)]
pub(crate) struct Notice {
    pub(super) index: i64,
    pub(super) path: Path,
    pub(super) removes_directory: bool,
    pub(super) json: String,
    pub(super) _memory: Reservation,
}

/// What clients must have in common to share a feed.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct Topic {
    pub(super) fingerprint: Option<Fingerprint>,
    pub(super) scope: Path,
}

impl feed::Topic for Topic {
    type Batch = Notice;
    type Filter = Interest;
    /// The first revision that is needed by the latest client to find the feed idle.
    type State = AtomicI64;
    /// The index from which another feed can continue. Clients that need an earlier event fail; with None, all do.
    type End = Option<i64>;
    const LINGERING_FEEDS_MAX: usize = 64;

    fn wants(interest: &Interest, notice: &Notice) -> bool {
        let is_below = interest.recursive && interest.path.shows(&notice.path);
        let is_above = notice.removes_directory && notice.path.contains(&interest.path);
        notice.index >= interest.since && (notice.path == interest.path || is_below || is_above)
    }

    /// Only the clients on an event's path or below it can want the event.
    fn wake(waiting: &mut Waiting<Interest>, notice: &Notice) {
        for path in (0..=notice.path.depth()).map(|depth| notice.path.ancestor(depth)) {
            let has_subtree = notice.removes_directory && path == notice.path;
            let is_near = |other: &Path| *other == path || (has_subtree && path.contains(other));
            let first = (Interest { path: path.clone(), recursive: false, since: i64::MIN }, 0);
            let near = waiting.range(first..).map(|(key, _)| key).take_while(|key| is_near(&key.0.path));

            let woken: Vec<_> = near.filter(|(interest, _)| Self::wants(interest, notice)).cloned().collect();
            woken.iter().filter_map(|key| waiting.remove(key)).for_each(std::task::Waker::wake);
        }
    }
}
