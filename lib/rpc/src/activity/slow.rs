//! The most recent slow requests, and the way by which the core tells a handler why its proposal was slow.
//!
//! Only slow requests take these locks.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use trilith_proto::trilithpb::SlowRequest;

use super::{TRACE_THRESHOLD, lock};

const REQUESTS_MAX: usize = 200;
/// Request ids are consecutive, so a breakdown is overwritten only after this many later requests.
const BREAKDOWNS_MAX: u64 = 4096;

/// Where the core spent the time of a slow proposal.
#[derive(Debug, Clone, Copy)]
pub struct Breakdown {
    /// The wait for the core.
    pub queue: Duration,
    /// The write to this member's log.
    pub log: Duration,
    /// The further wait until the entry was committed.
    pub quorum: Duration,
    /// Applying the entries before it in its batch.
    pub earlier: Duration,
    /// The time to apply the entry.
    pub apply: Duration,
    /// The store's revision after the entry.
    pub revision: i64,
}

#[derive(Debug)]
pub struct SlowRequests {
    pub threshold: Duration,
    /// Newest first.
    requests: Mutex<VecDeque<SlowRequest>>,
    /// By request id. Empty until the first slow proposal.
    breakdowns: Mutex<Vec<Option<(u64, Breakdown)>>>,
}

impl SlowRequests {
    pub(super) fn new(threshold: Duration) -> SlowRequests {
        SlowRequests { threshold, requests: Mutex::default(), breakdowns: Mutex::default() }
    }

    pub(super) fn add(&self, request: SlowRequest) {
        let mut requests = lock(&self.requests);
        requests.truncate(REQUESTS_MAX - 1);
        requests.push_front(request);
    }

    pub fn list(&self) -> Vec<SlowRequest> {
        lock(&self.requests).iter().cloned().collect()
    }

    /// A proposal that takes longer needs a breakdown, for this list or for its trace.
    pub fn breakdown_threshold(&self) -> Duration {
        self.threshold.min(TRACE_THRESHOLD)
    }

    /// Leaves a breakdown for the handler of this request.
    pub fn put_breakdown(&self, id: u64, breakdown: Breakdown) {
        let mut breakdowns = lock(&self.breakdowns);
        breakdowns.resize(BREAKDOWNS_MAX as usize, None);
        breakdowns[(id % BREAKDOWNS_MAX) as usize] = Some((id, breakdown));
    }

    pub(super) fn breakdown(&self, id: u64) -> Option<Breakdown> {
        let (owner, breakdown) = (*lock(&self.breakdowns).get((id % BREAKDOWNS_MAX) as usize)?)?;
        (owner == id).then_some(breakdown)
    }
}
