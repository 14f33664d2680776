//! Arranges reports by member, and derives what several checks need: the member list, the leader, lag and releases.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use trilith_proto::etcdserverpb::{self as pb, StatusResponse};
use trilith_proto::status::STORE_DAMAGED;
use trilith_proto::trilithpb::report::Absence;
use trilith_proto::trilithpb::{LeaderChange, LoggedError, MemberSummary, Report};

use crate::metrics::Metrics;
use crate::text::printable;

const ELECTIONS_MAX: usize = 10;
const BUILD: &str = "trilith_build_info";

/// A member that has given its status.
pub(crate) struct Member<'a> {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) report: &'a Report,
    pub(crate) status: &'a StatusResponse,
    pub(crate) metrics: Metrics<'a>,
    pub(crate) earlier: Metrics<'a>,
}

/// A listed member without a status.
pub(crate) struct Silent<'a> {
    pub(crate) listed: &'a pb::Member,
    pub(crate) name: String,
    /// The strongest evidence of all attempts to reach it, and the errors of the attempts that have found it.
    pub(crate) absence: Absence,
    pub(crate) failure: String,
    /// Whether it seems to take part in the cluster.
    pub(crate) is_running: bool,
}

/// The last entry of a log. The order is raft's: the greater log is more up to date.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LogEnd {
    pub(crate) term: u64,
    pub(crate) index: u64,
}

pub(crate) struct Cluster<'a> {
    pub(crate) reports: &'a [Report],
    /// The list of the member that is most up to date.
    pub(crate) list: &'a [pb::Member],
    pub(crate) members: Vec<Member<'a>>,
    pub(crate) silent: Vec<Silent<'a>>,
}

/// Whether a report comes from a member that runs Trilith. Its status has etcd's version.
pub fn is_of_trilith(report: &Report) -> bool {
    report.backup.is_some() || Metrics(&report.metrics).value("trilith_disk_full").is_some()
}

fn name_in(list: &[pb::Member], id: u64) -> String {
    let named = list.iter().find(|member| member.id == id && !member.name.is_empty());
    named.map_or_else(|| format!("{id:x}"), |member| member.name.clone())
}

impl<'a> Silent<'a> {
    fn of(listed: &'a pb::Member, name: String, reports: &[Report]) -> Silent<'a> {
        let attempts: Vec<&Report> = reports.iter().filter(|report| report.id == listed.id).collect();
        let Some(absence) = attempts.iter().map(|report| report.absence()).max() else {
            // Among members of etcd, one that is joining can be seen only through its peers.
            let is_connected =
                |report: &Report| Metrics(&report.metrics).is_connected_to(listed.id) == Some(true);
            let is_running = reports.iter().any(is_connected);
            let failure = match is_running {
                true => "it has no client URL yet".to_owned(),
                false => "it has no client URL, and no member has a connection to it".to_owned(),
            };
            return Silent { listed, name, absence: Absence::Down, failure, is_running };
        };

        let strongest = attempts.iter().filter(|report| report.absence() == absence);
        let failures: BTreeSet<&str> = strongest.map(|report| report.failure.as_str()).collect();
        let failure = Vec::from_iter(failures).join("; ");

        let is_running = attempts.iter().any(|report| report.running);
        Silent { listed, name, absence, failure, is_running }
    }
}

impl<'a> Cluster<'a> {
    pub(crate) fn of(reports: &'a [Report]) -> Cluster<'a> {
        let applied = |report: &&Report| report.status.as_ref().map(|status| status.raft_applied_index);
        let newest = reports.iter().filter(|report| !report.members.is_empty()).max_by_key(applied);
        let list = newest.map_or(&[][..], |report| &report.members);

        let answering = reports.iter().filter_map(|report| {
            Some(Member {
                id: report.id,
                name: name_in(list, report.id),
                report,
                status: report.status.as_ref()?,
                metrics: Metrics(&report.metrics),
                earlier: Metrics(&report.earlier_metrics),
            })
        });
        let mut members: Vec<_> = answering.collect();
        members.sort_by_key(|member| {
            let is_partial = !member.report.failure.is_empty();
            // `etcdctl doctor` adds the outcome of its own requests to the first report from the member's address.
            let is_passed_on = member.report.endpoint.is_empty();
            (member.name.clone(), member.id, is_partial, is_passed_on, member.report.key_hash.is_none())
        });
        members.dedup_by_key(|member| member.id);

        let silent = list.iter().filter(|listed| members.iter().all(|member| member.id != listed.id));
        let silent = silent.map(|listed| Silent::of(listed, name_in(list, listed.id), reports));
        Cluster { reports, list, silent: silent.collect(), members }
    }

    pub(crate) fn name_of(&self, id: u64) -> String {
        name_in(self.list, id)
    }

    /// The listed members that take no part in the cluster.
    pub(crate) fn missing(&self) -> impl Iterator<Item = &Silent<'a>> {
        self.silent.iter().filter(|silent| !silent.is_running)
    }

