//! The lessor: a state machine that tracks leases and their expiry. Its caller passes in the time.
//!
//! The store holds the record of each lease and the keys attached to it. The lessor keeps only what the store does
//! not: when a lease expires. Leases expire on the leader alone. On other members they have no end until the member
//! becomes the leader. The lessor proposes nothing itself: it reports expired leases, and its owner revokes them
//! through the log. It reports checkpoints in the same way: every few minutes, the remaining TTL of each long lease,
//! from which a new leader continues.
//!
//! The queues of expiries and checkpoints agree with the table of leases: a lease records the time of its entry in
//! each queue, and each entry belongs to a lease. Only the leader's lessor, the *primary*, has entries.
//!
//! All times are durations since a starting point that the owner chooses once.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use tokio::sync::oneshot;
use trilith_rpc::lasting::LeaseOwner;
use trilith_rpc::status::{self, Status};

/// The maximum TTL that can be granted, in seconds.
pub const TTL_MAX_SECONDS: i64 = 9_000_000_000;
/// How often the owner should scan for expired leases.
pub const SCAN_INTERVAL: Duration = Duration::from_millis(500);
/// The time that a member needs after a pause to receive and handle the renewals that have waited.
const RESUME_GRACE: Duration = Duration::from_secs(2);
/// The time between two checkpoints of a lease.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);
/// The maximum number of leases in one checkpoint entry.
const CHECKPOINT_LEASES_MAX: usize = 1000;
/// The maximum number of leases that expire per second after a promotion.
const EXPIRIES_PER_SECOND: usize = 750;
/// A promotion spreads the expiries if there are at least this many leases.
const SPREAD_LEASES_MIN: usize = 1000;

#[derive(Debug, Clone)]
struct Lease {
    ttl: i64,
    /// Seconds left at the last checkpoint; 0 for the whole TTL.
    remaining_ttl: i64,
    /// When this member applied the grant, in milliseconds; 0 for a lease from the store.
    granted_millis: u64,
    /// When the lease expires. None on a member that is not the leader.
    expiry: Option<Duration>,
    /// The time of its entry in `Lessor::expiries`. A renewal changes only `expiry`, and the entry moves when it is
    /// due. None if the lease does not expire here, or is being revoked.
    queued: Option<Duration>,
    /// When the next checkpoint is due.
    checkpoint_at: Option<Duration>,
    /// The client that has asked this member for the lease.
    _owner: Option<LeaseOwner>,
}

/// A lease, or its absence, before a grant or revocation.
#[derive(Debug)]
pub struct SavedLease(i64, Option<Lease>);

/// The outcome of a renewal.
#[derive(Debug)]
pub enum Renewal {
    /// The lease was renewed to this TTL, in seconds.
    Renewed(i64),
    /// The lease does not exist.
    Missing,
    /// The lease has expired. The receiver is notified once it has been revoked.
    Expired(oneshot::Receiver<()>),
}

/// All leases of a member.
#[derive(Debug)]
pub struct Lessor {
    /// All leases by id. A hash table would need three times its memory while it grows.
    leases: BTreeMap<i64, Lease>,
    /// When to check each lease that expires and is not being revoked yet: at its expiry, or earlier if it was renewed
    /// since.
    expiries: BTreeSet<(Duration, i64)>,
    /// The time of the last scan. Leases that expired by then are due.
    scanned: Duration,
    /// Renewals of expired leases, which wait for the revocation.
    waiting: HashMap<i64, Vec<oneshot::Sender<()>>>,
    min_ttl: i64,
    is_primary: bool,
    /// When each checkpoint is due. None if checkpoints are disabled.
    checkpoints: Option<BTreeSet<(Duration, i64)>>,
}

impl Lessor {
    /// Creates a lessor without leases. Shorter TTLs are raised to `min_ttl` seconds.
    pub fn new(min_ttl: i64) -> Lessor {
        Lessor {
            leases: BTreeMap::new(),
            expiries: BTreeSet::new(),
            scanned: Duration::ZERO,
            waiting: HashMap::new(),
            min_ttl,
            is_primary: false,
            checkpoints: None,
        }
    }

