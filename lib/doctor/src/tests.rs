//! Stages each finding in the reports of a healthy cluster. `tests/doctor` gathers reports from real members.

use trilith_proto::etcdserverpb::{Member, ResponseHeader, StatusResponse};
use trilith_proto::trilithpb::member_report::{Progress, Volume};
use trilith_proto::trilithpb::{Finding, MemberReport, TaskState, Usage, UsageResponse, Watcher};

use crate::finding::shell_word;
use crate::{Metrics, diagnose, settings};

const NOW: i64 = 1_000_000;
const SYNCS: &str = "etcd_disk_wal_fsync_duration_seconds_bucket{";
const PROBES: &str = "etcd_network_peer_round_trip_time_seconds_bucket{To=\"1\",";

/// Three members of etcd, which the first one leads.
fn healthy() -> Vec<MemberReport> {
    let listed = |id| Member {
        id,
        name: format!("m{id}"),
        client_ur_ls: vec![format!("http://m{id}:2379")],
        ..Member::default()
    };
    let report = |id| MemberReport {
        id,
        unix_seconds: NOW,
        status: Some(StatusResponse {
            header: Some(ResponseHeader { cluster_id: 9, member_id: id, revision: 50, raft_term: 2 }),
            version: "3.7.4".to_owned(),
            leader: 1,
            raft_index: 5000,
            raft_applied_index: 5000,
            db_size_quota: 1000,
            ..StatusResponse::default()
        }),
        members: (1..=3).map(listed).collect(),
        metrics: "process_start_time_seconds 990000\netcd_debugging_mvcc_compact_revision 0\n".to_owned(),
        settings: settings::from_command_line(&["--listen-client-urls=x"]),
        ..MemberReport::default()
    };
    (1..=3).map(report).collect()
}

fn status(report: &mut MemberReport) -> &mut StatusResponse {
    report.status.as_mut().unwrap()
}

fn add(report: &mut MemberReport, lines: &str) {
    report.metrics.insert_str(0, &Metrics(&format!("{lines}\n")).excerpt());
}

fn histogram(start: &str, counts: [u32; 4]) -> String {
    let buckets = ["0.128", "0.512", "1.024", "+Inf"].iter().zip(counts);
    buckets.map(|(bound, count)| format!("{start}le=\"{bound}\"}} {count}\n")).collect()
}

#[track_caller]
fn assert_found(findings: &[Finding], expected: &str, part: &str) {
    let names = findings.iter().map(|finding| format!("{} {}", finding.severity, finding.check));
    assert_eq!(Vec::from_iter(names).join(", "), expected, "{findings:?}");
    assert!(format!("{findings:?}").contains(part), "{findings:?}");
}

/// Changes the third member's report, and expects these findings, with `part` in their text.
#[track_caller]
fn stage(expected: &str, part: &str, change: impl FnOnce(&mut MemberReport)) {
    let mut reports = healthy();
    change(&mut reports[2]);
    let findings = diagnose(&reports).findings;
    assert_found(&findings, expected, part);
    assert!(findings.iter().all(|finding| !finding.fix.is_empty()));
}

#[test]
fn a_name_does_not_prove_a_start() {
    let mut reports = healthy();
    reports[2].status = None;
    reports.iter_mut().for_each(|report| report.members[2].client_ur_ls.clear());
    assert_found(&diagnose(&reports).findings, "warning member-down", "has not started since");
}

#[test]
fn members_that_are_missing_or_behind() {
    stage("", "", |_| {});
    stage("warning member-down", "2 of 3 voters", |m| m.status = None);
    stage("", "", |m| (m.status, m.running) = (None, true));
    stage("critical cut-off", "m3: has no leader", |m| status(m).leader = 0);
    stage("warning link-down", "to m2", |m| add(m, "etcd_network_active_peers{Local=\"3\",Remote=\"2\"} 0"));
    stage("warning lag", "m3: 4000 entries", |m| status(m).raft_applied_index = 1000);
    stage("warning incomplete", "denied", |m| m.failure = "denied".to_owned());
    assert_found(&diagnose(&healthy()[..1]).findings, "critical quorum", "1 of 3 voters");
    assert_found(&diagnose(&[MemberReport::default()]).findings, "critical endpoint", "");
}

