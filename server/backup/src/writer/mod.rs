//! Writes a member's changes to an archive, continuously.
//!
//! [`Writer`] is a state machine beside the core, and never blocks. It hands out jobs in separate lanes, so that
//! no other work delays the segments. It stores no state of its own: after a start, an election or a failure it polls
//! the archive, and continues where that ends.
//!
//! Each lane runs one job at a time. Polls and backup segments share a lane, so each segment begins right after the
//! position that the writer knows. Within a chain, no poll moves that position back, whatever the listing shows.

mod base;
mod check;
mod checksum;
mod compare;
mod context;
mod lane;
mod orphans;
mod position;
mod report;
mod retention;
mod role;
mod search;
mod segment;
mod watchdog;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Poll, Waker};
use std::time::Duration;

use trilith_member::config::Config;
use trilith_member::core::{Core, Handle};
use trilith_objects::BackupTarget;
use trilith_state::apply::members;

use self::base::BaseUpload;
use self::check::BaseCheck;
use self::context::Context;
pub use self::context::{Clock, Founding, Policy};
use self::lane::{Lane, MAX_STALL};
use self::position::Position;
use self::report::Report;
use self::role::{Role, SEARCH_INTERVAL};
use self::search::PollResult;
use self::segment::{SegmentOutcome, SegmentUpload};
use self::watchdog::WatchedTarget;
use crate::encryption::Recipients;
use crate::error::PieceError;
use crate::name::{BaseName, ChainId};
use crate::piece::Settings;

/// How often [`Writer::step`] should be called.
pub const STEP_INTERVAL: Duration = Duration::from_millis(100);
/// A shorter interval reduces the lag of the backup, but each segment is a request that a bucket charges for.
const SEGMENT_INTERVAL: Duration = Duration::from_secs(1);
/// Retention runs this often, and after each base.
const RETENTION_INTERVAL: Duration = Duration::from_secs(3600);
/// At this interval, a poll lists all segments since the newest base, and so finds deleted ones.
const FULL_POLL_INTERVAL: Duration = Duration::from_secs(3600);
/// Entries are given up after this many failed reads in a row.
const MAX_FAILED_READS: u32 = 3;
/// Bounds how long uploads stay paused after an outage of the target has ended.
const MAX_SEGMENT_BACKOFF: Duration = Duration::from_secs(2);
const MAX_BASE_BACKOFF: Duration = Duration::from_secs(60);
/// After a compaction a hash can need a scan of the index. So the next one waits this many times as long as it took.
const PAUSE_PER_HASH_TIME: u32 = 500;
const MAX_HASH_INTERVAL: Duration = Duration::from_secs(600);
/// The last segment before a shutdown gets a hash unless the previous one took longer.
const MAX_FINAL_HASH_TIME: Duration = Duration::from_secs(1);
/// A base is written early once the entries since the last one exceed this multiple of the store's size, and
/// `MIN_REPLAY_BYTES`. That bounds the duration of a restore.
const REPLAY_BYTES_PER_STORE_BYTE: u64 = 8;
const MIN_REPLAY_BYTES: u64 = 1 << 30;

/// Work that may block. Its result goes to [`Writer::finish`].
pub type Job = Box<dyn FnOnce() -> JobResult + Send>;

/// The result of a [`Job`].
#[derive(Debug)]
#[must_use = "the writer waits for this result"]
pub struct JobResult(Outcome, WatchedTarget);

#[derive(Debug)]
enum Outcome {
    Poll(io::Result<PollResult>),
    Segment(io::Result<SegmentOutcome>),
    Base(io::Result<()>),
    Retention(Result<(), retention::Failure>),
    Check(io::Result<BaseCheck>),
}

/// Waits for a linearizable read point. Yields a chain if that proves it to be another history.
type Barrier = Pin<Box<dyn Future<Output = Option<ChainId>>>>;