    /// Creates a lessor that also checkpoints leases.
    pub fn with_checkpoints(min_ttl: i64) -> Lessor {
        Lessor { checkpoints: Some(BTreeSet::new()), ..Lessor::new(min_ttl) }
    }

    /// Adds a lease from the store. The lessor must not be the primary.
    pub fn restore(&mut self, id: i64, ttl: i64, remaining_ttl: i64) {
        assert!(!self.is_primary, "leases are restored before the promotion that gives them an expiry");
        let ttl = ttl.max(self.min_ttl);
        let lease = Lease {
            ttl,
            remaining_ttl,
            granted_millis: 0,
            expiry: None,
            queued: None,
            checkpoint_at: None,
            _owner: None,
        };
        self.leases.insert(id, lease);
    }

    /// Copies a lease before an entry changes it, for [`Lessor::reset`].
    pub fn save(&self, id: i64) -> SavedLease {
        SavedLease(id, self.leases.get(&id).cloned())
    }

    /// Undoes a grant or revocation that will be applied again. So a revoked lease needs no place in the queues.
    pub fn reset(&mut self, SavedLease(id, saved): SavedLease) {
        let Some(lease) = saved else { return self.revoke(id) };
        self.leases.entry(id).or_insert(Lease { queued: None, checkpoint_at: None, ..lease });
    }

    /// Removes all leases, because another store replaces theirs.
    pub fn clear(&mut self) {
        self.demote();
        self.leases.clear();
    }

    /// Grants a lease. Returns its TTL, which may have been raised to the minimum.
    pub fn grant(&mut self, id: i64, ttl: i64, now: Duration) -> Result<i64, Status> {
        if id == 0 {
            return Err(status::LEASE_NOT_FOUND);
        }
        if ttl > TTL_MAX_SECONDS {
            return Err(status::LEASE_TTL_TOO_LARGE);
        }
        if self.leases.contains_key(&id) {
            return Err(status::LEASE_EXIST);
        }

        let ttl = ttl.max(self.min_ttl);
        let expiry = self.is_primary.then(|| now + seconds(ttl));
        let granted_millis = now.as_millis() as u64;
        let lease = Lease {
            ttl,
            remaining_ttl: 0,
            granted_millis,
            expiry,
            queued: expiry,
            checkpoint_at: None,
            _owner: None,
        };
        self.leases.insert(id, lease);
        self.expiries.extend(expiry.map(|at| (at, id)));
        self.schedule_checkpoint(id, now + CHECKPOINT_INTERVAL);
        Ok(ttl)
    }

