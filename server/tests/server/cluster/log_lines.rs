//! The log lines about connections to other members are those of etcd 3.7.4: scripts wait for some of them.

use serde_json::{Map, Value};

use super::addresses::{Server, start};
use crate::support::{Member, block_on};

/// A line's level and message, the keys beside those that every line has, and the value of the first one if it is fixed.
type Line = (&'static str, &'static str, &'static [&'static str], Option<&'static str>);

const LOST: &str = "lost TCP streaming connection with remote peer";
const ESTABLISHED: &str = "established TCP streaming connection with remote peer";
const READER: &[&str] = &["stream-reader-type", "local-member-id", "remote-peer-id"];
const WRITER: &[&str] = &["stream-writer-type", "local-member-id", "remote-peer-id"];
const BROKEN_READER: &[&str] = &["stream-reader-type", "local-member-id", "remote-peer-id", "error"];
const PROBE: &[&str] = &["round-tripper-name", "remote-peer-id", "rtt", "error"];
const APPENDS: Option<&str> = Some("stream MsgApp v2");
const MESSAGES: Option<&str> = Some("stream Message");

/// When a peer is killed.
const GONE: &[Line] = &[
    ("warn", LOST, BROKEN_READER, APPENDS),
    ("warn", LOST, BROKEN_READER, MESSAGES),
    ("warn", LOST, WRITER, APPENDS),
    ("warn", LOST, WRITER, MESSAGES),
    ("warn", "peer became inactive (message send to peer failed)", &["peer-id", "error"], None),
    ("warn", "prober detected unhealthy status", PROBE, Some("ROUND_TRIPPER_RAFT_MESSAGE")),
];

/// When it is back.
const BACK: &[Line] = &[
    ("info", "peer became active", &["peer-id"], None),
    ("info", ESTABLISHED, READER, APPENDS),
    ("info", ESTABLISHED, READER, MESSAGES),
    ("info", ESTABLISHED, WRITER, APPENDS),
    ("info", ESTABLISHED, WRITER, MESSAGES),
];

fn is(logged: &Map<String, Value>, (level, message, keys, first): Line) -> bool {
    let mut found: Vec<_> =
        logged.keys().filter(|key| !["level", "ts", "caller", "msg"].contains(&key.as_str())).collect();
    let mut keys = keys.to_vec();
    let is_first = first.is_none_or(|value| logged.get(keys[0]).is_some_and(|found| found == value));
    found.sort();
    keys.sort_unstable();
    logged["level"] == level && logged["msg"] == message && found == keys && is_first
}

fn wait_for_all(member: &Member, lines: &[Line], peer: &str) {
    let mut missing = lines.to_vec();
    while !missing.is_empty() {
        eprintln!("still missing: {missing:#?}");
        // Each line is about this peer.
        let line = member.wait_for(peer).pop().unwrap();
        let logged: Map<String, Value> = serde_json::from_str(&line).unwrap();
        missing.retain(|line| !is(&logged, *line));
    }
}

fn a_peer_goes_and_comes_back(servers: [Server; 3]) {
    let mut group = start("log-lines", servers);
    let peer = format!("{:x}", block_on(group.ids())[2].unwrap());
    group.kill(2);
    for member in group.members.iter().flatten() {
        wait_for_all(member, GONE, &peer);
    }
    group.restart(2, &[]);
    for member in &group.members[..2] {
        wait_for_all(member.as_ref().unwrap(), BACK, &peer);
    }
}

#[test]
fn lines_about_a_peer_have_etcds_words() {
    a_peer_goes_and_comes_back([Server::Ours; 3]);
}

#[test]
#[ignore = "needs a real etcd"]
fn a_real_etcd_logs_the_same_lines_about_a_peer() {
    a_peer_goes_and_comes_back([Server::Real, Server::Ours, Server::Ours]);
}
