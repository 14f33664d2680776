//! Sends Kubernetes' load to a server with Trilith's `benchmark kubernetes`, and measures it.

use std::path::Path;
use std::process::Command;

use trilith_system::load::{Measurement, Server};
use trilith_system::member::trilith_binary;
use trilith_system::{Result, run_tool};

const MICROSECONDS_PER_SECOND: f64 = 1e6;

/// The parameters of the load.
#[derive(Debug, Clone, Copy)]
pub struct PodLoad<'a> {
    /// The number of keys.
    pub pods: u64,
    /// A file with their values. Without one, they are generated.
    pub objects: Option<&'a Path>,
    /// The duration of the phases `update` and `list`. It is rounded up.
    pub seconds: f64,
    /// The time between compactions during updates; 0 for none.
    pub compact_seconds: u64,
}

impl PodLoad<'_> {
    /// Runs a phase: `load`, `update` or `list`. Also returns the line that says how many events the watchers have
    /// received, which is empty without watchers.
    pub fn run(&self, server: &Server<'_>, phase: &str) -> Result<(Measurement, String)> {
        self.run_with(server, phase, &[])
    }

    /// Like [`PodLoad::run`], with further flags for `benchmark`.
    pub fn run_with(
        &self,
        server: &Server<'_>,
        phase: &str,
        flags: &[&str],
    ) -> Result<(Measurement, String)> {
        let before = server.usage()?;
        let report = self.report_with(server, phase, flags)?;
        let after = server.usage()?;

        let figure = |label: &str| {
            let word = report.split_once(label).and_then(|(_, rest)| rest.split_whitespace().next());
            let figure = word.and_then(|word| word.parse::<f64>().ok());
            figure.ok_or_else(|| format!("the report lacks a figure:\n{report}"))
        };
        let measured = Measurement {
            rate: figure("Requests/sec:")?,
            p50_us: figure("50% in")? * MICROSECONDS_PER_SECOND,
            // Fewer than 100 requests have no 99th percentile.
            p99_us: figure("99% in").or(figure("Slowest:"))? * MICROSECONDS_PER_SECOND,
            ..Measurement::of_usage(figure(" Ops:")? as u64, before, after)
        };
        let events = report.lines().find(|line| line.starts_with("Events received"));
        Ok((measured, events.unwrap_or_default().to_owned()))
    }

    /// Runs a phase without measuring it, and returns its report.
    pub fn report(&self, server: &Server<'_>, phase: &str) -> Result<String> {
        self.report_with(server, phase, &[])
    }

    fn report_with(&self, server: &Server<'_>, phase: &str, flags: &[&str]) -> Result<String> {
        let mut command = Command::new(trilith_binary().with_file_name("benchmark"));
        command.args(["kubernetes", "--precise", "--clients=100", "--conns=4", "--phases", phase]);
        command.arg(format!("--endpoints={}", server.addresses[0])).arg(format!("--keys={}", self.pods));
        command.arg(format!("--seconds={}", self.seconds.ceil()));
        command.arg(format!("--compact-interval={}s", self.compact_seconds));
        if let Some(objects) = self.objects {
            command.arg("--objects").arg(objects);
        }

        let report = run_tool(command.args(flags))?;
        if report.contains("Error distribution") {
            return Err(format!("requests failed in the phase {phase}:\n{report}").into());
        }
        Ok(report)
    }
}