    /// Keeps `owner` until the lease is revoked.
    pub fn set_owner(&mut self, id: i64, owner: LeaseOwner) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease._owner = Some(owner);
        }
    }

    /// Removes a revoked lease and notifies the callers that wait for that.
    pub fn revoke(&mut self, id: i64) {
        if let Some(Lease { queued, checkpoint_at, .. }) = self.leases.remove(&id) {
            if let Some(at) = queued {
                assert!(self.expiries.remove(&(at, id)), "a queued lease is in the queue of expiries");
            }
            if let (Some(at), Some(checkpoints)) = (checkpoint_at, &mut self.checkpoints) {
                assert!(checkpoints.remove(&(at, id)), "a scheduled checkpoint is in its queue");
            }
        }

        for waiter in self.waiting.remove(&id).into_iter().flatten() {
            // The receiver is gone if the caller stopped waiting.
            let _ = waiter.send(());
        }
    }

    /// Sets the remaining TTL from which a new leader continues; 0 for the whole TTL. Its expiry on this leader does
    /// not change.
    pub fn checkpoint(&mut self, id: i64, remaining_ttl: i64, now: Duration) {
        let Some(lease) = self.leases.get_mut(&id) else { return };
        lease.remaining_ttl = remaining_ttl;

        // If the lease was renewed since the checkpoint was proposed, a new checkpoint is due at once. Otherwise a new
        // leader would expire the lease before the time that its client was told.
        let outdated = remaining_ttl > 0 && lease.expiry.is_some_and(|at| at > now + seconds(remaining_ttl));
        self.schedule_checkpoint(id, if outdated { now } else { now + CHECKPOINT_INTERVAL });
    }

    /// Whether a renewal must first go through the log, as a checkpoint that restores the whole TTL. Otherwise a new
    /// leader would expire the lease before the time that its client was told.
    pub fn is_checkpointed(&self, id: i64, now: Duration) -> bool {
        let is_live = |lease: &Lease| lease.expiry.is_some_and(|at| at > now);
        self.is_primary && self.leases.get(&id).is_some_and(|lease| lease.remaining_ttl > 0 && is_live(lease))
    }

    /// Returns the leases whose checkpoints are due, with their remaining seconds, as many as fit into one entry.
    pub fn due_checkpoints(&mut self, now: Duration) -> Vec<(i64, i64)> {
        let mut due = Vec::new();
        while due.len() < CHECKPOINT_LEASES_MAX
            && let Some(times) = &mut self.checkpoints
            && times.first().is_some_and(|(at, _)| *at <= now)
            && let Some((at, id)) = times.pop_first()
        {
            let lease = self.leases.get_mut(&id).expect("a revocation removes the lease's checkpoint");
            let scheduled = lease.checkpoint_at.take();
            assert_eq!(scheduled, Some(at), "a lease knows the time of its checkpoint");

            // Rounds up, so that a new leader never expires the lease early.
            let left = lease.expiry.unwrap_or_default().saturating_sub(now);
            let seconds = left.as_secs() as i64 + i64::from(left.subsec_nanos() > 0);
            if seconds > 0 && (seconds < lease.ttl || lease.remaining_ttl > 0) {
                due.push((id, seconds));
            }

            // Schedules the next one, which also covers the loss of this one.
            self.schedule_checkpoint(id, now + CHECKPOINT_INTERVAL);
        }
        due
    }

    /// Schedules a checkpoint for a lease, if it has enough time left to need one.
    fn schedule_checkpoint(&mut self, id: i64, at: Duration) {
        let (Some(times), Some(lease)) = (&mut self.checkpoints, self.leases.get_mut(&id)) else { return };
        if let Some(before) = lease.checkpoint_at.take() {
            times.remove(&(before, id));
        }
        if self.is_primary && seconds(lease.left()) > CHECKPOINT_INTERVAL {
            lease.checkpoint_at = Some(at);
            times.insert((at, id));
        }
    }

    /// Whether leases expire on this member, because it is the leader.
    pub fn is_primary(&self) -> bool {
        self.is_primary
    }

    /// Restarts a lease's TTL. Fails unless this member is the leader.
    pub fn renew(&mut self, id: i64, now: Duration) -> Result<Renewal, Status> {
        if !self.is_primary {
            return Err(status::NOT_PRIMARY);
        }

        let Some(lease) = self.leases.get_mut(&id) else { return Ok(Renewal::Missing) };
        let old = lease.expiry.expect("a primary lessor gives every lease an expiry");
        if old <= now {
            let (sender, revoked) = oneshot::channel();
            self.waiting.entry(id).or_default().push(sender);
            return Ok(Renewal::Expired(revoked));
        }

        let at = now + seconds(lease.ttl);
        lease.expiry = Some(at);

        // A checkpoint was applied after the one that restored the whole TTL. A new leader would use it, so a new one
        // is due at once.
        let outdated = lease.remaining_ttl > 0;
        let (ttl, scheduled) = (lease.ttl, lease.checkpoint_at.is_some());
        if outdated || !scheduled {
            self.schedule_checkpoint(id, if outdated { now } else { now + CHECKPOINT_INTERVAL });
        }
        Ok(Renewal::Renewed(ttl))
    }

    /// The granted and the remaining TTL in whole seconds, rounded down.
    pub fn ttl(&self, id: i64, now: Duration) -> Option<(i64, i64)> {
        let lease = self.leases.get(&id)?;
        let remaining = match lease.expiry {
            Some(at) => at.saturating_sub(now).as_secs() as i64,
            None => lease.left(),
        };
        Some((lease.ttl, remaining))
    }

    /// When this member applied the grant of a lease; zero for a lease from the store.
    pub fn granted_at(&self, id: i64) -> Option<Duration> {
        self.leases.get(&id).map(|lease| Duration::from_millis(lease.granted_millis))
    }

    /// The number of leases, including expired ones that are not revoked yet.
    pub fn count(&self) -> usize {
        self.leases.len()
    }

    /// All lease ids, ordered by expiry.
    pub fn ids(&self) -> Vec<i64> {
        // The sort key is small because there may be millions. A u64 has the nanoseconds of twice the longest TTL.
        let rank = |lease: &Lease| lease.expiry.map_or(lease.left() as u64, |at| at.as_nanos() as u64);
        let mut ids: Vec<_> = self.leases.iter().map(|(id, lease)| (rank(lease), *id)).collect();
        ids.sort_unstable();
        ids.into_iter().map(|(_, id)| id).collect()
    }

    /// Starts expiring leases, because this member has become the leader. Each lease gets its remaining TTL plus
    /// `extend`. If there are many leases, their expiries are spread out.
    pub fn promote(&mut self, now: Duration, extend: Duration) {
        self.is_primary = true;
        let mut expiries: Vec<_> =
            self.leases.iter().map(|(id, lease)| (lease.expiry_from(now + extend), *id)).collect();
        expiries.sort_unstable();

        // Each expiry is at least a second after the one that is `EXPIRIES_PER_SECOND` places before it.
        if expiries.len() >= SPREAD_LEASES_MIN {
            for i in EXPIRIES_PER_SECOND..expiries.len() {
                let earliest = expiries[i - EXPIRIES_PER_SECOND].0 + Duration::from_secs(1);
                expiries[i].0 = expiries[i].0.max(earliest);
            }
        }

        for (at, id) in &expiries {
            if let Some(lease) = self.leases.get_mut(id) {
                (lease.expiry, lease.queued) = (Some(*at), Some(*at));
            }
            self.schedule_checkpoint(*id, now + CHECKPOINT_INTERVAL);
        }
        self.expiries = expiries.into_iter().collect();
        debug_assert!(self.queues_match_leases(), "the queues agree with the leases");
    }

    /// Stops expiring leases, because this member is no longer the leader.
    pub fn demote(&mut self) {
        debug_assert!(self.queues_match_leases(), "the queues agree with the leases");

        self.is_primary = false;
        self.expiries.clear();
        self.waiting.clear();
        self.checkpoints.iter_mut().for_each(BTreeSet::clear);
        for lease in self.leases.values_mut() {
            (lease.expiry, lease.queued, lease.checkpoint_at) = (None, None, None);
        }
    }

    /// Whether the queues have exactly the entries that the leases record.
    fn queues_match_leases(&self) -> bool {
        let recorded = |time: fn(&Lease) -> Option<Duration>| -> BTreeSet<(Duration, i64)> {
            self.leases.iter().filter_map(|(id, lease)| Some((time(lease)?, *id))).collect()
        };
        self.expiries == recorded(|lease| lease.queued)
            && self.checkpoints.as_ref().is_none_or(|times| *times == recorded(|lease| lease.checkpoint_at))
    }

    /// Keeps leases from expiring because this member has not run for the time `pause`: their renewals may wait in its
    /// sockets. No lease gains more than it has lost, so even a member that pauses again and again expires them.
    pub fn resume(&mut self, now: Duration, pause: Duration) {
        let grace_end = now + RESUME_GRACE;
        for (_, id) in self.expiries.iter().take_while(|(queued, _)| *queued < grace_end) {
            let lease = self.leases.get_mut(id).expect("a revocation removes the lease's expiry");
            if let Some(expiry) = lease.expiry.filter(|expiry| *expiry < grace_end) {
                lease.expiry = Some(grace_end.min(expiry + pause));
            }
        }
    }

    /// Marks the leases that have expired by `now` as due.
    pub fn scan(&mut self, now: Duration) {
        self.scanned = now;
    }

    /// Returns the next lease to revoke. If the revocation fails, the caller must report that with `revoke_failed`.
    pub fn next_due(&mut self) -> Option<i64> {
        while let Some((at, id)) = self.expiries.first().copied().filter(|(at, _)| *at <= self.scanned) {
            self.expiries.remove(&(at, id));
            let lease = self.leases.get_mut(&id).expect("a revocation removes the lease's expiry");
            assert_eq!(lease.queued, Some(at), "a lease knows the time of its entry in the queue");

            lease.queued = lease.expiry.filter(|end| *end > at);
            match lease.queued {
                // The lease was renewed.
                Some(end) => self.expiries.insert((end, id)),
                None => return Some(id),
            };
        }
        None
    }

    /// Reports that a revocation failed. The lease becomes due again at the next scan. An earlier retry would fail for
    /// the same reason, in an endless loop.
    pub fn revoke_failed(&mut self, id: i64) {
        let next_scan = self.scanned + Duration::from_nanos(1);
        if let Some(Lease { expiry: Some(at), queued: queued @ None, .. }) = self.leases.get_mut(&id) {
            let retry_at = next_scan.max(*at);
            *queued = Some(retry_at);
            self.expiries.insert((retry_at, id));
        }
    }
}

