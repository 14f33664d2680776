//! Makes this member's report, for its own diagnoses and for those of its peers. It needs no quorum.

use std::collections::VecDeque;
use std::path::{PathBuf, absolute};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{MissedTickBehavior, interval, timeout};
use trilith_doctor::{Metrics, settings};
use trilith_member::config::Retention;
use trilith_member::core::Handle;
use trilith_member::service::report::report;
use trilith_process::runtime::Tokio;
use trilith_proto::trilithpb::member_report::{Setting, Volume};
use trilith_proto::trilithpb::{LoggedError, MemberReport};
use trilith_rpc::blocking;
use trilith_telemetry::recent::ERRORS;

use super::http::MemberSite;
use crate::config::{self, Config};
use crate::driver::disk_space;

/// Counters are compared with the oldest of these samples, so that a trouble is forgotten after ten minutes.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(120);
const SAMPLES: usize = 5;
/// A report goes out without metrics and volumes after this time, since both may wait for a disk.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Reporter {
    core: Handle,
    site: MemberSite,
    settings: Vec<Setting>,
    directories: Vec<(&'static str, PathBuf)>,
    /// Excerpts of the metrics, oldest first. An empty one stands for the start.
    samples: Mutex<VecDeque<String>>,
    /// A disk that hangs blocks only one thread.
    measuring: Arc<Semaphore>,
}

impl Reporter {
    pub(crate) fn new(config: &Config, core: Handle, site: MemberSite) -> Reporter {
        let log = config.member.wal_dir.clone().map(|dir| ("log", dir));
        let flags = settings::SHARED.iter().map(|(flag, _)| *flag).chain([settings::BACKUP_URL]);
        Reporter {
            core,
            site,
            settings: flags.filter_map(|flag| setting(config, flag)).collect(),
            directories: [("data", config.member.data_dir.clone())].into_iter().chain(log).collect(),
            samples: Mutex::new(vec![String::new(); SAMPLES].into()),
            measuring: Arc::new(Semaphore::new(1)),
        }
    }

    /// Samples the metrics until the task is dropped.
    pub(crate) async fn take_samples(self: Arc<Self>) {
        let mut ticks = interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks.reset();
        loop {
            ticks.tick().await;
            if let Ok((metrics, _)) = self.measure().await {
                let mut samples = self.samples();
                samples.pop_front();
                samples.push_back(metrics);
            }
        }
    }

    /// The whole report, with the parts that only root may see.
    pub(crate) async fn report(self: Arc<Self>) -> MemberReport {
        let measured = self.measure().await;
        let mut own = report(&self.core).unwrap_or_else(|status| MemberReport {
            id: self.core.status().member_id,
            failure: status.message.into_owned(),
            ..MemberReport::default()
        });
        match measured {
            Ok(measured) => (own.metrics, own.volumes) = measured,
            Err(failure) => own.failure = failure,
        }

        let errors =
            ERRORS.list().into_iter().map(|(unix_millis, message)| LoggedError { unix_millis, message });
        let earlier_metrics = self.samples()[0].clone();
        MemberReport { errors: errors.collect(), earlier_metrics, settings: self.settings.clone(), ..own }
    }

    async fn measure(&self) -> Result<(String, Vec<Volume>), String> {
        let (site, directories) = (self.site.clone(), self.directories.clone());
        let measured = async {
            let permit = Arc::clone(&self.measuring).acquire_owned().await;
            let work = move || {
                let _permit = permit;
                Ok((
                    Metrics(&site.render_metrics()?).excerpt(),
                    directories.iter().filter_map(volume).collect(),
                ))
            };
            blocking::run(&Tokio, work).await.map_err(|status| status.message.into_owned())
        };
        let late = "it cannot read its metrics in time: its disk hangs, or its host is overloaded";
        timeout(MEASURE_TIMEOUT, measured).await.map_err(|_| late.to_owned())?
    }

    fn samples(&self) -> MutexGuard<'_, VecDeque<String>> {
        self.samples.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn volume((content, dir): &(&str, PathBuf)) -> Option<Volume> {
    let (free_bytes, total) = disk_space::space(dir).ok()?;
    Some(Volume {
        content: (*content).to_owned(),
        path: absolute(dir).ok()?.display().to_string(),
        free_bytes,
        nearly_full: disk_space::is_nearly_full(free_bytes, total, false),
    })
}

/// A value as its flag takes it. The log line of the start spells some of them differently.
fn setting(config: &Config, flag: &str) -> Option<Setting> {
    let value = match (flag, config.member.retention) {
        ("heartbeat-interval", _) => config.member.heartbeat.as_millis().to_string(),
        ("election-timeout", _) => config.member.election.as_millis().to_string(),
        ("auto-compaction-retention", Retention::All) => "0".to_owned(),
        ("auto-compaction-retention", Retention::Revisions(count)) => count.to_string(),
        (settings::BACKUP_URL, _) => {
            let url = config.backup.as_ref().map(|backup| backup.location.to_string());
            url.unwrap_or_default().trim_end_matches('/').to_owned()
        }
        _ => match &config.effective.iter().find(|(name, _)| *name == flag)?.1 {
            config::Setting::Bool(value) => value.to_string(),
            config::Setting::Number(value) => value.to_string(),
            config::Setting::Text(value) => value.clone(),
            config::Setting::List(values) => values.join(","),
        },
    };
    Some(Setting { flag: flag.to_owned(), value })
}
