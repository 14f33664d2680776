//! Stages each finding in the reports of a healthy cluster. `tests/doctor` gathers reports from real members.

use trilith_proto::etcdserverpb::{Member, ResponseHeader, StatusResponse};
use trilith_proto::status::STORE_DAMAGED;
use trilith_proto::trilithpb::member_report::{Progress, Volume};
use trilith_proto::trilithpb::report::{Absence, KeyHash, LinkFailure};
use trilith_proto::trilithpb::{Diagnosis, Finding, Report, TaskState, Usage, UsageResponse, Watcher};

use crate::{Etcdctl, Metrics, judge, settings};

const NOW: i64 = 1_000_000;
const SYNCS: &str = "etcd_disk_wal_fsync_duration_seconds_bucket{";
const PROBES: &str = "etcd_network_peer_round_trip_time_seconds_bucket{To=\"1\",";

/// Three members of etcd, which the first one leads.
fn healthy() -> Vec<Report> {
    let listed = |id| Member {
        id,
        name: format!("m{id}"),
        client_ur_ls: vec![format!("http://m{id}:2379")],
        ..Member::default()
    };
    let report = |id| Report {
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
        key_hash: Some(KeyHash {
            known_revision: 50,
            read_revision: 50,
            revision: 50,
            hash: 7,
            ..KeyHash::default()
        }),
        proves_quorum: true,
        ..Report::default()
    };
    (1..=3).map(report).collect()
}

/// The same members with Trilith, whose logs end with entry 5000 of term 2.
fn healthy_trilith() -> Vec<Report> {
    let mut reports = healthy();
    for report in &mut reports {
        report.key_hash = None;
        report.proves_quorum = false;
        add(report, "trilith_disk_full 0");
        set_log_end(report, 2, 5000);
    }
    reports
}

fn set_log_end(report: &mut Report, term: u64, index: u64) {
    add(report, &format!("trilith_log_last_term {term}\ntrilith_log_last_index {index}"));
}

fn set_connected(report: &mut Report, peer: u64, is_connected: bool) {
    add(report, &format!("etcd_network_active_peers{{Remote=\"{peer}\"}} {}", u8::from(is_connected)));
}

fn diagnose(reports: &[Report]) -> Diagnosis {
    judge(reports, &Etcdctl::default())
}

/// The lines of all fixes that a shell would run.
fn commands(diagnosis: &Diagnosis) -> Vec<&str> {
    let lines = diagnosis.findings.iter().chain(&diagnosis.notes).flat_map(|finding| &finding.fix);
    lines.map(String::as_str).filter(|line| !line.starts_with("# ")).collect()
}

fn status(report: &mut Report) -> &mut StatusResponse {
    report.status.as_mut().unwrap()
}