impl Lease {
    /// When the lease expires if a new leader restarts its remaining TTL at `start`.
    fn expiry_from(&self, start: Duration) -> Duration {
        trilith_failpoint::plant!("bugExpireEarly", start);
        start + seconds(self.left())
    }

    /// The seconds that the lease has left when a new leader takes over.
    fn left(&self) -> i64 {
        if self.remaining_ttl > 0 { self.remaining_ttl } else { self.ttl }
    }
}

fn seconds(count: i64) -> Duration {
    Duration::from_secs(count.max(0) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: f64) -> Duration {
        Duration::from_secs_f64(seconds)
    }

    fn primary() -> Lessor {
        let mut lessor = Lessor::new(2);
        lessor.promote(Duration::ZERO, Duration::ZERO);
        lessor
    }

    fn due(lessor: &mut Lessor, now: f64) -> Vec<i64> {
        lessor.scan(at(now));
        std::iter::from_fn(|| lessor.next_due()).collect()
    }

    #[test]
    fn l1_l2_l3_grants() {
        let mut lessor = primary();
        for (id, ttl, want) in [
            (1, 0, Ok(2)),
            (2, -5, Ok(2)),
            (3, 1, Ok(2)),
            (4, 60, Ok(60)),
            (4, 60, Err(status::LEASE_EXIST)),
            (5, TTL_MAX_SECONDS, Ok(TTL_MAX_SECONDS)),
            (6, TTL_MAX_SECONDS + 1, Err(status::LEASE_TTL_TOO_LARGE)),
            (0, 60, Err(status::LEASE_NOT_FOUND)),
        ] {
            assert_eq!(lessor.grant(id, ttl, Duration::ZERO), want, "id {id}, ttl {ttl}");
        }
    }

    #[test]
    fn l4_leases_expire_at_their_time_and_only_once() {
        let mut lessor = primary();
        lessor.grant(1, 5, at(0.0)).unwrap();
        lessor.grant(2, 3, at(1.0)).unwrap();
        assert_eq!(due(&mut lessor, 3.9), [0_i64; 0]);
        assert_eq!(due(&mut lessor, 4.0), [2]);
        assert_eq!(due(&mut lessor, 5.0), [1]);
        assert_eq!(due(&mut lessor, 9.0), [0_i64; 0]);
        lessor.revoke_failed(2);
        assert_eq!(due(&mut lessor, 9.0), [0_i64; 0], "no retry before the next scan");
        assert_eq!(due(&mut lessor, 9.5), [2]);
        lessor.revoke(2);
        lessor.revoke_failed(2);
        assert_eq!(due(&mut lessor, 99.0), [0_i64; 0]);
    }

    #[test]
    fn l4_all_leases_expire_unless_renewed() {
        let mut lessor = primary();
        for id in 1..=3000 {
            lessor.grant(id, 2, Duration::ZERO).unwrap();
        }
        for id in (1..=3000).step_by(3) {
            assert!(matches!(lessor.renew(id, at(1.0)), Ok(Renewal::Renewed(2))));
        }
        lessor.revoke(1);
        lessor.revoke(2);
        assert_eq!(due(&mut lessor, 1.9), [0_i64; 0]);
        assert_eq!(due(&mut lessor, 2.0).len(), 1999);
        assert_eq!(due(&mut lessor, 3.0).len(), 999);
        assert_eq!(due(&mut lessor, 9.0), [0_i64; 0]);
    }

    #[test]
    fn l5_a_promotion_restarts_leases_and_spreads_their_expiries() {
        let mut lessor = Lessor::new(2);
        lessor.restore(1, 10, 0);
        lessor.restore(2, 10, 4);
        assert_eq!(due(&mut lessor, 1e6), [0_i64; 0], "nothing expires before the promotion");
        assert_eq!(lessor.ttl(2, at(50.0)), Some((10, 4)));
        lessor.promote(at(100.0), at(1.0));
        assert_eq!(lessor.ttl(1, at(100.0)), Some((10, 11)));
        assert_eq!(lessor.ttl(2, at(100.0)), Some((10, 5)));
        lessor.demote();
        assert_eq!(due(&mut lessor, 1e6), [0_i64; 0]);

        let mut lessor = Lessor::new(2);
        for id in 1..=3000 {
            lessor.restore(id, 2, 0);
        }
        lessor.promote(Duration::ZERO, Duration::ZERO);
        let expiries: Vec<_> = lessor.expiries.iter().map(|(end, _)| *end).collect();
        for window in expiries.windows(EXPIRIES_PER_SECOND + 1) {
            assert!(window[EXPIRIES_PER_SECOND] - window[0] >= Duration::from_secs(1));
        }
        assert_eq!(expiries.last(), Some(&at(5.0)));
    }

    #[test]
    fn l6_renewals() {
        let mut lessor = primary();
        lessor.grant(1, 5, at(0.0)).unwrap();
        assert!(matches!(lessor.renew(1, at(4.0)), Ok(Renewal::Renewed(5))));
        assert_eq!(lessor.ttl(1, at(4.5)), Some((5, 4)));
        assert!(matches!(lessor.renew(7, at(4.0)), Ok(Renewal::Missing)));
        let Ok(Renewal::Expired(mut revoked)) = lessor.renew(1, at(9.0)) else { panic!("it has expired") };
        assert_eq!(due(&mut lessor, 9.0), [1]);
        assert!(revoked.try_recv().is_err(), "not revoked yet");
        lessor.revoke(1);
        assert_eq!(revoked.try_recv(), Ok(()));
        lessor.demote();
        assert_eq!(lessor.renew(1, at(9.0)).unwrap_err(), status::NOT_PRIMARY);
    }

    #[test]
    fn l10_ids_are_ordered_by_remaining_time() {
        let mut lessor = primary();
        for (id, ttl) in [(3, 30), (1, 10), (2, 20)] {
            lessor.grant(id, ttl, Duration::ZERO).unwrap();
        }
        assert_eq!(lessor.ids(), [1, 2, 3]);
        lessor.renew(1, at(9.0)).unwrap();
        assert_eq!(lessor.ids(), [1, 2, 3]);
        lessor.checkpoint(3, 5, at(9.0));
        assert_eq!(lessor.ids(), [1, 2, 3], "a checkpoint is for the next leader");
        lessor.demote();
        assert_eq!(lessor.ids(), [3, 1, 2]);
    }

    #[test]
    fn l12_checkpoints_record_the_remaining_ttl() {
        let mut lessor = Lessor::with_checkpoints(2);
        lessor.grant(9, 3600, at(0.0)).unwrap();
        assert!(lessor.due_checkpoints(at(1e6)).is_empty(), "only the leader checkpoints");
        lessor.revoke(9);
        lessor.promote(Duration::ZERO, Duration::ZERO);
        lessor.grant(1, 900, at(0.0)).unwrap();
        lessor.grant(2, 300, at(0.0)).unwrap();
        lessor.grant(3, 900, at(0.0)).unwrap();
        lessor.revoke(3);
        assert!(lessor.due_checkpoints(at(299.0)).is_empty());
        assert_eq!(lessor.due_checkpoints(at(300.5)), [(1, 600)]);
        assert!(lessor.due_checkpoints(at(300.5)).is_empty());
        assert!(!lessor.is_checkpointed(1, at(300.5)));
        lessor.checkpoint(1, 600, at(301.0));
        assert!(lessor.is_checkpointed(1, at(301.0)));
        assert!(!lessor.is_checkpointed(1, at(900.0)), "an expired lease does not regain its TTL");
        assert_eq!(lessor.ttl(1, at(301.0)), Some((900, 599)), "the expiry is unchanged");
        assert_eq!(lessor.due_checkpoints(at(601.0)), [(1, 299)]);
        lessor.checkpoint(1, 299, at(601.0));
        assert!(lessor.due_checkpoints(at(899.0)).is_empty(), "too little time remains for a checkpoint");
        lessor.demote();
        lessor.promote(at(1000.0), Duration::ZERO);
        assert_eq!(lessor.ttl(1, at(1000.0)), Some((900, 299)));
    }

    #[test]
    fn l12_a_renewal_supersedes_a_checkpoint_in_flight() {
        let mut lessor = Lessor::with_checkpoints(2);
        lessor.promote(Duration::ZERO, Duration::ZERO);
        lessor.grant(1, 900, at(0.0)).unwrap();
        assert_eq!(lessor.due_checkpoints(at(300.0)), [(1, 600)]);
        lessor.renew(1, at(301.0)).unwrap();
        lessor.checkpoint(1, 600, at(302.0));
        assert_eq!(lessor.due_checkpoints(at(302.0)), [(1, 899)], "at once");
        lessor.checkpoint(1, 899, at(302.0));
        // The two steps of a renewal.
        lessor.checkpoint(1, 0, at(303.0));
        assert!(!lessor.is_checkpointed(1, at(303.0)));
        lessor.renew(1, at(303.0)).unwrap();
        assert!(lessor.due_checkpoints(at(602.0)).is_empty());
        assert_eq!(lessor.due_checkpoints(at(603.0)), [(1, 600)]);
        // A checkpoint that was proposed earlier, but is applied between the two steps of a renewal.
        lessor.checkpoint(1, 0, at(604.0));
        lessor.checkpoint(1, 600, at(604.0));
        lessor.renew(1, at(604.0)).unwrap();
        assert_eq!(lessor.due_checkpoints(at(604.0)), [(1, 900)], "at once");
        // A lessor without checkpoints reports none.
        let mut lessor = primary();
        lessor.grant(1, 900, at(0.0)).unwrap();
        assert!(lessor.due_checkpoints(at(1e6)).is_empty());
    }

    #[test]
    fn l12_an_entry_is_bounded() {
        let mut lessor = Lessor::with_checkpoints(2);
        lessor.promote(Duration::ZERO, Duration::ZERO);
        for id in 1..=1500 {
            lessor.grant(id, 900, Duration::ZERO).unwrap();
        }
        assert_eq!(lessor.due_checkpoints(at(300.0)).len(), 1000);
        assert_eq!(lessor.due_checkpoints(at(300.0)).len(), 500);
    }
}
