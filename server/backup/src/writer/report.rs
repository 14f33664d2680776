//! Reports the age of the newest restorable revision, in the metrics and in one log line a minute.
//!
//! A revision begins to age when the member applies the next entry. So the backup of an idle cluster has age zero.

use std::io;
use std::time::Duration;

use super::context::Context;
use super::orphans::Marker;
use crate::name::{BaseName, ChainId, Point};

const LOG_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Report {
    logged_at: Duration,
    has_been_restorable: bool,
    /// Until then, failures are only counted.
    quiet_until: Duration,
}

impl Report {
    pub(super) fn update(
        &mut self,
        context: &Context,
        now: Duration,
        restorable: Option<Point>,
        writing: bool,
    ) {
        let (age, revision) =
            (age(context, restorable).as_secs(), restorable.map_or(0, |point| point.revision));
        let metrics = context.metrics();
        metrics.age_seconds.set(age as i64);
        metrics.revision.set(revision);
        metrics.writing.set(i64::from(writing));

        let is_first = restorable.is_some() && !std::mem::replace(&mut self.has_been_restorable, true);
        if is_first || now >= self.logged_at + LOG_INTERVAL {
            self.logged_at = now;
            log::info!("restorable-revision" = revision, "age-seconds" = age, writing; "backup status");
        }
    }

    pub(super) fn failure(&mut self, context: &Context, now: Duration, action: &str, error: &io::Error) {
        context.metrics().failures.inc();
        if now >= self.quiet_until {
            self.quiet_until = now + LOG_INTERVAL;
            log::warn!(error:%; "the backup failed to {action}, and keeps trying; check --trilith-backup-url");
        }
    }
}

/// Reports that the entries after a point will never reach the archive.
pub(super) fn gap(context: &Context, after: Point, cause: &str) {
    context.metrics().gaps.inc();
    log::warn!("after-revision" = after.revision, cause;
        "the backup has a gap: some revisions cannot be restored; it continues from a new base");
}

/// Reports a base that has disappeared from the target.
pub(super) fn lost_base(context: &Context, base: BaseName) {
    context.metrics().failures.inc();
    context.metrics().gaps.inc();
    log::warn!(base:%;
        "the backup's target has lost its newest base, so earlier revisions may not be restorable; the backup \
         continues from a new base; check what deletes files in the target, and that it is mounted");
}

/// Reports the chains that the member's own has orphaned. The log repeats them for as long as their markers exist.
pub(super) fn orphans(context: &Context, markers: &[Marker]) {
    let (gauge, count) = (context.metrics.backup_orphans(), markers.len() as i64);
    if count > gauge.get() {
        context.metrics().gaps.inc();
    }
    gauge.set(count);

    for marker in markers {
        let chain = marker.orphan;
        log::error!(chain:%, marker:%;
            "the backup holds earlier data of this cluster that its members do not continue: they may have started \
             empty; stop them, and either bring their volumes back or run 'etcdutl backup restore --chain {chain}'; \
             if the present data is right, delete the marker from the backup's target, which lets that chain expire");
    }
}

/// Reports an unencrypted chain that grows beside the member's encrypted one.
pub(super) fn unencrypted_chain(context: &Context, chain: ChainId) {
    context.metrics().failures.inc();
    log::warn!(chain:%;
        "another member has written unencrypted changes to the backup's target; upgrade all members, give them \
         --trilith-backup-recipient, and then delete that chain");
}

fn age(context: &Context, restorable: Option<Point>) -> Duration {
    let at_start = context.feed.stamp_from(0).unwrap_or_default();
    match restorable {
        None => context.since(at_start.micros),
        // An earlier process has applied the next entry, at an unknown time.
        Some(point) if point.index < at_start.index => context.since(point.micros),
        Some(point) => context.lag_after(point.index),
    }
}