    /// Whether the voters show that they have no connection to this member. That `etcdctl doctor` or one voter cannot
    /// reach it says nothing about the others.
    pub(crate) fn is_missed_by_peers(&self, id: u64) -> bool {
        let is_witness = |member: &&Member<'a>| !member.status.is_learner && !member.metrics.0.is_empty();
        let witnesses: Vec<&Member<'a>> = self.members.iter().filter(is_witness).collect();

        // A member has no gauge for a peer that it has never been connected to.
        !witnesses.is_empty()
            && witnesses.iter().all(|member| member.metrics.is_connected_to(id) != Some(true))
    }

    /// The address at which `etcdctl doctor` has reached a member. None if a peer has passed its report on.
    pub(crate) fn endpoint_of(&self, id: u64) -> Option<&'a str> {
        let mut own = self.reports.iter().filter(|report| report.id == id);
        Some(&own.find(|report| !report.endpoint.is_empty())?.endpoint)
    }

    /// Whether a request for this diagnosis has passed consensus.
    pub(crate) fn has_proven_quorum(&self) -> bool {
        // The first report is that of the member that was asked. Release 0.2 tries no read, and drops the refusals
        // from the reports that it passes on.
        let first = self.members.iter().find(|member| std::ptr::eq(member.report, &self.reports[0]));
        let has_tried = |member: &Member<'_>| member.report.backup.is_some() && member.log_end().is_some();
        let has_read = |member: &Member<'_>| has_tried(member) && member.refusal().is_none();
        self.reports.iter().any(|report| report.proves_quorum)
            || (first.is_some_and(has_tried) && self.members.iter().any(has_read))
    }

    /// Whether the reports come from more than one cluster.
    pub(crate) fn has_several_ids(&self) -> bool {
        let ids: BTreeSet<u64> = self.members.iter().filter_map(Member::cluster_id).collect();
        ids.len() > 1
    }

    /// A line for each connection that a member lacks to another one that has answered.
    pub(crate) fn broken_links(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for member in &self.members {
            let is_lost = |peer: &&Member<'a>| member.metrics.is_connected_to(peer.id) == Some(false);
            for peer in self.members.iter().filter(is_lost) {
                let failure = member.report.link_failures.iter().find(|failure| failure.id == peer.id);
                let cause = failure.map(|failure| format!(": {}", failure.error)).unwrap_or_default();
                lines.push(format!("{}: has no connection to {}{cause}", member.name, peer.name));
            }
        }
        lines
    }

    /// A line for each member of which `describe` says something.
    pub(crate) fn evidence(&self, describe: impl Fn(&Member<'a>) -> Option<String>) -> Vec<String> {
        self.members
            .iter()
            .filter_map(|member| Some(format!("{}: {}", member.name, describe(member)?)))
            .collect()
    }

    /// A line for each member that has raised this alarm, even if it is down.
    pub(crate) fn alarms(&self, kind: &str) -> BTreeSet<String> {
        let errors = self.members.iter().flat_map(|member| &member.status.errors);
        let alarms = errors.filter(|error| error.contains(&format!("alarm:{kind}"))).map(|alarm| {
            let id = alarm.strip_prefix("memberID:").and_then(|rest| rest.split(' ').next()?.parse().ok());
            let name = id.map_or("the cluster".to_owned(), |id| self.name_of(id));
            format!("the alarm {kind} is raised for {name}")
        });
        alarms.collect()
    }

    /// The leader of the highest term that has one. A stalled follower may still name a leader that has stepped down.
    pub(crate) fn leader(&self) -> Option<u64> {
        let is_outdated = |status: &StatusResponse| {
            let named = self.member(status.leader).map(|leader| leader.status);
            named.is_some_and(|own| own.leader == 0 && own.raft_term >= status.raft_term)
        };
        let led =
            self.members.iter().filter(|member| member.status.leader != 0 && !is_outdated(member.status));
        Some(
            led.max_by_key(|member| (member.status.raft_term, member.status.leader == member.id))?
                .status
                .leader,
        )
    }

    pub(crate) fn member(&self, id: u64) -> Option<&Member<'a>> {
        self.members.iter().find(|member| member.id == id)
    }

    /// The committed entries that a member has not received or not applied.
    pub(crate) fn entries_behind(&self, id: u64) -> Option<u64> {
        let own = self.member(id).map(|member| member.status).filter(|status| status.raft_index > 0);
        let unapplied = own.map_or(0, |status| status.raft_index.saturating_sub(status.raft_applied_index));

        // Reports are made at different moments, so two figures from the leader are better than one from each.
        let from_leader = self.leader().and_then(|leader| self.member(leader)).and_then(|leader| {
            let progress = leader.report.progress.iter().find(|peer| peer.id == id && peer.matched > 0)?;
            Some((leader.status.raft_index, progress.matched))
        });
        let newest = self.members.iter().map(|member| member.status.raft_index).max();
        let (committed, received) = from_leader.or(newest.zip(own.map(|status| status.raft_index)))?;
        Some(committed.saturating_sub(received).saturating_add(unapplied))
    }

