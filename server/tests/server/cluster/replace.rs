//! `etcdctl member replace`, which `cargo test --workspace` builds beside the server.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use trilith_testkit::{Process, free_address, real_etcd};

use super::join::{NAMES, join_flag, voters};
use crate::support::cluster::{Cluster, Launch, get, member_list, member_remove, new_launch, put, until};
use crate::support::{Member, block_on, etcd_binary, spawn_command};

fn replace(cluster: &Cluster, endpoint: usize, old: &str, new: &Launch) -> Command {
    let mut command = Command::new(etcd_binary().with_file_name("etcdctl"));
    command.env_clear().arg(format!("--endpoints={}", cluster.client(endpoint)));
    command.args(["member", "replace", old, "--peer-urls", &new.peer_url()]);
    command
}

/// Returns standard output, followed by standard error.
#[track_caller]
fn run(command: &mut Command, code: i32) -> String {
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// Runs the command until it has printed the new member's settings, kills it, and starts that member with them.
fn start_as_printed(mut command: Command, new: &Launch) -> Member {
    let mut tool = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let lines: Vec<_> =
        BufReader::new(tool.stdout.take().unwrap()).lines().take(4).map(Result::unwrap).collect();
    tool.kill().unwrap();
    tool.wait().unwrap();

    let mut member = new.command();
    for (name, value) in lines.iter().map(|line| line.split_once('=').unwrap()) {
        let flag = name.strip_prefix("ETCD_").unwrap().to_lowercase().replace('_', "-");
        member.arg(format!("--{flag}={}", value.trim_matches('"')));
    }
    let member = spawn_command(member, new.client);
    member.wait_until_ready();
    member
}

#[test]
fn a_running_leader_is_moved_although_the_tool_is_killed_at_each_step() {
    let cluster = Cluster::start("replace-move", 3, &[]);
    block_on(put(cluster.client(0), "key", "kept")).unwrap();
    let leader = block_on(cluster.leader());
    let (before, other) = (voters(cluster.client(0), &NAMES), (leader + 1) % 3);
    let new = new_launch("replace-moved", "unused");
    let command = |endpoint| replace(&cluster, endpoint, NAMES[leader], &new);

    let plan = run(command(leader).arg("--dry-run"), 0);
    let verbs: Vec<_> = plan.lines().filter_map(|line| line.split(' ').nth(1)).collect();
    assert_eq!(verbs, ["Add", "Wait", "Promote", "Move", "Remove"], "{plan}");
    for (old, urls, error) in [
        ("infra9", &new, "no member has the name or ID \"infra9\""),
        (NAMES[leader], &cluster.launches[other], "has these peer URLs"),
        (&format!("{:x}", before[leader]), &cluster.launches[leader], "is running at these peer URLs"),
    ] {
        let text = run(&mut replace(&cluster, other, old, urls), 1);
        assert!(text.contains(error), "{text}");
    }
    assert_eq!(voters(cluster.client(0), &NAMES), before);

    Process::spawn(command(leader)).wait_for("Add the new member");
    let _new = start_as_printed(command(leader), &new);
    for step in ["Move the leadership", "Remove member"] {
        Process::spawn(command(other)).wait_for(step);
    }
    run(&mut command(other), 0);

    let after = voters(new.client, &NAMES);
    assert!((0..3).all(|at| (after[at] != before[at]) == (at == leader)), "{before:?}, {after:?}");
    assert_ne!(block_on(cluster.status(other)).leader, after[leader], "an established voter leads");

    assert_eq!(block_on(until(async || get(new.client, "key").await.ok())).as_deref(), Some("kept"));
    assert!(run(&mut command(other), 0).contains("Nothing to do"));
}

#[test]
fn a_lost_member_is_removed_first_and_replaced_at_its_own_url() {
    let mut cluster = Cluster::start("replace-lost", 3, &[]);
    let before = voters(cluster.client(0), &NAMES);
    cluster.kill(2);
    std::fs::remove_dir_all(cluster.launches[2].data_dir()).unwrap();
    voters(cluster.client(0), &NAMES);
    let command = || replace(&cluster, 0, NAMES[2], &cluster.launches[2]);

    let (began, tool) = (Instant::now(), Process::spawn(command()));
    let lines = tool.wait_for(&format!("Remove member {:x}", before[2]));
    assert!(began.elapsed() >= Duration::from_secs(30), "{:?}", began.elapsed());
    assert!(
        lines[0].starts_with(&format!("Wait until member {:x} has been silent for 30s", before[2])),
        "{lines:?}"
    );
    assert!(!lines.concat().contains("Add the new member"), "{lines:?}");
    tool.wait_for("Add the new member");
    drop(tool);
    let _new = start_as_printed(command(), &cluster.launches[2]);
    assert!(run(&mut command(), 0).contains("Done: member"));

    let after = voters(cluster.client(2), &NAMES);
    assert_ne!(after[2], before[2]);
    assert!(run(&mut command(), 0).contains("Nothing to do"));
    assert_eq!(voters(cluster.client(2), &NAMES), after);
}

/// The tool reaches only the leader, as through a port forward. The old member restarts while the tool runs.
fn replace_a_member_that_only_the_cluster_reaches(test: &str, binary: &Path) {
    let launch = |name| Launch { binary: binary.to_owned(), ..new_launch(test, name) };
    let unreachable = format!("--advertise-client-urls=http://{}", free_address());
    let mut cluster = Cluster::start_with(NAMES.map(launch).into(), &[&unreachable]);
    let leader = block_on(cluster.leader());
    let (before, old) = (voters(cluster.client(0), &NAMES), (leader + 1) % 3);
    let new = new_launch(&format!("{test}-new"), NAMES[old]);

    let plan = run(replace(&cluster, leader, NAMES[old], &new).arg("--dry-run"), 0);
    let reason =
        format!("member {:x} is connected to member {:x}, so it keeps its vote", before[old], before[leader]);
    assert!(plan.starts_with("1. Add the new member") && plan.contains(&reason), "{plan}");

    cluster.kill(old);
    let tool = Process::spawn(replace(&cluster, leader, NAMES[old], &new));
    tool.wait_for(&format!("member {:x} has no connection to member {:x}", before[old], before[leader]));
    cluster.restart(old, &[&unreachable]);
    let lines = tool.wait_for("Wait until the new member is started").concat();
    assert!(lines.contains(&reason) && !lines.contains("Remove"), "{lines}");

    // The new member has the old one's name, and its usual flags.
    let _new = new.spawn_with(&[&join_flag(&cluster.launches)]);
    let (code, lines) = tool.wait();
    assert_eq!(code, Some(0), "{lines:#?}");
    let after = voters(new.client, &NAMES);
    assert!((0..3).all(|at| (after[at] != before[at]) == (at == old)), "{before:?}, {after:?}");
}

#[test]
fn a_member_keeps_its_vote_although_it_restarts_and_the_tool_cannot_reach_it() {
    replace_a_member_that_only_the_cluster_reaches("replace-view", &etcd_binary());
}

#[test]
#[ignore = "needs a real etcd"]
fn an_etcd_member_keeps_its_vote_although_it_restarts_and_the_tool_cannot_reach_it() {
    replace_a_member_that_only_the_cluster_reaches("replace-view-etcd", &real_etcd("etcd").unwrap());
}

#[test]
fn a_sole_member_is_moved_through_its_own_endpoint() {
    let cluster = Cluster::start("replace-sole", 1, &[]);
    let (before, new) = (voters(cluster.client(0), &NAMES[..1]), new_launch("replace-sole", "unused"));
    let _new = start_as_printed(replace(&cluster, 0, NAMES[0], &new), &new);
    Process::spawn(replace(&cluster, 0, NAMES[0], &new)).wait_for("Done: member");
    assert_ne!(voters(new.client, &NAMES[..1]), before);
}

#[test]
fn a_repetition_with_a_misspelt_name_adds_no_voter() {
    for size in [1, 2, 3] {
        let cluster = Cluster::start("replace-misspelt", size, &["--strict-reconfig-check=false"]);
        let new = new_launch("replace-misspelt", "unused");
        let assert_refused = |advice: &str| {
            for misspelt in ["infra9", "123456789abcdef0"] {
                let text = run(replace(&cluster, 0, misspelt, &new).arg("--dry-run"), 1);
                assert!(text.contains(advice), "{text}");
            }
        };
        assert_refused("member add");

        Process::spawn(replace(&cluster, 0, NAMES[0], &new)).wait_for("Wait until the new member is started");
        assert_refused("member promote");

        let _new = start_as_printed(replace(&cluster, 0, NAMES[0], &new), &new);
        assert_refused(&format!("replaces {:?}", NAMES[0]));
        run(&mut replace(&cluster, 0, "infra9", &new), 1);
        for other in &NAMES[1..size] {
            let text = run(replace(&cluster, 0, other, &new).arg("--dry-run"), 1);
            assert!(text.contains(&format!("replaces {:?}", NAMES[0])), "{text}");
        }
    }
}

#[test]
fn among_four_voters_the_name_of_the_learner_decides_a_repetition() {
    let cluster = Cluster::start("replace-four", 4, &["--strict-reconfig-check=false"]);
    let old_name = &cluster.launches[3].name;
    let new = new_launch("replace-four-new", old_name);
    let awaits_start = "Wait until the new member is started";
    Process::spawn(replace(&cluster, 0, old_name, &new)).wait_for(awaits_start);

    let listed = block_on(member_list(cluster.client(0)));
    let old = listed.iter().find(|member| member.name == *old_name).unwrap();
    block_on(member_remove(cluster.client(0), old.id)).unwrap();
    block_on(until(async || put(cluster.client(0), "key", "value").await.ok()));

    let plan = run(replace(&cluster, 0, old_name, &new).arg("--dry-run"), 0);
    assert!(plan.contains(awaits_start), "{plan}");
    let misspelt = Process::spawn(replace(&cluster, 0, "infra9", &new));
    misspelt.wait_for("Use the settings that the first run has printed");

    let members = cluster.initial_cluster().replace(&cluster.launches[3].peer_url(), &new.peer_url());
    let _new = new.spawn_with(&["--initial-cluster", &members, "--initial-cluster-state=existing"]);
    assert_eq!(misspelt.wait().0, Some(1));
    run(replace(&cluster, 0, &format!("{:x}", old.id), &new).arg("--dry-run"), 0);
    assert!(run(&mut replace(&cluster, 0, old_name, &new), 0).contains("one of 4"));
}

#[test]
fn a_learner_that_starts_under_another_voters_name_is_not_promoted() {
    let cluster = Cluster::start("replace-namesake", 2, &["--strict-reconfig-check=false"]);
    let new = new_launch("replace-namesake-new", NAMES[0]);
    let mistyped = Process::spawn(replace(&cluster, 0, NAMES[1], &new));
    mistyped.wait_for("Wait until the new member is started");

    let others = cluster.initial_cluster().replace(&format!("{}=", NAMES[0]), "old=");
    let members = format!("{others},{}={}", NAMES[0], new.peer_url());
    let _new = new.spawn_with(&["--initial-cluster", &members, "--initial-cluster-state=existing"]);
    assert_eq!(mistyped.wait().0, Some(1));
    assert_eq!(block_on(member_list(cluster.client(0))).len(), 3);
}

#[test]
fn two_runs_never_remove_two_voters_for_one_new_member() {
    let cluster = Cluster::start("replace-twice", 3, &["--strict-reconfig-check=false"]);
    let new = new_launch("replace-twice", "unused");
    let mistyped = Process::spawn(replace(&cluster, 0, NAMES[1], &new));
    mistyped.wait_for("Wait until the new member is started");
    mistyped.signal(Signal::STOP);

    let _new = start_as_printed(replace(&cluster, 0, NAMES[2], &new), &new);
    run(&mut replace(&cluster, 0, NAMES[2], &new), 0);
    mistyped.signal(Signal::CONT);
    assert_eq!(mistyped.wait().0, Some(1));
    assert_eq!(block_on(member_list(cluster.client(0))).len(), 3);
}

#[test]
fn a_repetition_recognises_its_stopped_learner() {
    let cluster = Cluster::start("replace-stopped", 3, &["--strict-reconfig-check=false"]);
    let new = new_launch("replace-stopped", "unused");
    drop(start_as_printed(replace(&cluster, 0, NAMES[2], &new), &new));
    block_on(member_remove(cluster.client(0), cluster.ids[2])).unwrap();
    block_on(until(async || put(cluster.client(0), "key", "value").await.ok()));

    let plan = run(replace(&cluster, 0, NAMES[2], &new).arg("--dry-run"), 0);
    assert!(plan.starts_with("1. Promote"), "{plan}");
}

#[test]
fn a_fourth_voter_is_removed_although_its_successor_has_stopped() {
    let cluster = Cluster::start("replace-fourth", 3, &["--strict-reconfig-check=false"]);
    let leader = block_on(cluster.leader());
    let other = (leader + 1) % 3;
    let new = new_launch("replace-fourth", "unused");
    let command = || replace(&cluster, leader, NAMES[leader], &new);
    let started = start_as_printed(command(), &new);

    let members = || block_on(member_list(cluster.client(other)));
    let id = members().iter().find(|member| member.is_learner).unwrap().id;
    block_on(until(async || {
        let mut promote = Command::new(etcd_binary().with_file_name("etcdctl"));
        promote.env_clear().arg(format!("--endpoints={}", cluster.client(leader)));
        promote.args(["member", "promote", &format!("{id:x}")]);
        promote.output().unwrap().status.success().then_some(())
    }));
    drop(started);

    let output = run(&mut command(), 0);
    assert!(output.contains(&format!("Warning: the new member {id:x} has no connection")), "{output}");
    assert!(!output.contains("without a handover"), "{output}");
    block_on(until(async || put(cluster.client(other), "key", "value").await.ok()));
    assert!(members().iter().all(|member| member.id != cluster.ids[leader]));
}

#[test]
fn a_running_voter_is_the_replacement_only_if_it_has_all_the_urls() {
    let cluster = Cluster::start("replace-urls", 1, &[]);
    let own = &cluster.launches[0];
    let plan = |urls: &str, code| {
        run(replace(&cluster, 0, NAMES[0], own).args(["--dry-run", "--peer-urls", urls]), code)
    };
    assert_eq!(plan(&own.peer_url().to_uppercase(), 0), "Nothing to do\n");
    assert!(plan(&format!("{},http://{}", own.peer_url(), free_address()), 1).contains("is running at"));
}

#[test]
fn the_successor_of_a_voter_that_another_run_has_removed_is_not_promoted() {
    let cluster = Cluster::start("replace-removed", 3, &["--strict-reconfig-check=false"]);
    let new = new_launch("replace-removed", "unused");
    let mistyped = Process::spawn(replace(&cluster, 0, NAMES[1], &new));
    mistyped.wait_for("Wait until the new member is started");
    mistyped.signal(Signal::STOP);

    let _new = start_as_printed(replace(&cluster, 0, NAMES[2], &new), &new);
    block_on(member_remove(cluster.client(0), cluster.ids[2])).unwrap();
    block_on(until(async || put(cluster.client(0), "key", "value").await.ok()));
    mistyped.signal(Signal::CONT);
    assert_eq!(mistyped.wait().0, Some(1));
    assert_eq!(block_on(member_list(cluster.client(0))).len(), 3);
}

#[test]
fn a_dead_member_is_retired_before_a_running_one() {
    let mut cluster = Cluster::start("retire-dead", 3, &["--strict-reconfig-check=false"]);
    let leader = block_on(cluster.leader());
    let mut followers = [(leader + 1) % 3, (leader + 2) % 3];
    followers.sort_by_key(|at| cluster.ids[*at]);
    let [_, dead] = followers;
    cluster.kill(dead);

    // A dry run shows when the leader has noticed the loss.
    let unused = new_launch("retire-dead", "unused");
    block_on(until(async || {
        run(replace(&cluster, leader, NAMES[dead], &unused).arg("--dry-run"), 0)
            .contains("silent")
            .then_some(())
    }));

    let mut retire = Command::new(etcd_binary().with_file_name("etcdctl"));
    retire.env_clear().arg(format!("--endpoints={}", cluster.client(leader))).args(["member", "retire"]);
    retire.args(followers.map(|at| cluster.launches[at].peer_url().to_uppercase()));
    let (code, lines) = Process::spawn(retire).wait();
    assert_eq!(code, Some(0), "{lines:#?}");
    assert_eq!(block_on(member_list(cluster.client(leader))).len(), 1);
}
