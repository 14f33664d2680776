//! Decides which addresses to ask. There are at most five rounds, and each asks its addresses at once.
//!
//! Credentials go to an advertised client URL only if no endpoint had that member's report, and never in plain text
//! unless an endpoint gets them that way.

use futures_util::future::{join_all, try_join_all};
use trilith_doctor::Metrics;
use trilith_proto::etcdserverpb::Member;
use trilith_proto::trilithpb::Report;

use super::endpoint::{AskError, Silence, ask};
use super::{key_hash, write_probe};
use crate::client::Config;
use crate::exit::Failure;
use crate::login::Login;

/// What one address has said.
struct Attempt {
    /// Has only that address.
    config: Config,
    /// The member that advertises it; None for one of `--endpoints`.
    member: Option<u64>,
    outcome: Result<Vec<Report>, Silence>,
}

/// # Errors
/// Code 2: an endpoint refused the login.
pub(super) async fn reports(config: &Config) -> Result<Vec<Report>, Failure> {
    let given = config.endpoints.iter().map(|endpoint| attempt(config.only(endpoint), None));
    let mut attempts = try_join_all(given).await?;

    let mut members: Vec<_> = received(&attempts).flat_map(|report| report.members.clone()).collect();
    members.sort_by_key(|member| member.id);
    members.dedup_by_key(|member| member.id);

    let missing = members.iter().filter(|member| !has_status(&attempts, member.id));
    let urls = missing.flat_map(|member| member.client_ur_ls.iter().map(|url| (url, member.id)));
    let urls = urls.filter(|(url, _)| !attempts.iter().any(|done| done.outcome.is_err() && done.is_at(url)));
    let further = try_join_all(urls.map(|(url, id)| attempt(advertised(config, url), Some(id)))).await?;
    attempts.extend(further);

    // While a silent member was awaited, the others may have lost their leader. Trilith has asked its peers itself.
    if attempts.iter().any(|attempt| attempt.outcome.is_err()) {
        join_all(attempts.iter_mut().map(async |attempt| {
            if matches!(attempt.outcome.as_deref(), Ok([report]) if report.failure.is_empty())
                && let Ok(reports) = Box::pin(ask(&attempt.config)).await
            {
                attempt.outcome = Ok(reports);
            }
        }))
        .await;
    }

    probe_voters(&mut attempts).await;

    let failures = attempts.iter().flat_map(|attempt| failure_reports(attempt, &attempts, &members));
    Ok(received(&attempts).cloned().chain(failures).collect())
}

/// Tries the log at each voter that has answered at its own address. If one runs etcd, each also gives a hash.
async fn probe_voters(attempts: &mut [Attempt]) {
    let headers = received(attempts).filter_map(|report| report.status.as_ref()?.header);
    let known_revision = headers.map(|header| header.revision).max().unwrap_or(0);

    let mut voters: Vec<(&mut Report, &Config)> = Vec::new();
    for Attempt { config, outcome, .. } in attempts {
        let Ok([report, ..]) = outcome.as_deref_mut() else { continue };
        // The others would fail, and their reports already say why.
        let can_read = report.status.as_ref().is_some_and(|status| status.leader != 0 && !status.is_learner);
        if can_read && report.failure.is_empty() && voters.iter().all(|(other, _)| other.id != report.id) {
            voters.push((report, config));
        }
    }

    let probes = voters.iter_mut().map(|(report, config)| write_probe::add(report, config));
    join_all(probes.map(Box::pin)).await;

    if voters.iter().any(|(report, _)| !trilith_doctor::is_of_trilith(report)) {
        let hashes = voters.into_iter().map(|(report, config)| key_hash::add(report, config, known_revision));
        join_all(hashes.map(Box::pin)).await;
    }
}

async fn attempt(config: Config, member: Option<u64>) -> Result<Attempt, Failure> {
    let outcome = match Box::pin(ask(&config)).await {
        // Many members advertise localhost.
        Ok(reports) if member.is_some_and(|id| reports.iter().all(|report| report.id != id)) => {
            Err(Silence::down("a member advertises this URL, but another one answers there".to_owned()))
        }
        Ok(reports) => Ok(reports),
        Err(AskError::Login(failure)) if member.is_none() => return Err(failure),
        Err(AskError::Login(failure)) => Err(Silence::refused(failure.text)),
        Err(AskError::Silent(silence)) => Err(silence),
    };
    Ok(Attempt { config, member, outcome })
}

impl Attempt {
    fn is_at(&self, url: &str) -> bool {
        let parsed = |name: &str| self.config.tls.endpoint(name).ok().map(|endpoint| endpoint.url);
        parsed(url) == parsed(&self.config.endpoints[0])
    }
}

fn received(attempts: &[Attempt]) -> impl Iterator<Item = &Report> {
    attempts.iter().flat_map(|attempt| attempt.outcome.iter().flatten())
}

fn has_status(attempts: &[Attempt], id: u64) -> bool {
    received(attempts).any(|report| report.id == id && report.status.is_some())
}

fn advertised(config: &Config, url: &str) -> Config {
    let is_plain = |name: &str| config.tls.endpoint(name).is_ok_and(|endpoint| endpoint.url.scheme == "http");
    match is_plain(url) && !config.endpoints.iter().any(|endpoint| is_plain(endpoint)) {
        true => Config { login: Login::Anonymous, ..config.only(url) },
        false => config.only(url),
    }
}

/// Blames a failed attempt on its member. If that member runs, or is unknown, the fault is the address's.
fn failure_reports(failed: &Attempt, attempts: &[Attempt], members: &[Member]) -> Vec<Report> {
    let Err(Silence { absence, error }) = &failed.outcome else { return Vec::new() };
    let failure = format!("{}: {error}", failed.config.endpoints[0]);
    let of_address = Report { failure, absence: (*absence).into(), ..Report::default() };
    let advertiser = members.iter().find(|member| member.client_ur_ls.iter().any(|url| failed.is_at(url)));
    let Some(id) = failed.member.or(advertiser.map(|member| member.id)) else { return vec![of_address] };

    // The member's own reason, which a peer has passed on, already explains its closed port.
    if received(attempts).any(|report| report.id == id && !report.refusal.is_empty()) {
        return Vec::new();
    }

    // A member that has tried the peer port knows better than a gauge.
    let mut tried = received(attempts).filter(|report| report.id == id).peekable();
    let running = match tried.peek() {
        Some(_) => tried.any(|report| report.running || report.status.is_some()),
        None => {
            let gauges = received(attempts).filter_map(|report| Metrics(&report.metrics).is_connected_to(id));
            gauges.min() == Some(true)
        }
    };
    let of_member = Report { id, running, ..of_address.clone() };
    if running { vec![of_member, of_address] } else { vec![of_member] }
}