fn add(report: &mut Report, lines: &str) {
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

/// Changes the third member's report, and expects these findings, with `part` in their text and without a command.
#[track_caller]
fn stage(expected: &str, part: &str, change: impl FnOnce(&mut Report)) {
    let mut reports = healthy();
    change(&mut reports[2]);
    let diagnosis = diagnose(&reports);
    assert_found(&diagnosis.findings, expected, part);
    assert!(diagnosis.findings.iter().all(|finding| !finding.fix.is_empty()));
    assert_eq!(commands(&diagnosis), [""; 0]);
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
    stage("critical cut-off", "m3: it has no leader", |m| status(m).leader = 0);
    stage("warning link-down", "to m2", |m| add(m, "etcd_network_active_peers{Local=\"3\",Remote=\"2\"} 0"));
    stage("warning link-down", "to m2: bad certificate", |m| {
        add(m, "etcd_network_active_peers{Local=\"3\",Remote=\"2\"} 0");
        m.link_failures.push(LinkFailure { id: 2, error: "bad certificate".to_owned() });
    });
    stage("warning not-serving", "m3: it is slow", |m| m.refusal = "it is slow".to_owned());
    stage("warning lag", "m3: 4000 entries", |m| status(m).raft_applied_index = 1000);
    stage("warning incomplete", "denied", |m| m.failure = "denied".to_owned());

    let mut alone = healthy().remove(0);
    let down = "warning member-down, warning member-down, warning incomplete";
    assert_found(&diagnose(std::slice::from_ref(&alone)).findings, down, "");
    alone.proves_quorum = false;
    assert_found(&diagnose(&[alone]).findings, "critical quorum", "1 of 3 voters");
    assert_found(&diagnose(&[Report::default()]).findings, "critical endpoint", "");
}

#[test]
fn a_learner_without_a_member_list_is_no_healthy_cluster() {
    let mut learner = Report { members: Vec::new(), ..healthy().remove(2) };
    status(&mut learner).is_learner = true;
    let diagnosis = diagnose(&[learner]);
    assert_found(&diagnosis.findings, "warning incomplete", "URL of a voter");
    assert_found(&diagnosis.notes[1..], "note migration-blocked", "unknown");
}

#[test]
fn a_cluster_in_which_no_member_reads_is_critical() {
    let mut reports = healthy();
    reports.iter_mut().for_each(|report| report.refusal = "timed out".to_owned());
    assert_found(&diagnose(&reports).findings, "critical not-serving", "m1: timed out");
}

#[test]
fn a_leader_that_has_stepped_down_is_not_cut_off() {
    let mut reports = healthy_trilith();
    reports[..2].iter_mut().for_each(|report| status(report).leader = 0);
    assert_found(&diagnose(&reports).findings, "critical quorum", "Enough voters run");
}

#[test]
fn a_peers_read_proves_a_quorum() {
    let mut reports = survivors(healthy_trilith());
    reports.iter_mut().for_each(|report| report.backup = Some(TaskState::default()));
    status(&mut reports[1]).leader = 3;
    let findings = diagnose(&reports).findings;
    assert_eq!(findings[0].check, "cut-off");
    assert!(findings.iter().all(|finding| finding.check != "quorum"), "{findings:?}");
}

#[test]
fn a_cluster_that_reads_but_commits_nothing_is_critical() {
    let mut reports = healthy();
    reports[0].write_failure = "timed out".to_owned();
    let diagnosis = diagnose(&reports);
    assert_found(&diagnosis.findings, "critical not-serving", "m1: timed out");
    assert_found(&diagnosis.notes[1..], "note migration-blocked", "its writes fail");
}

#[test]
fn a_learner_is_removed_only_if_all_voters_miss_it() {
    let mut reports = healthy();
    reports.pop();
    reports.iter_mut().for_each(|report| report.members[2].is_learner = true);
    assert_eq!(commands(&diagnose(&reports)), ["etcdctl member remove 3"]);

    set_connected(&mut reports[0], 3, true);
    assert_eq!(commands(&diagnose(&reports)), [""; 0]);

    reports.iter_mut().for_each(|report| report.metrics.clear());
    let diagnosis = diagnose(&reports);
    assert_found(&diagnosis.findings, "warning member-down", "m3 does not answer from here");
    assert_eq!(commands(&diagnosis), [""; 0]);
}

#[test]
fn a_members_own_response_outweighs_a_silent_port() {
    let mut reports = healthy();
    let attempt = |absence: Absence, failure: &str| Report {
        id: 3,
        absence: absence.into(),
        failure: failure.to_owned(),
        ..Report::default()
    };
    reports[2] = attempt(Absence::Refused, "another incarnation");
    reports.push(attempt(Absence::Unresponsive, "no response"));

    let findings = diagnose(&reports).findings;
    assert_eq!(findings[0].summary, "Member m3 runs, but is refused");
    assert_eq!(findings[0].evidence[0], "another incarnation");
}

/// Keeps the first two members of five, which have no leader.
fn survivors(mut reports: Vec<Report>) -> Vec<Report> {
    reports.truncate(2);
    for report in &mut reports {
        status(report).leader = 0;
        report.key_hash = None;
        report.proves_quorum = false;
        set_connected(report, 3 - report.id, true);
        report.members.extend([4, 5].map(|id| Member { id, ..Member::default() }));
    }
    reports
}

/// The member that the advice would start with `--force-new-cluster`.
fn chosen_survivor(reports: &[Report]) -> Option<String> {
    let quorum = diagnose(reports).findings.into_iter().find(|finding| finding.check == "quorum").unwrap();
    let line = quorum.fix.iter().find(|line| line.contains("--force-new-cluster"))?;
    Some(line.split_once("and start ")?.1.split_once(' ')?.0.to_owned())
}

#[test]
fn the_survivor_has_the_latest_log() {
    for (term, index, expected) in [(2, 5001, "m1"), (2, 4999, "m2"), (3, 4999, "m1"), (1, 5001, "m2")] {
        let mut reports = survivors(healthy_trilith());
        set_log_end(&mut reports[0], term, index);
        assert_eq!(chosen_survivor(&reports).as_deref(), Some(expected), "term {term}, index {index}");
    }

    let mut reports = survivors(healthy_trilith());
    set_log_end(&mut reports[0], 2, 5001);
    set_connected(&mut reports[0], 9, true);
    assert_eq!(chosen_survivor(&reports), None, "the survivors have missed the addition of member 9");

    let mut sole = survivors(healthy());
    sole.truncate(1);
    set_connected(&mut sole[0], 2, false);
    assert_eq!(chosen_survivor(&sole).as_deref(), Some("m1"));
    assert_found(&diagnose(&sole).findings, "critical quorum", "on m2, m3, 4, 5, or any member added since");
    status(&mut sole[0]).is_learner = true;
    assert_eq!(chosen_survivor(&sole), None, "etcd cannot continue as a learner");
}

#[test]
fn no_survivor_is_named_without_evidence() {
    let mut mixed = survivors(healthy_trilith());
    mixed[0] = survivors(healthy()).remove(0);
    assert_eq!(chosen_survivor(&mixed), None);

    let unexamined = Report { id: 2, running: true, ..Report::default() };
    let refused = Report { id: 2, absence: Absence::Refused.into(), ..Report::default() };
    let repairing = Report { id: 2, absence: Absence::Unresponsive.into(), ..Report::default() };
    for other in [unexamined, refused, repairing] {
        let mut reports = survivors(healthy_trilith());
        reports[1] = other;
        assert_eq!(chosen_survivor(&reports), None);
    }

    let mut unwritten = survivors(healthy_trilith());
    unwritten[0].stall = "its log hangs".to_owned();
    assert_eq!(chosen_survivor(&unwritten), None);

    for error in [STORE_DAMAGED, "memberID:1 alarm:CORRUPT"] {
        let mut damaged = survivors(healthy_trilith());
        status(&mut damaged[0]).errors.push(error.to_owned());
        assert_eq!(chosen_survivor(&damaged), None, "{error}");
    }

    let mut connected = survivors(healthy_trilith());
    set_connected(&mut connected[1], 3, true);
    assert_eq!(chosen_survivor(&connected), None, "m2 reaches a member that the doctor does not");

    let mut apart = survivors(healthy_trilith());
    set_connected(&mut apart[0], 2, false);
    assert_eq!(chosen_survivor(&apart), None, "one may be from before a restore");

    assert_eq!(chosen_survivor(&survivors(healthy())), None, "etcd connects across a restore");

    for absence in [Absence::Unresponsive, Absence::Refused] {
        let mut reports = survivors(healthy_trilith());
        reports.push(Report { absence: absence.into(), ..Report::default() });
        assert_eq!(chosen_survivor(&reports), None, "an endpoint that is {absence:?}");
    }

    let mut electing = healthy_trilith();
    electing.iter_mut().for_each(|report| status(report).leader = 0);
    assert_eq!(chosen_survivor(&electing), None);
}

#[test]
fn without_a_member_list_only_connected_survivors_are_compared() {
    let mut reports = survivors(healthy_trilith());
    reports.iter_mut().for_each(|report| report.members.clear());
    set_log_end(&mut reports[0], 2, 5001);
    assert_eq!(chosen_survivor(&reports).as_deref(), Some("1"));

    set_connected(&mut reports[0], 3, true);
    assert_eq!(chosen_survivor(&reports), None, "a third member runs");

    let mut sole = survivors(healthy_trilith()).remove(0);
    sole.members.clear();
    sole.metrics = healthy_trilith().remove(0).metrics;
    assert_eq!(chosen_survivor(&[sole]), None);
}

#[test]
fn a_stalled_majority_is_critical() {
    let mut reports = healthy_trilith();
    for (at, expected) in [(1, "warning stall"), (2, "critical stall")] {
        reports[at].stall = "its log hangs".to_owned();
        assert_found(&diagnose(&reports).findings, expected, "m2: its log hangs");
    }
}

#[test]
fn no_restart_is_advised_while_the_quorum_needs_every_member() {
    let mut reports = healthy();
    status(&mut reports[0]).db_size_quota = 2000;
    assert!(diagnose(&reports).findings[0].fix[0].starts_with("# Restart"));
    assert!(diagnose(&reports[..2]).findings[1].fix[0].starts_with("# Stop no healthy"));
    set_connected(&mut reports[0], 2, false);
    assert!(diagnose(&reports).findings[1].fix[0].starts_with("# Stop no healthy"));
    set_connected(&mut reports[0], 2, true);
    reports[2].stall = "its log hangs".to_owned();
    assert!(diagnose(&reports).findings[0].fix[0].starts_with("# Stop no healthy"));
}

#[test]
fn members_of_etcd_with_different_keys() {
    let change = |report: &mut Report, change: fn(&mut KeyHash)| change(report.key_hash.as_mut().unwrap());
    stage("critical diverged", "m3: hash 8 at revision 50", |m| change(m, |hash| hash.hash = 8));
    stage("critical diverged", "m3: serves revision 49", |m| change(m, |hash| hash.read_revision = 49));

    let mut reports = healthy();
    change(&mut reports[2], |hash| {
        hash.hash = 8;
        hash.compact_revision = 40;
    });
    let diagnosis = diagnose(&reports);
    assert_found(&diagnosis.findings, "", "");
    assert_found(&diagnosis.notes[1..], "note migration-blocked", "different revisions");

    reports[2].key_hash = None;
    status(&mut reports[2]).is_learner = true;
    assert_found(&diagnose(&reports).notes[1..], "note migration-blocked", "m3: its keys were not compared");
}

/// Trilith at its quota of 1,000 bytes, with one key.
fn full(live_bytes: u64, history_bytes: u64) -> Vec<Report> {
    let mut reports = healthy_trilith();
    for report in &mut reports {
        status(report).db_size_in_use = 1000;
        status(report).errors.push("memberID:2 alarm:NOSPACE".to_owned());
    }
    let total = Some(Usage { keys: 1, live_bytes, history_bytes, ..Usage::default() });
    reports[0].usage = Some(UsageResponse { total, ..UsageResponse::default() });
    reports[0].latest_tombstones = Some(Usage::default());
    reports
}

#[test]
fn a_compaction_is_offered_only_if_it_makes_room() {
    let compact = "etcdctl compact --physical 50 --command-timeout=30m && etcdctl alarm disarm";
    assert_eq!(commands(&diagnose(&full(500, 500))), [compact]);
    assert_eq!(commands(&diagnose(&full(600, 400))), [""; 0]);
    assert_found(&diagnose(&full(990, 10)).findings, "critical quota", "Live keys take the space");
    assert_eq!(commands(&diagnose(&full(10, 990)[..2])), [""; 0], "the third quota is unknown");

    let obstacles: [fn(&mut Report); 8] = [
        |report| report.leases = 3,
        |report| report.latest_tombstones = None,
        |report| report.latest_tombstones = Some(Usage { keys: 3, history_bytes: 30, ..Usage::default() }),
        |report| add(report, "etcd_debugging_mvcc_compact_revision 50"),
        |report| report.usage = None,
        |report| report.restricted = true,
        |report| status(report).errors.push("memberID:3 alarm:CORRUPT".to_owned()),
        |report| status(report).header.as_mut().unwrap().cluster_id = 8,
    ];
    for (number, obstacle) in obstacles.into_iter().enumerate() {
        let mut reports = full(10, 990);
        obstacle(&mut reports[0]);
        assert_eq!(commands(&diagnose(&reports)), [""; 0], "obstacle {number}");
    }
}

#[test]
fn a_command_runs_etcdctl_as_the_user_does() {
    let mut reports = full(10, 990);
    for report in &mut reports {
        report.endpoint = format!("m{}:1", report.id);
    }
    status(&mut reports[1]).is_learner = true;

    for (has_endpoints_variable, program) in [
        (false, r"'./my ctl' '--cert=user'\''s' --endpoints=m1:1,m3:1"),
        (true, r"ETCDCTL_ENDPOINTS=m1:1,m3:1 './my ctl' '--cert=user'\''s'"),
    ] {
        let words = ["./my ctl", "--cert=user's"].map(str::to_owned).into();
        let etcdctl =
            Etcdctl { words, has_endpoints_variable, has_timeout_variable: true, omits_secret: false };
        let expected = format!("{program} compact --physical 50 && {program} alarm disarm");
        assert_eq!(commands(&judge(&reports, &etcdctl)), [expected]);
    }

    reports[0].endpoint.clear();
    reports[2].endpoint.clear();
    assert_found(&diagnose(&reports).findings, "critical quota, warning compaction", "Only a voter");
}

#[test]
fn a_setting_is_advised_only_if_it_takes_nothing_away() {
    stage("warning settings", "with --quota-backend-bytes=2000", |m| status(m).db_size_quota = 2000);
    stage("warning settings", "with --quota-backend-bytes=1000", |m| status(m).db_size_quota = 900);
    stage("warning settings", "with --quota-backend-bytes=-1", |m| status(m).db_size_quota = -1);

    for argument in ["--client-cert-auth", "--auto-compaction-retention=2", "--election-timeout=5000"] {
        let mut reports = healthy();
        reports[2].settings = settings::from_command_line(&[argument]);
        let findings = diagnose(&reports).findings;
        assert_found(&findings, "warning settings", "");
        assert!(findings[0].fix.iter().all(|line| !line.contains(" --")), "{findings:?}");
    }
}

#[test]
fn dangerous_flags() {
    for (expected, argument) in [
        ("critical dangerous-flag", "--force-new-cluster"),
        ("", "--force-new-cluster=0"),
        ("warning dangerous-flag", "-unsafe-no-fsync=T"),
        ("warning dangerous-flag", "--strict-reconfig-check=false"),
        ("", "--strict-reconfig-check"),
    ] {
        stage(expected, "", |m| m.settings = settings::from_command_line(&[argument]));
    }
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
    stage("warning quota", "m3: 90 %", |m| {
        add(m, "etcd_debugging_mvcc_keys_total 50");
        status(m).db_size = 900;
        status(m).db_size_in_use = 900;
    });
    stage("critical disk-space, warning versions", "refuses", |m| add(m, "trilith_disk_full 1"));
    stage("warning disk-space", "directory /log", |m| {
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
    stage("critical certificate, warning member-down", "the clocks", |m| {
        (m.status, m.failure) = (None, "x509: certificate has expired or is not yet valid".to_owned());
    });
    stage("critical corruption", "for m2", |m| status(m).errors.push("memberID:2 alarm:CORRUPT".to_owned()));
    stage("warning damage", "m3", |m| add(m, "trilith_store_damaged 1"));
    stage("warning damage", "m3", |m| status(m).errors.push(STORE_DAMAGED.to_owned()));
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
    assert_found(&diagnose(&reports).notes[1..], "note migration-ready", "Save a snapshot");
    assert_found(&diagnose(&reports[..2]).notes[1..], "note migration-blocked", "m3 does not answer");
    status(&mut reports[0]).version = "3.3.9".to_owned();
    assert_found(&diagnose(&reports).notes[1..], "note migration-blocked", "runs etcd 3.3.9");

    for report in &mut reports {
        report.backup = Some(TaskState::default());
        set_log_end(report, 2, 5000);
        add(report, "trilith_etcd_db_size_bytes 2000");
    }
    assert_found(&diagnose(&reports).notes, "note way-back", "--quota-backend-bytes=5000");
}

#[test]
fn text_from_outside_stays_text() {
    let mut reports = healthy();
    reports.pop();
    for report in &mut reports {
        report.members[2].name = "a\x1b[2J\n\u{202e}".to_owned();
    }
    let diagnosis = diagnose(&reports);
    assert_eq!(diagnosis.members[0].name, r"a\x1b[2J\n\u202e");
    assert_eq!(diagnosis.findings[0].summary, r"Member a\x1b[2J\n\u202e does not answer");
    assert_eq!(commands(&diagnosis), [""; 0]);

    let mut reports = survivors(healthy_trilith());
    set_log_end(&mut reports[1], 2, 5001);
    reports.iter_mut().for_each(|report| report.members[1].name = "$(a)\nb".to_owned());
    assert_eq!(chosen_survivor(&reports).as_deref(), Some(r"'$(a)\nb'"));
}