/// The backup of one member. All calls must come from the core's thread.
pub struct Writer {
    context: Context,
    /// Jobs have only a weak reference to it.
    member: Arc<Handle>,
    role: Role,
    report: Report,
    stepped_at: Duration,
    /// The last entry to be stored before a shutdown.
    closing_at: Option<u64>,

    // What is known about the archive.
    position: Option<Position>,
    /// Chains of this cluster id that hold another history.
    foreign: Vec<ChainId>,
    barrier: Option<Barrier>,
    /// The time of the last poll. None if the position may be out of date.
    polled_at: Option<Duration>,
    /// Until then, a poll may list only the newest segments.
    search_due: Duration,
    full_poll_due: Duration,
    /// When a writer of encrypted pieces next polls for a member that writes unencrypted ones.
    unencrypted_search_due: Duration,

    /// Runs polls and segments, which both move the position.
    changes: Lane,
    segment_due: Duration,
    failed_reads: u32,
    hash_due: Duration,
    hash_interval: Duration,
    /// The last segment was stored, so a base is worth trying.
    is_writable: bool,

    bases: Lane,
    upload: Option<BaseUpload>,
    /// How often the member had evicted its readers at the last step.
    reader_evictions: usize,
    /// A base that retention could not read back.
    damaged_base: Option<BaseName>,
    /// The size of the entries that this member has stored since the newest base.
    replay_bytes: u64,

    retention: Lane,
    retention_due: Duration,

    checks: Lane,
    checked_at: Duration,
    /// The base that the next check expects.
    checked_base: Option<BaseName>,
}

impl Writer {
    /// Creates the writer of a core that has not been stepped yet. With `recipients`, it encrypts every piece.
    pub fn new(
        core: &mut Core,
        config: &Config,
        target: Arc<dyn BackupTarget>,
        policy: Policy,
        recipients: Option<Recipients>,
        clock: Arc<dyn Clock>,
    ) -> Writer {
        let (feed, member) = (core.entry_feed(clock.clone()), Arc::new(core.handle()));
        let settings = Settings {
            min_lease_ttl: config.min_lease_ttl(),
            persist_lease_checkpoints: config.lease_checkpoint_persist,
        };
        Writer {
            role: Role::new(),
            context: Context {
                target,
                clock,
                feed,
                member: Arc::downgrade(&member),
                metrics: member.metrics().clone(),
                cluster_id: member.status().cluster_id,
                settings,
                policy,
                recipients,
                is_fork: config.force_new_cluster,
                founding: Founding::Unknown,
            },
            member,
            report: Report::default(),
            stepped_at: Duration::ZERO,
            closing_at: None,
            position: None,
            foreign: Vec::new(),
            barrier: None,
            polled_at: None,
            search_due: Duration::ZERO,
            full_poll_due: Duration::ZERO,
            unencrypted_search_due: Duration::ZERO,
            changes: Lane::new(MAX_SEGMENT_BACKOFF),
            segment_due: Duration::ZERO,
            failed_reads: 0,
            hash_due: Duration::ZERO,
            hash_interval: Duration::ZERO,
            is_writable: false,
            bases: Lane::new(MAX_BASE_BACKOFF),
            upload: None,
            reader_evictions: 0,
            damaged_base: None,
            replay_bytes: 0,
            retention: Lane::new(RETENTION_INTERVAL),
            retention_due: Duration::ZERO,
            checks: Lane::new(MAX_SEGMENT_BACKOFF),
            checked_at: Duration::ZERO,
            checked_base: None,
        }
    }

    /// Replaces the default, [`Founding::Unknown`]. It decides which earlier chains are reported and kept as orphans.
    pub fn set_founding(&mut self, founding: Founding) {
        self.context.founding = founding;
    }