    pub(crate) fn summaries(&self) -> Vec<MemberSummary> {
        let basics = |id, is_learner| MemberSummary {
            id,
            name: printable(&self.name_of(id)),
            role: match is_learner {
                true => "learner".to_owned(),
                false => if self.leader() == Some(id) { "leader" } else { "follower" }.to_owned(),
            },
            entries_behind: self.entries_behind(id),
            ..MemberSummary::default()
        };
        let answering =
            self.members.iter().map(|member| member.summary(basics(member.id, member.status.is_learner)));
        let silent = self.silent.iter().map(|silent| basics(silent.listed.id, silent.listed.is_learner));
        let mut summaries: Vec<_> = answering.chain(silent).collect();
        summaries.sort_by(|a, b| a.name.cmp(&b.name));
        summaries
    }

    /// Each term once, at the time when the first member learnt of its leader.
    pub(crate) fn elections(&self) -> Vec<LeaderChange> {
        let mut all: Vec<_> =
            self.members.iter().flat_map(|member| &member.report.elections).copied().collect();
        all.sort_by_key(|election| (Reverse(election.term), election.unix_millis));
        all.dedup_by_key(|election| election.term);
        all.truncate(ELECTIONS_MAX);
        all
    }
}

impl<'a> Member<'a> {
    pub(crate) fn is_trilith(&self) -> bool {
        is_of_trilith(self.report)
    }

    pub(crate) fn cluster_id(&self) -> Option<u64> {
        Some(self.status.header?.cluster_id).filter(|id| *id != 0)
    }

    /// Why it serves no linearizable read. None if it does, or if that is unknown.
    pub(crate) fn refusal(&self) -> Option<&'a str> {
        match self.report.refusal.as_str() {
            "" => (self.status.leader == 0).then_some("it has no leader"),
            refusal => Some(refusal),
        }
    }

    /// None if its writes succeed, or if that is unknown.
    pub(crate) fn write_failure(&self) -> Option<&'a str> {
        Some(self.report.write_failure.as_str()).filter(|failure| !failure.is_empty())
    }

    pub(crate) fn is_stalled(&self) -> bool {
        !self.report.stall.is_empty() || self.diverts_clients()
    }

    /// Severe damage also breaks the metrics, so the status counts too.
    pub(crate) fn is_damaged(&self) -> bool {
        self.metrics.count("trilith_store_damaged") > 0
            || self.status.errors.iter().any(|error| error == STORE_DAMAGED)
    }

    pub(crate) fn diverts_clients(&self) -> bool {
        self.metrics.count("trilith_clients_diverted") > 0
    }

    /// etcd and release 0.2 do not report it.
    pub(crate) fn log_end(&self) -> Option<LogEnd> {
        let term = self.metrics.value("trilith_log_last_term")? as u64;
        let index = self.metrics.value("trilith_log_last_index")? as u64;
        Some(LogEnd { term, index })
    }

    /// The server and its release.
    pub(crate) fn release(&self) -> String {
        match self.metrics.all(BUILD).next() {
            Some(build) => format!("Trilith {}", build.label("release")),
            None if self.is_trilith() => "Trilith (release unknown)".to_owned(),
            None => format!("etcd {}", self.status.version),
        }
    }

    pub(crate) fn setting(&self, flag: &str) -> Option<&'a str> {
        Some(&self.report.settings.iter().find(|setting| setting.flag == flag)?.value)
    }

    /// None if there is none, or if it is unknown.
    pub(crate) fn quota(&self) -> Option<u64> {
        u64::try_from(self.status.db_size_quota).ok().filter(|quota| *quota > 0)
    }

    pub(crate) fn revision(&self) -> u64 {
        self.status.header.map_or(0, |header| header.revision.unsigned_abs())
    }

    /// The age of a metric that is a time.
    pub(crate) fn seconds_since(&self, name: &'a str) -> Option<u64> {
        Some((self.report.unix_seconds as f64 - self.metrics.value(name)?) as u64)
    }

    pub(crate) fn uptime_seconds(&self) -> Option<u64> {
        self.seconds_since("process_start_time_seconds")
    }

    /// How much a counter has grown in the [period](Member::period).
    pub(crate) fn increase(&self, name: &'a str) -> u64 {
        self.metrics.count(name).saturating_sub(self.earlier.count(name))
    }

    pub(crate) fn period(&self) -> &'static str {
        if self.earlier.0.is_empty() { "since its start" } else { "in the last ten minutes" }
    }

    fn summary(&self, basics: MemberSummary) -> MemberSummary {
        let build = self.metrics.all(BUILD).next();
        let formats = build.map(|build| {
            ["store", "log", "backup"]
                .map(|name| format!("{name} {}", build.label(&format!("{name}_format"))))
        });
        let shown = |error: &LoggedError| LoggedError { message: printable(&error.message), ..*error };
        MemberSummary {
            answers: true,
            release: printable(&self.release()),
            commit: printable(build.map_or("", |build| build.label("commit"))),
            formats: formats.map(|formats| printable(&formats.join(", "))).unwrap_or_default(),
            db_bytes: Some(self.status.db_size.unsigned_abs()),
            uptime_seconds: self.uptime_seconds(),
            errors: self.report.errors.iter().map(shown).collect(),
            ..basics
        }
    }
}