#[test]
fn a_learner_without_a_member_list_is_no_healthy_cluster() {
    let mut learner = MemberReport { members: Vec::new(), ..healthy().remove(2) };
    status(&mut learner).is_learner = true;
    let diagnosis = diagnose(&[learner]);
    assert_found(&diagnosis.findings, "warning incomplete", "ask a voter");
    assert_found(&diagnosis.notes[1..], "note migration-blocked", "unknown");
}

#[test]
fn a_compacted_store_is_not_compacted_again() {
    let mut reports = healthy();
    for report in &mut reports {
        add(report, "etcd_debugging_mvcc_compact_revision 50");
        status(report).errors.push("memberID:2 alarm:NOSPACE".to_owned());
    }
    let findings = diagnose(&reports).findings;
    assert_found(&findings, "critical quota", "raised for m2");
    assert_eq!(findings[0].fix[1..], ["etcdctl defrag --cluster", "etcdctl alarm disarm"]);
}

#[test]
fn an_earlier_report_is_not_lag() {
    let mut reports = healthy();
    status(&mut reports[2]).raft_index = 10;
    for (matched, expected) in [(5000, ""), (10, "warning lag")] {
        reports[0].progress = vec![Progress { id: 3, matched }];
        assert_found(&diagnose(&reports).findings, expected, "");
    }
}

#[test]
fn members_that_disagree() {
    stage("critical member-list", "(learner)", |m| m.members[1].is_learner = true);
    stage("critical cluster-id", "m3: cluster 8", |m| status(m).header.as_mut().unwrap().cluster_id = 8);
    stage("warning versions", "m3: Trilith 1.2.3", |m| add(m, "trilith_build_info{release=\"1.2.3\"} 1"));
    stage("warning settings", "--quota-backend-bytes=1000", |m| status(m).db_size_quota = -1);
    for (expected, part, arguments) in [
        ("warning settings", "--max-txn-ops=128", &["-max-txn-ops", "9"][..]),
        ("warning settings", "set ETCD_MAX_TXN_OPS", &["--max-txn-ops=9"]),
        ("warning settings", "m3: 2h0m0s", &["--auto-compaction-retention=2"]),
        ("warning settings", "m3: true", &["--enable-v2", "--name=a"]),
        ("", "", &["--max-txn-ops=9", "--config-file=a"]),
    ] {
        stage(expected, part, |m| m.settings = settings::from_command_line(arguments));
    }
}

#[test]
fn disks_and_links_are_judged_against_the_timeouts() {
    let slow = histogram(SYNCS, [90, 100, 100, 100]);
    stage("warning slow-disk", "10 of 100 syncs", |m| add(m, &slow));
    stage("critical slow-disk", "1000 ms", |m| add(m, &histogram(SYNCS, [90, 90, 90, 100])));
    stage("", "", |m| add(m, &histogram(SYNCS, [995, 995, 995, 1000])));
    stage("", "", |m| {
        add(m, &slow);
        m.earlier_metrics = histogram(SYNCS, [0, 10, 10, 10]);
    });
    stage("warning settings", "", |m| {
        add(m, &slow);
        m.settings = settings::from_command_line(&["--heartbeat-interval=500"]);
    });

    stage("warning slow-link", "--election-timeout=8000", |m| add(m, &histogram(PROBES, [1, 1, 9, 9])));
    stage("", "", |m| add(m, &histogram(PROBES, [6, 6, 9, 9])));
    stage("warning elections", "200 new leaders", |m| add(m, "etcd_server_leader_changes_seen_total 200"));
    stage("", "", |m| add(m, "etcd_server_leader_changes_seen_total 20"));
}