    /// Returns the jobs that are due. They may run concurrently. `now` must never decrease.
    pub fn step(&mut self, now: Duration) -> Vec<Job> {
        assert!(now >= self.stepped_at, "the time of the steps never decreases");
        self.stepped_at = now;

        let (status, is_ready) = (self.member.status(), self.member.is_ready());
        let is_leader = is_ready && status.leader == status.member_id;
        if (is_leader || self.closing_at.is_none()) && self.role.observe_leadership(is_leader) {
            // The previous leader may have stored more since the last poll.
            self.polled_at = None;
        }
        self.role.observe_backlog(now, is_ready && self.is_behind());
        self.handle_stalls(now);
        self.release_base_if_evicted();
        self.resolve_barrier();
        let restorable = self.position.and_then(|position| position.restorable).map(|end| end.point);
        self.report.update(&self.context, now, restorable, self.role.writes());

        let mut jobs = Vec::from_iter(self.begin_check(now));
        if !is_ready || self.barrier.is_some() || !self.changes.is_free(now) {
            return jobs;
        }

        match self.position.filter(|_| self.role.writes()) {
            _ if self.is_poll_due(now) => jobs.push(self.begin_poll(now)),
            Some(position) => {
                jobs.extend(self.begin_segment(now, position));
                jobs.extend(self.begin_base(now, position));
                jobs.extend(self.begin_retention(now, position));
            }
            None => {}
        }
        jobs
    }

    /// Handles the result of a job. The writer should be stepped afterwards.
    pub fn finish(&mut self, now: Duration, JobResult(outcome, target): JobResult) {
        if target.is_abandoned() {
            return;
        }
        if matches!(outcome, Outcome::Base(_)) {
            self.upload = None;
        }

        let (lane, action, error) = match outcome {
            Outcome::Poll(Ok(found)) => return self.finish_poll(now, found),
            Outcome::Segment(Ok(outcome)) => return self.finish_segment(now, outcome),
            Outcome::Base(Ok(())) => {
                self.polled_at = None;
                return self.bases.succeeded();
            }
            Outcome::Retention(Ok(())) => return self.retention.succeeded(),
            Outcome::Check(Ok(checked)) => return self.finish_check(checked),
            Outcome::Check(Err(error)) => (&mut self.checks, "read the archive", error),
            Outcome::Poll(Err(error)) => {
                self.role.stand_by();
                (&mut self.changes, "read the archive", error)
            }
            Outcome::Segment(Err(error)) => {
                self.is_writable = false;
                (&mut self.changes, "store changes", error)
            }
            Outcome::Base(Err(error)) => (&mut self.bases, "store a base", error),
            Outcome::Retention(Err(failure)) => {
                if let retention::Failure::ReadBack(base, PieceError::Damaged { .. }) = failure {
                    self.damaged_base = Some(base);
                }
                self.retention_due = now;
                (&mut self.retention, "delete expired pieces", io::Error::other(failure))
            }
        };

        lane.failed(now);
        self.report.failure(&self.context, now, action, &error);
        // A failed request may have had an effect.
        self.polled_at = None;
    }

    /// Prepares a shutdown: the next steps store all entries so far without delay.
    pub fn close(&mut self) {
        self.closing_at = Some(self.context.feed.newest().index);
        self.segment_due = Duration::ZERO;
        self.hash_due = self.hash_due.saturating_sub(MAX_FINAL_HASH_TIME * PAUSE_PER_HASH_TIME);
    }

    /// Whether the entries before [`Writer::close`] are restorable, or another member is responsible for them.
    pub fn is_flushed(&self) -> bool {
        let restorable = self.position.and_then(|position| position.restorable);
        self.closing_at
            .is_some_and(|last| !self.role.writes() || restorable.is_some_and(|end| end.last >= last))
    }

    /// Gives up the running base if committed entries need the pages that it pins.
    fn release_base_if_evicted(&mut self) {
        let evictions = self.member.pools().budget().reader_evictions();
        if evictions != self.reader_evictions {
            self.reader_evictions = evictions;
            self.upload = None;
        }
    }

