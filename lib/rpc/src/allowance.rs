//! Decides how much memory one watch stream may take.
//!
//! Streams never wait for their pool, because a stream whose client does not read would never return its part.
//! Instead each takes a fraction of the free memory, and works in smaller steps as the pool fills. The minimum steps
//! may overdraw the pool, so streams take turns with those.

use crate::pool::Pool;

/// A stream may always keep this much, so that small events need no second read.
pub const STALLED_BYTES_MIN: usize = 4 << 10;
/// A client that stops reading from its socket keeps about three chunks of this size, in h2 and the socket's buffer.
pub const ACTIVE_BYTES_MIN: usize = 8 << 10;
/// A step that copies at most this much needs no turn. The copy is small beside the charge for the stream.
pub const CHEAP_STEP_BYTES_MAX: usize = 2 << 10;
/// Enough for a put of the default maximum size with its previous value.
const BYTES_MAX: usize = 4 << 20;
/// The events that a stream may queue, or read in one round, if memory is plentiful. A stream keeps up only if it
/// handles in one turn what the writer applies in one, which can be a thousand objects of Kubernetes.
const EVENT_BYTES_MAX: usize = 8 << 20;
const QUEUE_BYTES_MIN: usize = 1 << 20;

/// The bytes that a stream may keep while its client does not read. Such streams get only the first half of the pool.
pub fn stalled(pool: &Pool) -> usize {
    ((pool.limit() / 2).saturating_sub(pool.used()) / 8).clamp(STALLED_BYTES_MIN, BYTES_MAX)
}

/// The bytes that a stream may take for a step that ends without its client's help.
pub fn active(pool: &Pool) -> usize {
    (pool.limit().saturating_sub(pool.used()) / 16).clamp(ACTIVE_BYTES_MIN, BYTES_MAX)
}

/// Whether streams must take turns, because stalled ones are down to their minimum.
pub fn needs_turns(pool: &Pool) -> bool {
    pool.used() > pool.limit() / 2
}

/// The bytes that a round of catching up may find.
pub fn round(pool: &Pool) -> usize {
    (pool.limit().saturating_sub(pool.used()) / 32).clamp(ACTIVE_BYTES_MIN / 2, EVENT_BYTES_MAX)
}

/// Whether the streams together hold so much that one of them may soon become lagging.
#[deprecated(note = "the pool holds more than events; a stream with a backlog limits writes itself")]
pub fn has_backlog(pool: &Pool) -> bool {
    pool.used() > queue(pool.limit()) / 2
}

/// The size of a stream's queue beyond which its watchers become lagging, in a pool with this limit.
pub fn queue(pool_limit: usize) -> usize {
    (pool_limit / 32).clamp(QUEUE_BYTES_MIN, EVENT_BYTES_MAX)
}
