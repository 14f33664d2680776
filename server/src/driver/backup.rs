//! Runs the backup's writer on the core's thread, and its jobs on the blocking pool.
//!
//! A shutdown drops the writer without waiting for its jobs, which the target may block indefinitely.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use trilith_backup::writer::{Clock, Founding, STEP_INTERVAL, Writer};
use trilith_member::core::{Core, WallClock};
use trilith_wal::label::{Label, Origin};

use crate::config::Config;

/// How long a shutdown waits for the target.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct SystemClock;

impl WallClock for SystemClock {
    fn micros(&self) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64)
    }
}

impl Clock for SystemClock {
    fn pause(&self, time: Duration) {
        std::thread::sleep(time);
    }
}

/// A running backup.
#[derive(Debug)]
pub(crate) struct Backup {
    close: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Backup {
    /// Starts the backup if one is configured. An unreachable target is no error.
    pub(crate) fn start(config: &Config, core: &mut Core) -> Result<Option<Backup>, String> {
        let Some(options) = &config.backup else { return Ok(None) };
        let target =
            options.location.open().map_err(|error| format!("cannot use --trilith-backup-url: {error}"))?;
        let (policy, recipients) = (options.policy, options.recipients.clone());
        let mut writer = Writer::new(core, &config.member, target, policy, recipients, Arc::new(SystemClock));
        writer.set_founding(founding(config));
        let (close, closed) = oneshot::channel();
        Ok(Some(Backup { close, task: tokio::task::spawn_local(drive(writer, closed)) }))
    }

    /// Stores the remaining changes. The core must still be running.
    pub(crate) async fn stop(mut self) {
        drop(self.close);
        if timeout(FLUSH_TIMEOUT, &mut self.task).await.is_err() {
            self.task.abort();
            log::warn!(
                "stopping before the backup has the last changes; another member or the next start adds them"
            );
        }
    }
}

fn founding(config: &Config) -> Founding {
    let member = &config.member;
    let log_dir = member.wal_dir.clone().unwrap_or_else(|| member.data_dir.join("member/wal"));
    // Without a readable label, the backup errs on the side of keeping earlier chains.
    let labels = Label::list(&*member.disk, &log_dir).unwrap_or_default();
    if labels.iter().any(|label| label.origin != Origin::New) {
        Founding::WithData
    } else if config.join.as_ref().is_some_and(|join| join.may_bootstrap) {
        Founding::Automatic
    } else {
        Founding::Unknown
    }
}

async fn drive(mut writer: Writer, mut closed: oneshot::Receiver<()>) {
    let (start, mut jobs) = (Instant::now(), JoinSet::new());
    loop {
        for job in writer.step(start.elapsed()) {
            jobs.spawn_blocking(job);
        }
        if writer.is_flushed() {
            return;
        }
        tokio::select! {
            _ = &mut closed, if !closed.is_terminated() => writer.close(),
            Some(result) = jobs.join_next() => match result {
                Ok(result) => writer.finish(start.elapsed(), result),
                Err(error) => log::error!(error:%; "a job of the backup panicked; restart this member"),
            },
            () = sleep(STEP_INTERVAL) => {}
        }
    }
}