    /// Reports the jobs that the target blocks, and releases what they hold up.
    fn handle_stalls(&mut self, now: Duration) {
        let lanes = [&mut self.changes, &mut self.bases, &mut self.retention, &mut self.checks];
        let stalls = lanes.map(|lane| lane.stall_to_report(now));
        for stall in stalls.iter().flatten() {
            let error =
                io::Error::other(format!("the target has not responded for {} s", stall.time.as_secs()));
            self.report.failure(&self.context, now, "reach its target", &error);
            // An abandoned job may have had an effect.
            self.polled_at.take_if(|_| stall.is_abandoned);
        }

        let [changes, base, retention, _] = stalls;
        if changes.is_some_and(|stall| stall.is_abandoned) {
            self.is_writable = false;
            self.role.stand_by();
        }
        if base.is_some_and(|stall| stall.time >= MAX_STALL) {
            self.upload = None;
        }
        if retention.is_some_and(|stall| stall.is_abandoned) {
            self.retention_due = now;
        }
    }

    fn begin_check(&mut self, now: Duration) -> Option<Job> {
        let position = self.position?;
        self.checked_base = self.checked_base.filter(|base| base.chain == position.chain).or(position.base);
        let is_due = now >= self.checked_at + self.role.check_interval() && self.checks.is_free(now);
        let base = self.checked_base.filter(|_| is_due)?;
        self.checked_at = now;
        let is_newest = position.base <= Some(base);
        Some(job(&self.context, &mut self.checks, move |context| {
            Outcome::Check(check::run(context, base, is_newest))
        }))
    }

    fn finish_check(&mut self, BaseCheck { lost, newest }: BaseCheck) {
        self.checks.succeeded();
        self.checked_base = newest;
        let Some(lost) = lost else { return };
        report::lost_base(&self.context, lost);

        // Nothing counts as restorable until a poll has shown what is left.
        if let Some(position) = self.position.as_mut().filter(|position| position.base > newest) {
            (position.base, position.restorable) = (None, None);
        }
        (self.polled_at, self.full_poll_due) = (None, Duration::ZERO);
    }

    fn is_behind(&self) -> bool {
        self.position.is_none_or(|position| position.last() < self.context.feed.newest().index)
    }

    /// A writer polls just before its next segment. At that moment, a second writer's segments reach further than its
    /// own, so the poll notices them.
    fn is_poll_due(&self, now: Duration) -> bool {
        let next_poll = |at| self.role.next_poll(at, self.position, self.is_behind());
        self.polled_at.is_none_or(|at| now >= next_poll(at) && self.is_segment_due(now))
    }

    fn is_segment_due(&self, now: Duration) -> bool {
        now >= self.segment_due
            || self.position.is_some_and(|position| self.context.feed.is_filling(position.written.last + 1))
    }

    fn begin_poll(&mut self, now: Duration) -> Job {
        let is_current = self.polled_at.replace(now).is_some();
        let may_follow = is_current && now < self.search_due && !self.role.is_substitute();
        if !may_follow {
            self.search_due = now + SEARCH_INTERVAL;
        }

        let (mut known, foreign, writes) = (self.position, self.foreign.clone(), self.role.writes());
        if let Some(known) = known.as_mut().filter(|_| now >= self.full_poll_due) {
            (known.restorable, self.full_poll_due) = (None, now + FULL_POLL_INTERVAL);
        }
        let own = known.map(|known| known.chain);
        let encrypted = own.filter(|own| own.is_encrypted && writes && now >= self.unencrypted_search_due);
        if encrypted.is_some() {
            self.unencrypted_search_due = now + SEARCH_INTERVAL;
        }

        job(&self.context, &mut self.changes, move |context| {
            if let Some(chain) =
                encrypted.and_then(|own| search::growing_unencrypted_chain(context, own, SEARCH_INTERVAL))
            {
                report::unencrypted_chain(context, chain);
            }
            let followed = known.filter(|_| may_follow).map(|known| search::follow(context, known, writes));
            Outcome::Poll(match followed.and_then(Result::transpose) {
                Some(position) => position.map(PollResult::Chain),
                None => search::run(context, known, &foreign, writes),
            })
        })
    }

