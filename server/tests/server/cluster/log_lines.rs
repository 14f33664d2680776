//! The log lines about connections to other members are those of etcd 3.7.4: scripts wait for some of them.

use std::time::{Duration, Instant};

use serde_json::{Map, Value};

use super::addresses::{Server, start};
use crate::support::Member;
use crate::support::cluster::Cluster;

/// A line's level, message and specific keys, and the value of the first key if it is fixed.
type Line = (&'static str, &'static str, &'static [&'static str], Option<&'static str>);

const LOST: &str = "lost TCP streaming connection with remote peer";
const ESTABLISHED: &str = "established TCP streaming connection with remote peer";
const READER: &[&str] = &["stream-reader-type", "local-member-id", "remote-peer-id"];
const WRITER: &[&str] = &["stream-writer-type", "local-member-id", "remote-peer-id"];
const BROKEN_READER: &[&str] = &["stream-reader-type", "local-member-id", "remote-peer-id", "error"];
const PROBE: &[&str] = &["round-tripper-name", "remote-peer-id", "rtt", "error"];
const APPENDS: Option<&str> = Some("stream MsgApp v2");
const MESSAGES: Option<&str> = Some("stream Message");
const UNHEALTHY: Line =
    ("warn", "prober detected unhealthy status", PROBE, Some("ROUND_TRIPPER_RAFT_MESSAGE"));
/// The prober repeats its line, so the wait for another one needs its own limit.
const WAIT_MAX: Duration = Duration::from_secs(90);

/// Logged when a peer is killed.
const ON_DISCONNECT: &[Line] = &[
    ("warn", LOST, BROKEN_READER, APPENDS),
    ("warn", LOST, BROKEN_READER, MESSAGES),
    ("warn", LOST, WRITER, APPENDS),
    ("warn", LOST, WRITER, MESSAGES),
    ("warn", "peer became inactive (message send to peer failed)", &["peer-id", "error"], None),
    UNHEALTHY,
];

/// Logged when the peer has restarted.
const ON_RECONNECT: &[Line] = &[
    ("info", "peer became active", &["peer-id"], None),
    ("info", ESTABLISHED, READER, APPENDS),
    ("info", ESTABLISHED, READER, MESSAGES),
    ("info", ESTABLISHED, WRITER, APPENDS),
    ("info", ESTABLISHED, WRITER, MESSAGES),
];

fn matches_line(logged: &Map<String, Value>, (level, message, keys, first): Line) -> bool {
    let mut found: Vec<_> =
        logged.keys().filter(|key| !["level", "ts", "caller", "msg"].contains(&key.as_str())).collect();
    let mut keys = keys.to_vec();
    let is_first = first.is_none_or(|value| logged.get(keys[0]).is_some_and(|found| found == value));
    found.sort();
    keys.sort_unstable();
    logged["level"] == level && logged["msg"] == message && found == keys && is_first
}

fn wait_for_all(member: &Member, lines: &[Line], peer: &str) {
    let (mut missing, started) = (lines.to_vec(), Instant::now());
    while !missing.is_empty() {
        assert!(started.elapsed() < WAIT_MAX, "still missing: {missing:#?}");
        eprintln!("still missing: {missing:#?}");
        // Each line is about this peer.
        let line = member.wait_for(peer).pop().unwrap();
        let logged: Map<String, Value> = serde_json::from_str(&line).unwrap();
        missing.retain(|line| !matches_line(&logged, *line));
    }
}

fn kill_and_restart_a_peer(servers: [Server; 3]) {
    let mut cluster = start("log-lines", servers);
    let peer = format!("{:x}", cluster.ids[2]);
    let others_log = |cluster: &Cluster, lines| {
        cluster.members[..2].iter().for_each(|member| wait_for_all(member.as_ref().unwrap(), lines, &peer));
    };

    // A cluster serves before all its streams are open, and only an open one can be lost.
    cluster.kill(2);
    others_log(&cluster, &[UNHEALTHY]);
    cluster.restart(2, &[]);
    others_log(&cluster, ON_RECONNECT);
    cluster.kill(2);
    others_log(&cluster, ON_DISCONNECT);
}

#[test]
fn lines_about_a_peer_match_etcd() {
    kill_and_restart_a_peer([Server::Ours; 3]);
}

#[test]
#[ignore = "needs a real etcd"]
fn a_real_etcd_logs_the_same_lines_about_a_peer() {
    kill_and_restart_a_peer([Server::Real, Server::Ours, Server::Ours]);
}
