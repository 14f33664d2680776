//! The sliding window of batches in flight: they complete in any order, and are acknowledged in ticket order.

/// The maximum number of batches in flight. Recovery relies on it to tell a torn write from damage (see `recover`).
pub(crate) const MAX_IN_FLIGHT: usize = 4;