    fn finish_poll(&mut self, now: Duration, found: PollResult) {
        // The backoff stays, since a target that lists may still refuse to store.
        self.changes.ended();
        // Counting from the end leaves time for segments even if polls are slow.
        self.polled_at = self.polled_at.and(Some(now));
        if let Ok(members) = members::list(self.member.root().view()) {
            let own_id = self.member.status().member_id;
            self.role.observe_rank(members.iter().filter(|member| member.id < own_id).count(), members.len());
        }

        match found {
            PollResult::Chain(position) => {
                let known = self.position.replace(position).filter(|known| known.chain == position.chain);
                if let Some(known) = known {
                    assert!(position.written >= known.written, "a poll never moves the end of a chain back");
                    assert!(position.next_number >= known.next_number, "segment numbers only grow");
                }

                self.role.observe_backlog(now, self.is_behind());
                match known.is_some_and(|known| known.written.last == position.written.last) {
                    true => self.role.observe_no_progress(now),
                    false => self.role.observe_progress(now, self.context.lag_after(position.last())),
                }

                // Report a gap only in the poll that finds it.
                if let Some(end) = position.restorable.filter(|_| position.lacks_base())
                    && known.is_none_or(|known| !known.lacks_base())
                {
                    report::gap(&self.context, end.point, "the target lacks the next segment");
                }
                if known.is_none_or(|known| known.base != position.base) {
                    (self.replay_bytes, self.retention_due) = (0, now);
                }
            }
            PollResult::Ahead { chain, last } => {
                self.role.stand_by();
                // After a linearizable read, a member that merely lagged has applied `last`.
                let member = self.member.clone();
                self.barrier = Some(Box::pin(async move {
                    (member.read_point().await.is_ok() && member.status().applied < last).then_some(chain)
                }));
                self.changes.failed(now);
                self.polled_at = None;
            }
            PollResult::TwoHistories(chain) => self.avoid(chain),
            PollResult::Nothing { chain, gap_after } => {
                self.role.observe_no_progress(now);
                if self.role.writes() {
                    if let Some(point) = gap_after {
                        report::gap(&self.context, point, "the log no longer reaches back to the last chain");
                    }
                    log::info!(chain:%; "the backup has no chain that this member's log continues; starting one");
                    self.position = Some(Position::of_new_chain(chain, &self.context.feed));
                }
            }
        }
    }

    /// Stays away from a chain that holds another history.
    fn avoid(&mut self, chain: ChainId) {
        if self.position.take_if(|position| position.chain == chain).is_some() {
            log::error!(chain:%; "a copy of this cluster writes to its backup; give the copy another target");
        }
        self.foreign.push(chain);
        self.polled_at = None;
    }

    fn resolve_barrier(&mut self) {
        if let Some(barrier) = &mut self.barrier
            && let Poll::Ready(foreign) = barrier.as_mut().poll(&mut task::Context::from_waker(Waker::noop()))
        {
            self.barrier = None;
            if let Some(chain) = foreign {
                self.avoid(chain);
            }
        }
    }

    fn begin_segment(&mut self, now: Duration, position: Position) -> Option<Job> {
        if self.context.feed.newest().index <= position.written.last || !self.is_segment_due(now) {
            return None;
        }

        self.segment_due = now + SEGMENT_INTERVAL;
        let upload = SegmentUpload::new(&self.context, position, now >= self.hash_due);
        Some(job(&self.context, &mut self.changes, move |context| Outcome::Segment(upload.run(context))))
    }

