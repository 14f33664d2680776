//! Checks that leases end neither too early nor too late.
//!
//! A lease must last as long as a client was promised, measured by the slowest permitted clock and counted from the
//! client's request. If a member's clock jumps ahead, every lease may end earlier by that amount.
//!
//! While there are no faults, a lease must end within its TTL plus [`GRACE`]. This time counts from its grant, from
//! its last renewal, or from the last change of the leader, whichever is latest. No lease ends while an alarm reports
//! corrupt data.

use std::collections::BTreeMap;
use std::time::Duration;

use trilith_engine::{TreeId, View};
use trilith_proto::etcdserverpb::AlarmType;
use trilith_state::apply::alarm::Alarms;

/// The greatest error of a member's clock, in percent.
const MAX_DRIFT_PERCENT: u32 = 1;

/// Time for the election timeout that a new leader adds, for the interval of its expiry checks, and for the log.
const GRACE: Duration = Duration::from_millis(2500);

#[derive(Debug, Default)]
struct Lease {
    /// The requested TTL in seconds.
    ttl: i64,
    /// When the last call about the lease ended.
    touched: Duration,
    /// The earliest permitted end.
    promised_until: Duration,
    /// The sum of all clock jumps before the last promise.
    jumps: Duration,
    /// A client has revoked it.
    abandoned: bool,
    /// When it first appeared in the store. This may be long after its client gave up.
    granted_at: Option<Duration>,
    ended: Option<Duration>,
}

/// All leases of a run.
#[derive(Debug, Default)]
pub struct Leases {
    leases: BTreeMap<i64, Lease>,
    /// The sum of all clock jumps.
    jumps: Duration,
    /// Since when there are no faults and the same leader.
    stable_since: Option<Duration>,
    /// The index of the entry after which the leases were last checked.
    observed_index: u64,
}

impl Leases {
    /// A client requests a lease.
    pub fn requested(&mut self, id: i64, ttl: i64) {
        self.leases.entry(id).or_default().ttl = ttl;
    }

    /// A call about a lease has ended, with any result.
    pub fn touched(&mut self, id: i64, now: Duration) {
        self.leases.entry(id).or_default().touched = now;
    }

    /// There are no more faults.
    pub fn faults_ended(&mut self, now: Duration) {
        self.stable_since = Some(now);
    }

    /// A new leader was elected.
    pub fn leader_changed(&mut self, now: Duration) {
        self.stable_since = self.stable_since.map(|since| since.max(now));
    }

    /// The sum of all clock jumps.
    pub fn jumps(&self) -> Duration {
        self.jumps
    }

    /// A client was told that a lease lasts `ttl` seconds. `requested` is when the client made the request, and
    /// `jumps` is the sum of all clock jumps at that time.
    pub fn promised(&mut self, id: i64, (requested, jumps): (Duration, Duration), ttl: i64) {
        let lease = self.leases.entry(id).or_default();
        let promised_until =
            requested + Duration::from_secs(ttl.max(0) as u64) * (100 - MAX_DRIFT_PERCENT) / 100;
        if promised_until > lease.promised_until {
            (lease.promised_until, lease.jumps) = (promised_until, jumps);
        }
        self.check(id);
    }

    /// A client revokes a lease.
    pub fn abandoned(&mut self, id: i64) {
        self.leases.entry(id).or_default().abandoned = true;
    }

    /// The clock of a member has jumped ahead.
    pub fn clock_jumped(&mut self, by: Duration) {
        self.jumps += by;
    }

    /// Checks which leases exist after the entry `index`, unless a newer state was checked before.
    pub fn observe(&mut self, now: Duration, index: u64, view: View<'_>) {
        if index <= self.observed_index {
            return;
        }
        if Alarms::restore(view).is_ok_and(|alarms| alarms.is_active(AlarmType::Corrupt)) {
            self.stable_since = self.stable_since.map(|since| since.max(now));
        }
        let mut ended_ids = Vec::new();
        let mut all_read = true;
        for (id, lease) in self.leases.iter_mut().filter(|(_, lease)| lease.ended.is_none()) {
            // If a damaged member cannot read a lease, another member will show it.
            let Ok(found) = view.get(TreeId::Lease, &id.to_be_bytes()) else {
                all_read = false;
                continue;
            };
            if found.is_some() {
                lease.granted_at.get_or_insert(now);
            } else if let Some(granted_at) = lease.granted_at {
                lease.ended = Some(now);
                ended_ids.push(*id);
                let ttl = Duration::from_secs(lease.ttl as u64) * 102 / 100;
                let late = |since: Duration| now > since.max(lease.touched).max(granted_at) + ttl + GRACE;
                assert!(
                    !self.stable_since.is_some_and(late),
                    "lease {id} of {} s expired too late, at {now:?}",
                    lease.ttl
                );
            }
        }
        if all_read {
            self.observed_index = index;
        }
        for id in ended_ids {
            self.check(id);
        }
    }

    fn check(&self, id: i64) {
        let lease = &self.leases[&id];
        let Some(ended) = lease.ended.filter(|_| !lease.abandoned) else { return };
        let promised_until = lease.promised_until.saturating_sub(self.jumps - lease.jumps);
        assert!(
            ended >= promised_until,
            "lease {id} ended at {ended:?}, but was promised until {promised_until:?}"
        );
    }

    /// Whether a lease has ended.
    pub fn has_ended(&self, id: i64) -> bool {
        self.leases.get(&id).is_some_and(|lease| lease.ended.is_some())
    }

    /// The leases that exist.
    pub fn alive(&self) -> Vec<i64> {
        let alive =
            self.leases.iter().filter(|(_, lease)| lease.granted_at.is_some() && lease.ended.is_none());
        alive.map(|(id, _)| *id).collect()
    }
}
