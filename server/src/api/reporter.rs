//! Makes this member's report, for its own diagnoses and for those of its peers. It needs no quorum.

use std::collections::VecDeque;
use std::path::{PathBuf, absolute};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join;
use tokio::sync::Semaphore;
use tokio::time::{MissedTickBehavior, interval, timeout};
use trilith_doctor::{Metrics, settings};
use trilith_member::config::Retention;
use trilith_member::core::Handle;
use trilith_member::service::report::report;
use trilith_process::runtime::Tokio;
use trilith_proto::trilithpb::member_report::{Setting, Volume};
use trilith_proto::trilithpb::{LoggedError, Report};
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
/// The member that asks waits a second longer for the report.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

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
        let shared = flags.filter_map(|flag| setting(config, flag));
        Reporter {
            core,
            site,
            settings: shared.chain(dangerous_settings(config)).collect(),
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
    pub(crate) async fn report(self: Arc<Self>) -> Report {
        let (measured, served) = join(self.measure(), self.check_serving()).await;
        let mut own = report(&self.core).map(Report::from).unwrap_or_else(|status| Report {
            id: self.core.status().member_id,
            failure: status.message.into_owned(),
            ..Report::default()
        });
        own.refusal = served.err().unwrap_or_default();
        match measured {
            Ok(measured) => (own.metrics, own.volumes) = measured,
            Err(failure) => own.failure = failure,
        }

        let errors =
            ERRORS.list().into_iter().map(|(unix_millis, message)| LoggedError { unix_millis, message });
        let earlier_metrics = self.samples()[0].clone();
        Report { errors: errors.collect(), earlier_metrics, settings: self.settings.clone(), ..own }
    }

    /// Tries what a client's linearizable read needs. The error is the reason why that would fail.
    async fn check_serving(&self) -> Result<(), String> {
        let has_leader = self.core.status().leader != 0;
        match (self.core.is_ready(), has_leader) {
            (false, false) => {
                Err("it has started, and waits for a quorum before it takes clients".to_owned())
            }
            (false, true) => Err("it has started, and takes clients once it has caught up".to_owned()),
            (true, false) => Err("it has no leader".to_owned()),
            (true, true) => match timeout(READ_TIMEOUT, self.core.read_point_of_core()).await {
                Ok(read) => read.map_err(|status| format!("a linearizable read fails: {}", status.message)),
                Err(_) => Err(format!("a linearizable read takes more than {} s", READ_TIMEOUT.as_secs())),
            },
        }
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

fn dangerous_settings(config: &Config) -> impl Iterator<Item = Setting> {
    let switches = [
        (settings::FORCE_NEW_CLUSTER, config.member.force_new_cluster),
        (settings::NO_FSYNC, !config.member.fsync),
        (settings::STRICT_RECONFIG_CHECK, config.member.strict_reconfig_check),
    ];
    switches.into_iter().filter_map(|(flag, value)| settings::if_dangerous(flag, value))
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