    fn finish_segment(&mut self, now: Duration, outcome: SegmentOutcome) {
        self.changes.succeeded();
        let failed_reads = std::mem::take(&mut self.failed_reads) + 1;
        let position = self.position.as_mut().expect("segments are written only to a known chain");
        match outcome {
            SegmentOutcome::Stored { name, entry_bytes, hash_time } => {
                assert_eq!(name.chain, position.chain, "the chain stays the same during an upload");
                assert_eq!(name.first, position.written.last + 1, "a writer's segments are contiguous");
                assert_eq!(name.number, position.next_number, "a writer's segments are numbered in order");
                position.add(&name);
                self.is_writable = true;
                self.replay_bytes += entry_bytes;

                if let Some(took) = hash_time {
                    // The interval grows in steps, since a single slow hash may only have waited for a processor.
                    let limit = (self.hash_interval * 4).clamp(2 * SEGMENT_INTERVAL, MAX_HASH_INTERVAL);
                    self.hash_interval = took.saturating_mul(PAUSE_PER_HASH_TIME).min(limit);
                    self.hash_due = now + self.hash_interval;
                }
            }
            SegmentOutcome::Postponed => self.changes.failed(now),
            SegmentOutcome::Lost(_) if failed_reads < MAX_FAILED_READS => {
                self.failed_reads = failed_reads;
                self.changes.failed(now);
            }
            SegmentOutcome::Lost(cause) => {
                report::gap(&self.context, position.written.point, &cause);
                position.skip_gap(&self.context.feed);
                self.segment_due = now;
            }
        }
    }

    fn begin_base(&mut self, now: Duration, position: Position) -> Option<Job> {
        let (context, status) = (&self.context, self.member.status());
        let max_replay_bytes = MIN_REPLAY_BYTES.max(status.db_size_in_use * REPLAY_BYTES_PER_STORE_BYTE);
        let is_outdated = position.base.is_some_and(|base| {
            // A base from a clock that was far ahead must not postpone the next one.
            let age = Duration::from_micros(context.clock.micros().abs_diff(base.point.micros));
            let is_old = age >= context.policy.base_interval || self.replay_bytes > max_replay_bytes;
            (is_old && base.point.index < status.applied) || self.damaged_base == Some(base)
        });

        let is_outdated = is_outdated || position.has_other_recipients(context.recipients_id());
        let is_due = position.lacks_base() || (is_outdated && self.closing_at.is_none());
        // A base must not end before the segments begin, and should not pin a root for a target that fails.
        let may_begin = position.written.last == status.applied
            || (position.written.last < status.applied && self.is_writable);
        if !(is_due && may_begin && self.bases.is_free(now)) {
            return None;
        }

        let (upload, store) = BaseUpload::new(position.chain);
        self.upload = Some(upload);
        Some(job(&self.context, &mut self.bases, move |context| {
            let marked = if position.base.is_none() {
                orphans::write_markers(context, position.chain)
            } else {
                Ok(())
            };
            Outcome::Base(marked.and_then(|()| store(context)))
        }))
    }

    fn begin_retention(&mut self, now: Duration, position: Position) -> Option<Job> {
        if now < self.retention_due || !self.retention.is_free(now) || self.closing_at.is_some() {
            return None;
        }
        self.retention_due = now + RETENTION_INTERVAL;
        Some(job(&self.context, &mut self.retention, move |context| {
            Outcome::Retention(retention::run(context, position.chain))
        }))
    }
}

/// Occupies a lane with a job, whose calls to the target the lane observes.
fn job(context: &Context, lane: &mut Lane, work: impl FnOnce(&Context) -> Outcome + Send + 'static) -> Job {
    let target = WatchedTarget::new(context.target.clone());
    lane.begin(target.clone());
    let context = Context { target: Arc::new(target.clone()), ..context.clone() };
    Box::new(move || JobResult(work(&context), target))
}
