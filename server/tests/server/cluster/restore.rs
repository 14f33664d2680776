//! Restores, lost volumes and deleted directories never mix two incarnations of a cluster.

use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use trilith_testkit::{TempDir, free_address, real_etcd};

use super::join::{NAMES, voters};
use crate::support::cluster::{Cluster, TOKEN, get, member_remove, new_launch, new_launches, put, until};
use crate::support::{Member, block_on};

const REFUSAL: &str = "refusing a peer of another incarnation";
const READY: &str = "ready to serve client requests";
const FAILURE: &str = "etcd stopped because of an error";

/// Runs a tool that `cargo test --workspace` builds beside the server, or the one at an absolute path.
fn run(tool: &str, args: &[&str]) {
    let program = Path::new(env!("CARGO_BIN_EXE_etcd")).with_file_name(tool);
    let output = Command::new(program).env_clear().args(args).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Returns the first line with one of these texts.
fn first_of(member: &Member, texts: &[&str]) -> String {
    let mut lines = std::iter::repeat_with(|| member.wait_for("").concat()).take(1000);
    lines.find(|line| texts.iter().any(|text| line.contains(text))).unwrap()
}

/// Asserts that a member logs the text before it serves or fails for another reason.
#[track_caller]
fn assert_says(member: &Member, text: &str) {
    let line = first_of(member, &[text, READY, FAILURE]);
    assert!(line.contains(text), "{line}");
}

/// A cluster whose key has the value "saved", and a snapshot of it.
struct Site {
    cluster: Cluster,
    files: TempDir,
}

impl Site {
    fn new(test: &str, count: usize) -> Site {
        let site = Site { cluster: Cluster::start(test, count, &[]), files: TempDir::new(test) };
        site.write(0, "saved");
        (0..count).for_each(|at| assert_eq!(site.read(at), "saved"));
        run(
            "etcdctl",
            &["snapshot", "save", &site.snapshot(), &format!("--endpoints={}", site.cluster.client(0))],
        );
        site
    }

    /// Three restored members, of which the first runs etcd.
    fn restored_beside_etcd(test: &str) -> Site {
        let mut site = Site::new(test, 3);
        site.stop_all();
        site.cluster.launches[0].binary = real_etcd("etcd").unwrap();
        (1..3).for_each(|at| site.wipe_and_restore(at));
        site.wipe(0);
        site.restore_with(real_etcd("etcdutl").unwrap().to_str().unwrap(), 0, &[]);
        (0..3).for_each(|at| _ = site.spawn(at, &[]));
        (0..3).for_each(|at| assert_eq!(site.read(at), "saved"));
        site
    }

    fn snapshot(&self) -> String {
        self.files.join("snapshot").display().to_string()
    }

    fn member_dir(&self, at: usize) -> PathBuf {
        self.cluster.launches[at].data_dir().join("member")
    }

    fn write(&self, at: usize, value: &str) {
        block_on(until(async || put(self.cluster.client(at), "key", value).await.ok()));
    }

    fn read(&self, at: usize) -> String {
        block_on(until(async || get(self.cluster.client(at), "key").await.ok())).unwrap_or_default()
    }

    fn spawn(&mut self, at: usize, flags: &[&str]) -> &Member {
        self.cluster.kill(at);
        let member = self.cluster.spawn(at, flags);
        self.cluster.members[at].insert(member)
    }

    /// Starts a member with the flags of the StatefulSet.
    fn spawn_pod(&mut self, at: usize, flags: &[&str]) -> &Member {
        let urls: Vec<_> =
            self.cluster.launches.iter().map(|launch| format!("http://{}", launch.client)).collect();
        self.spawn(at, &[&["--trilith-bootstrap", "--trilith-join", &urls.join(",")], flags].concat())
    }

    fn stop_all(&mut self) {
        self.cluster.members.iter_mut().filter_map(Option::take).for_each(Member::stop);
    }

    fn wipe(&mut self, at: usize) {
        self.cluster.kill(at);
        std::fs::remove_dir_all(self.member_dir(at)).unwrap();
    }

    fn restore(&self, at: usize, flags: &[&str]) {
        self.restore_with("etcdutl", at, flags);
    }

    fn restore_with(&self, tool: &str, at: usize, flags: &[&str]) {
        let (launch, snapshot) = (&self.cluster.launches[at], self.snapshot());
        let member = ["--name", &launch.name, "--initial-advertise-peer-urls", &launch.peer_url()];
        let cluster = ["--initial-cluster", self.cluster.initial_cluster(), "--initial-cluster-token", TOKEN];
        let dir = launch.data_dir();
        let command = ["snapshot", "restore", &snapshot, "--data-dir", dir.to_str().unwrap()];
        run(tool, &[&command[..], &member, &cluster, flags].concat());
    }

    fn wipe_and_restore(&mut self, at: usize) {
        self.wipe(at);
        self.restore(at, &[]);
    }
}

#[test]
fn an_old_member_does_not_undo_a_restore() {
    let mut site = Site::new("restore-old", 3);
    // From the second round on, the old member comes from the same snapshot. In the third, an older release ran it.
    for round in 0..3 {
        site.write(2, "accident");
        site.stop_all();
        if round == 2 {
            std::fs::remove_file(site.member_dir(2).join("snap/db.history")).unwrap();
        }
        (0..2).for_each(|at| site.wipe_and_restore(at));

        site.spawn(2, &[]);
        assert_says(site.spawn(0, &[]), REFUSAL);
        site.spawn(1, &[]);
        assert_eq!([site.read(0), site.read(1)], ["saved"; 2]);

        // The last host is restored after the others have moved on.
        site.write(0, "later");
        site.wipe_and_restore(2);
        assert_says(site.spawn(2, &[]), READY);
        assert_eq!(site.read(2), "later");
    }
}

#[test]
fn an_old_member_without_its_identity_is_refused_by_a_restored_member_without_a_leader() {
    let mut site = Site::new("restore-converted", 3);
    // The old cluster gets a later term and more entries than the restored one.
    for _ in 0..3 {
        site.stop_all();
        (0..3).for_each(|at| _ = site.spawn(at, &[]));
        site.write(2, "accident");
    }
    site.stop_all();
    std::fs::remove_file(site.member_dir(2).join("snap/db.history")).unwrap();
    for at in 0..2 {
        site.wipe_and_restore(at);
        site.spawn(at, &[]);
    }
    assert_eq!(site.read(0), "saved");

    site.cluster.kill(1);
    assert_says(site.spawn(2, &[]), REFUSAL);
    site.spawn(1, &[]);
    site.wipe_and_restore(2);
    site.spawn(2, &[]);
    (0..3).for_each(|at| assert_eq!(site.read(at), "saved"));
}

#[test]
fn a_restore_may_be_repeated_before_the_first_election() {
    let mut site = Site::new("restore-again", 4);
    (0..4).for_each(|at| site.wipe_and_restore(at));
    site.spawn(1, &[]);
    for _ in 0..2 {
        site.wipe_and_restore(0);
        let line = first_of(site.spawn(0, &[]), &["refusing a peer", "stream-reader-type"]);
        assert!(line.contains("stream-reader-type"), "{line}");
    }
    site.spawn(2, &[]);
    (0..3).for_each(|at| assert_eq!(site.read(at), "saved"));
}

#[test]
fn a_member_returns_from_etcds_format_without_its_identity() {
    let mut site = Site::new("restore-tidied", 3);
    site.cluster.stop(2);
    run(
        "etcdutl",
        &["export", "--in-place", "--data-dir", site.cluster.launches[2].data_dir().to_str().unwrap()],
    );
    std::fs::remove_file(site.member_dir(2).join("snap/db.history")).unwrap();

    let line = first_of(site.spawn(2, &[]), &["refusing a peer", READY, FAILURE]);
    assert!(line.contains(READY), "{line}");
    assert_eq!(site.read(2), "saved");
}

#[test]
fn a_removed_member_with_converted_data_learns_of_its_removal() {
    let mut site = Site::new("restore-gone", 3);
    let id = voters(site.cluster.client(0), &NAMES)[2];
    site.cluster.stop(2);
    block_on(until(async || member_remove(site.cluster.client(0), id).await.ok()));
    site.stop_all();

    // The others know their origin, but not the directory of the third, as if that had run etcd.
    let path = |at| site.member_dir(at).join("snap/db.history");
    let identity = r#"{"origin":"empty"}"#;
    let line = format!("{:08x} {identity}", crc32c::crc32c(identity.as_bytes()));
    (0..2).for_each(|at| std::fs::write(path(at), &line).unwrap());
    std::fs::remove_file(path(2)).unwrap();
    (0..2).for_each(|at| _ = site.spawn(at, &[]));
    (0..2).for_each(|at| assert_eq!(site.read(at), "saved"));

    let line = first_of(site.spawn(2, &[]), &[REFUSAL, "permanently removed"]);
    assert!(line.contains("permanently removed"), "{line}");
}

#[test]
fn a_refilled_member_says_that_its_earlier_volume_is_obsolete() {
    let mut site = Site::new("restore-refill", 3);
    site.wipe(2);
    let line = first_of(site.spawn(2, &[]), &[READY, FAILURE]);
    assert!(
        line.starts_with(r#"{"level":"fatal""#) && line.contains("has already been bootstrapped"),
        "{line}"
    );

    assert_says(site.spawn(2, &["--initial-cluster-state=existing"]), "Its earlier volume is obsolete");
    assert_eq!(site.read(2), "saved");
}

#[test]
fn a_founder_that_catches_up_with_a_snapshot_is_not_taken_for_a_refilled_one() {
    let short_log = ["--snapshot-count=5", "--snapshot-catchup-entries=1"];
    let cluster = Cluster::start("restore-lagging", 3, &short_log);
    let mut site = Site { cluster, files: TempDir::new("unused") };
    site.cluster.stop(2);
    (0..20).for_each(|_| site.write(0, "saved"));

    // The founder cannot announce itself without a leader. A peer that has restarted might still send it entries.
    site.cluster.stop(1);
    site.spawn(2, &short_log);
    assert_eq!(site.read(2), "saved");

    let member = site.cluster.members[2].take().unwrap();
    member.signal(Signal::TERM);
    let (_, log) = member.wait();
    assert!(log.concat().contains("applied snapshot"), "{log:?}");
    assert!(!log.concat().contains("is obsolete"), "{log:?}");
}

#[test]
fn a_store_shows_its_origin_only_before_its_log_has_had_a_leader() {
    let mut site = Site::new("restore-origin", 2);
    site.stop_all();
    site.wipe_and_restore(0);
    let store = site.member_dir(0).join("snap/db");
    let restored = std::fs::read(&store).unwrap();
    let identity = store.with_extension("history");

    site.spawn(0, &["--force-new-cluster"]).wait_until_ready();
    site.stop_all();
    assert!(std::fs::read_to_string(&identity).unwrap().contains(r#""origin":{"restored""#));

    // Like a directory of etcd 3.4 in which no key has changed.
    std::fs::write(&store, restored).unwrap();
    std::fs::remove_file(&identity).unwrap();
    site.spawn(0, &[]).wait_until_ready();
    site.stop_all();
    assert!(std::fs::read_to_string(&identity).unwrap().contains(r#""origin":null"#));
}

#[test]
fn one_of_two_voters_is_refilled_although_the_leader_remembers_its_entries() {
    let mut site = Site::new("restore-two", 2);
    let follower = 1 - block_on(site.cluster.leader());
    site.wipe(follower);
    let line = first_of(site.spawn(follower, &["--initial-cluster-state=existing"]), &[READY, FAILURE]);
    assert!(line.contains(READY), "{line}");
    assert_eq!(site.read(follower), "saved");
}

#[test]
fn an_emptied_founder_that_starts_first_is_refilled() {
    let mut site = Site::new("restore-early", 3);
    // In the second round, the key is in no entry.
    for is_restored in [false, true] {
        if is_restored {
            (0..3).for_each(|at| site.wipe_and_restore(at));
            (0..3).for_each(|at| _ = site.spawn(at, &[]));
            (0..3).for_each(|at| assert_eq!(site.read(at), "saved"));
        }
        site.stop_all();
        site.wipe(2);

        site.spawn(2, &[]).wait_for("opened the data directory");
        (0..2).for_each(|at| _ = site.spawn(at, &[]));
        assert_says(site.cluster.members[2].as_ref().unwrap(), "Its earlier volume is obsolete");
        assert_eq!(site.read(2), "saved");
    }
}

#[test]
#[ignore = "needs a real etcd"]
fn a_founder_that_an_etcd_leader_has_refilled_is_accepted() {
    let mut launches = new_launches("restore-etcd-refill", 3);
    launches[0].binary = real_etcd("etcd").unwrap();
    let mut site = Site { cluster: Cluster::start_with(launches, &[]), files: TempDir::new("unused") };
    site.write(2, "saved");
    // A new stream tells the second member the directory of the third.
    site.spawn(1, &[]).wait_until_ready();
    site.stop_all();
    site.wipe(2);

    site.spawn(2, &[]).wait_for("opened the data directory");
    site.spawn(0, &[]);
    site.cluster.members[2].as_ref().unwrap().wait_for("Its earlier volume is obsolete");

    site.cluster.kill(0);
    site.spawn(1, &[]);
    (1..3).for_each(|at| assert_eq!(site.read(at), "saved"));
}

#[test]
#[ignore = "needs a real etcd"]
fn a_founder_that_etcd_has_refilled_without_the_restored_keys_stops() {
    let mut site = Site::restored_beside_etcd("restore-etcd-entries");
    site.stop_all();
    site.wipe(2);

    site.spawn(2, &[]).wait_for("opened the data directory");
    site.spawn(0, &[]);
    site.write(0, "later");
    site.spawn(1, &[]);
    let refilled = site.cluster.members[2].as_ref().unwrap();
    refilled.wait_for(REFUSAL);
    let line = first_of(refilled, &[REFUSAL, FAILURE]);
    assert!(line.contains("it founded an empty cluster"), "{line}");
}

#[test]
#[ignore = "needs a real etcd"]
fn a_founder_gives_up_its_founding_before_it_installs_a_snapshot_of_etcd() {
    let mut launches = new_launches("restore-etcd-snapshot", 3);
    launches[0].binary = real_etcd("etcd").unwrap();
    let mut site = Site { cluster: Cluster::start_with(launches, &[]), files: TempDir::new("unused") };
    let short_log = ["--snapshot-count=5", "--snapshot-catchup-entries=1"];
    site.spawn(0, &short_log);
    (0..20).for_each(|_| site.write(0, "saved"));
    site.stop_all();
    site.wipe(2);

    site.spawn(2, &[]).wait_for("opened the data directory");
    site.spawn(0, &short_log);
    assert_says(site.cluster.members[2].as_ref().unwrap(), "applying snapshot");
    site.cluster.kill(2);
    let identity = std::fs::read_to_string(site.member_dir(2).join("snap/db.history")).unwrap();
    assert!(identity.contains(r#""is_founder":false"#), "{identity}");
    assert!(!identity.contains(r#""converted":[]"#), "{identity}");

    site.spawn(2, &[]);
    assert_eq!(site.read(2), "saved");
    site.cluster.kill(0);
    site.spawn(1, &[]);
    (1..3).for_each(|at| assert_eq!(site.read(at), "saved"));
}

/// etcd has founded this cluster, and still runs on the first host. The second is migrated. Only the third is
/// restored, with these flags.
fn restored_alone_under_etcd(test: &str, flags: &[&str]) -> Site {
    let mut site = Site::new(test, 3);
    let trilith = site.cluster.launches[0].binary.clone();
    (0..3).for_each(|at| site.wipe(at));
    for at in 0..3 {
        site.cluster.launches[at].binary = real_etcd("etcd").unwrap();
        site.spawn(at, &[]);
    }
    site.write(0, "saved");
    site.write(0, "newer");
    (0..3).for_each(|at| assert_eq!(site.read(at), "newer"));
    (0..3).for_each(|at| site.cluster.kill(at));
    (1..3).for_each(|at| site.cluster.launches[at].binary = trilith.clone());

    site.wipe(2);
    site.restore(2, flags);
    site.spawn(0, &[]);
    (0..2).for_each(|_| _ = site.spawn(2, &[]).wait_until_ready());
    site.spawn(1, &[]).wait_until_ready();
    site
}

#[test]
#[ignore = "needs a real etcd"]
fn a_host_that_is_restored_alone_stops_although_etcd_lacks_its_revision() {
    let site = restored_alone_under_etcd("restore-etcd-ahead", &[]);
    site.cluster.members[2].as_ref().unwrap().wait_for("its keys differ from those of the majority");
    site.write(1, "later");
}

#[test]
#[ignore = "needs a real etcd"]
fn a_host_that_is_restored_alone_stops_although_it_has_no_revision_in_common_with_etcd() {
    let mut site =
        restored_alone_under_etcd("restore-etcd-alone", &["--mark-compacted", "--bump-revision=100"]);
    site.cluster.members[2].as_ref().unwrap().wait_for("its keys differ from those of the majority");

    site.spawn(0, &[]);
    site.write(1, "later");
    let identity = std::fs::read_to_string(site.member_dir(1).join("snap/db.history")).unwrap();
    assert!(identity.contains(r#""origin":null"#), "{identity}");
}

#[test]
#[ignore = "needs a real etcd"]
fn a_repeated_restore_that_an_etcd_leader_has_refilled_is_accepted() {
    let mut site = Site::restored_beside_etcd("restore-etcd-again");
    // A new stream tells the second member the directory of the third.
    site.spawn(1, &[]).wait_until_ready();
    site.stop_all();

    site.wipe_and_restore(2);
    site.spawn(0, &[]);
    site.spawn(2, &[]).wait_for("Its earlier volume is obsolete");
    site.cluster.kill(0);
    site.spawn(1, &[]);
    (1..3).for_each(|at| assert_eq!(site.read(at), "saved"));
}

#[test]
fn a_member_that_is_restored_into_a_live_cluster_serves_nothing() {
    let mut site = Site::new("restore-one", 3);
    site.wipe_and_restore(2);
    site.write(0, "newer");
    let line = first_of(site.spawn(2, &[]), &[REFUSAL, READY, FAILURE]);
    let awaited_by_bitnami = "established TCP streaming connection with remote peer";
    assert!(line.contains(REFUSAL) && line.contains(awaited_by_bitnami), "{line}");
    assert_eq!(site.read(1), "newer");
}

#[test]
fn restores_with_different_revisions_refuse_each_other() {
    let mut site = Site::new("restore-bumps", 2);
    (0..2).for_each(|at| site.wipe(at));
    site.restore(0, &["--mark-compacted", "--bump-revision=100"]);
    site.restore(1, &["--mark-compacted", "--bump-revision=200"]);
    site.spawn(0, &[]);
    let line = first_of(site.spawn(1, &[]), &[REFUSAL, READY, FAILURE]);
    assert!(line.contains("restored at revision 102") && line.contains("restored at revision 202"), "{line}");
}

#[test]
fn empty_members_wait_for_a_restored_one() {
    let mut site = Site::new("restore-first", 3);
    (0..3).for_each(|at| site.wipe(at));
    site.restore(0, &[]);
    site.spawn_pod(0, &[]).wait_for("opened the data directory");
    site.spawn_pod(1, &[]);
    assert_says(site.spawn_pod(2, &[]), "the cluster was restored");

    // The advice works, even if the member was not stopped for it.
    site.restore(2, &[]);
    assert_says(site.cluster.members[2].as_ref().unwrap(), "data has appeared");
    site.spawn_pod(2, &[]);
    assert_eq!(site.read(2), "saved");
}

#[test]
fn an_empty_cluster_gives_way_when_the_volumes_return() {
    let mut site = Site::new("restore-volumes", 3);
    site.stop_all();
    let aside = |site: &Site, at: usize| site.member_dir(at).with_file_name("unmounted");
    for at in 0..3 {
        std::fs::rename(site.member_dir(at), aside(&site, at)).unwrap();
        site.spawn_pod(at, &[]);
    }
    (0..3).for_each(|at| assert_eq!(site.read(at), ""));

    for at in 0..3 {
        if at > 0 {
            site.cluster.members[at].as_ref().unwrap().wait_for("it founded an empty cluster");
        }
        site.wipe(at);
        std::fs::rename(aside(&site, at), site.member_dir(at)).unwrap();
        site.spawn_pod(at, &[]);
    }
    (0..3).for_each(|at| assert_eq!(site.read(at), "saved"));
}

#[test]
fn a_sole_founder_that_lost_its_volume_does_not_found_again() {
    let mut site = Site::new("restore-sole", 1);
    let join = format!("--trilith-join={}", site.cluster.client(0));
    let launch = new_launch("restore-sole", NAMES[1]);
    let second = launch.spawn_with(&[&join]);
    second.wait_until_ready();
    site.cluster.launches.push(launch);
    voters(site.cluster.client(0), &NAMES[..2]);

    // The other member cannot reach it, but answers at its join URL.
    site.wipe(0);
    let elsewhere = format!("--listen-peer-urls=http://{}", free_address());
    assert_says(site.spawn_pod(0, &[&elsewhere]), "serves an existing one");

    // The other member has restarted, and serves no client without a quorum.
    drop(second);
    let second = site.cluster.launches[1].spawn_with(&[&join]);
    second.wait_for("opened the data directory");
    assert_says(site.spawn_pod(0, &[]), "dials this member");

    // Without those flags it founds a cluster, and stops when the other member connects.
    site.spawn(0, &[]).wait_for("it founded an empty cluster");
}

#[test]
fn an_emptied_voter_does_not_elect_a_lagging_one() {
    let mut site = Site::new("restore-voter", 3);
    site.cluster.stop(1);
    site.write(0, "only copy");
    site.stop_all();
    site.wipe(2);

    site.spawn(1, &[]).wait_for("opened the data directory");
    assert_says(
        site.spawn(2, &["--initial-cluster-state=existing"]),
        "waiting until the others have a quorum",
    );
    site.spawn(0, &[]);
    (0..3).for_each(|at| assert_eq!(site.read(at), "only copy"));
}

#[test]
fn a_member_stops_when_its_files_are_removed() {
    for (number, path) in
        ["", "wal", "snap/db", "wal/0000000000000000-0000000000000000.wal"].iter().enumerate()
    {
        let mut cluster = Cluster::start(&format!("restore-removed-{number}"), 1, &[]);
        let dir = cluster.launches[0].data_dir();
        std::fs::rename(dir.join("member").join(path), dir.join("gone")).unwrap();
        let member = cluster.members[0].take().unwrap();
        assert_says(&member, "was removed or replaced");
        assert_eq!(member.wait().0, Some(1));
    }
}

#[test]
fn a_member_leaves_a_directory_alone_that_was_restored_under_it() {
    let mut site = Site::new("restore-under", 1);
    site.write(0, "accident");
    let member = site.cluster.members[0].take().unwrap();
    member.signal(Signal::STOP);
    site.wipe_and_restore(0);
    let list = || Command::new("ls").args(["-R", "--full-time"]).arg(site.member_dir(0)).output().unwrap();
    let restored = list();

    member.signal(Signal::CONT);
    assert_says(&member, "was removed or replaced");
    assert_eq!(member.wait().0, Some(1));
    assert_eq!(list(), restored);
    site.spawn(0, &[]);
    assert_eq!(site.read(0), "saved");
}