#[test]
fn space_that_runs_out() {
    stage("warning quota", "m3: 90 %", |m| status(m).db_size = 900);
    stage("critical quota", "alarm disarm", |m| status(m).errors.push("memberID:3 alarm:NOSPACE".to_owned()));
    stage("critical disk-space, warning versions", "refuses", |m| add(m, "trilith_disk_full 1"));
    stage("warning disk-space", "df -h /log", |m| {
        m.volumes.push(Volume { path: "/log".to_owned(), nearly_full: true, ..Volume::default() });
    });
    for (expected, last) in [("warning compaction", 0), ("", NOW - 300)] {
        stage(expected, "", |m| {
            status(m).header.as_mut().unwrap().revision = 20_000;
            add(
                m,
                &format!(
                    "etcd_debugging_mvcc_compact_revision 5\netcd_debugging_mvcc_db_compaction_last {last}"
                ),
            );
        });
    }
    stage("warning compaction, warning large-keys", "in the key hot", |m| {
        let key = Usage { name: "hot".into(), is_key: true, history_bytes: 500, ..Usage::default() };
        let total = Some(Usage { history_bytes: 500, ..Usage::default() });
        m.usage = Some(UsageResponse { total, largest: vec![key], ..UsageResponse::default() });
    });
}

#[test]
fn troubles_of_one_member() {
    let expiry = |days: i64| {
        format!("trilith_certificate_expiry_timestamp_seconds{{port=\"peer\"}} {}", NOW + days * 86_400)
    };
    stage("", "", |m| add(m, &expiry(15)));
    stage("warning certificate", "peer port expires in 3.0 days", |m| add(m, &expiry(3)));
    stage("critical certificate", "1.0 days ago", |m| add(m, &expiry(-1)));
    stage("critical certificate, warning member-down", "certs renew", |m| {
        (m.status, m.failure) = (None, "x509: certificate has expired or is not yet valid".to_owned());
    });
    stage("critical corruption", "for m2", |m| status(m).errors.push("memberID:2 alarm:CORRUPT".to_owned()));
    stage("warning damage", "m3", |m| add(m, "trilith_store_damaged 1"));
    stage("warning stall", "m3", |m| add(m, "trilith_clients_diverted 1"));
    stage("critical backup-gap", "a gap", |m| add(m, "trilith_backup_gaps_total 1"));
    stage("warning backup", "400 s", |m| add(m, "trilith_backup_age_seconds 400"));
    stage("warning watchers", "watchers: 2", |m| add(m, "etcd_debugging_mvcc_slow_watcher_total 2"));
    for (expected, revisions_behind) in [("", 5), ("warning watchers", 5000)] {
        stage(expected, "", |m| m.watcher = Some(Watcher { revisions_behind, ..Watcher::default() }));
    }
}

#[test]
fn notes_describe_both_directions_of_a_migration() {
    let mut reports = healthy();
    assert_found(&diagnose(&reports).notes[1..], "note migration-ready", "snapshot save");
    assert_found(&diagnose(&reports[..2]).notes[1..], "note migration-blocked", "m3 does not answer");
    status(&mut reports[0]).version = "3.3.9".to_owned();
    assert_found(&diagnose(&reports).notes[1..], "note migration-blocked", "runs etcd 3.3.9");

    for report in &mut reports {
        report.backup = Some(TaskState::default());
        add(report, "trilith_etcd_db_size_bytes 2000");
    }
    assert_found(&diagnose(&reports).notes, "note way-back", "--quota-backend-bytes=5000");
    reports[1].volumes.push(Volume { content: "log".to_owned(), ..Volume::default() });
    assert_found(&diagnose(&reports).notes, "note way-back", "--wal-dir");
}

#[test]
fn text_from_outside_stays_text() {
    let mut reports = healthy();
    reports.pop();
    for report in &mut reports {
        report.members[2].name = "a\x1b[2J\n\u{202e}".to_owned();
        report.members[2].peer_ur_ls = vec!["$(b) '".to_owned()];
    }
    let diagnosis = diagnose(&reports);
    assert_eq!(diagnosis.members[0].name, r"a\x1b[2J\n\u202e");
    assert_eq!(diagnosis.findings[0].summary, r"Member a\x1b[2J\n\u202e does not answer");
    assert_eq!(
        diagnosis.findings[0].fix[1],
        r"etcdctl member replace 3 --peer-urls=$'\x24\x28b\x29\x20\x27'"
    );
    assert_eq!(shell_word(b""), "$''");
}
