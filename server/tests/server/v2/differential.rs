//! Sends the same random requests to Trilith and to Debian's etcd 3.4, and compares statuses, headers and bodies.
//!
//! An index is compared as the number of writes that precede it, and so is a name that POST has chosen. In requests,
//! `#N#` stands for the index of write N, and `@N@` for its name. `TRILITH_V2_REQUESTS` sets the number of requests,
//! and `TRILITH_SEED` repeats a run.

use serde_json::{Value, json};
use trilith_testkit::{Launcher, Rng, free_address, seed};

use super::support::{Reply, V2, start_v2, text};
use crate::support::{new_data_dir, spawn_command};

const ETCD_3_4: &str = "/usr/bin/etcd";
/// TTLs are multiples of this, so the remaining ones can be rounded up to the granted ones.
const TTL_UNIT: u64 = 100_000;
const NAMES: [&str; 8] = ["a", "a", "b", "b", "a-b", "ab", "_h", "%C3%A9%20%3C"];
const VALUES: [&str; 7] = ["x", "y", "z", "", "a+b%26%22%5C%0A%01", "%E2%80%A8%C3%A9", "%FF"];
const FLAGS: [&str; 7] = ["dir", "recursive", "sorted", "quorum", "stream", "noValueOnSuccess", "refresh"];
const MISTAKES: [&str; 14] = [
    "ttl=-1",
    "ttl=",
    "prevIndex=x",
    "prevIndex=0",
    "waitIndex=%2B1",
    "prevValue=",
    "prevExist=2",
    "refresh=yes",
    "dir",
    "sorted=2",
    "a=%zz",
    "a=%",
    "a;b",
    "wait=maybe",
];

/// One server, with the index of each successful write and the number in the name of each POST.
struct Side {
    v2: V2,
    indexes: Vec<u64>,
    names: Vec<(usize, u64)>,
}

impl Side {
    /// Replaces the placeholders of a request.
    fn spell(&self, template: &str) -> String {
        let replace = |text: &str, mark: char, value: &dyn Fn(usize) -> String| -> String {
            let parts = text.split(mark).enumerate();
            parts
                .map(|(at, part)| if at % 2 == 0 { part.to_owned() } else { value(part.parse().unwrap()) })
                .collect()
        };
        let name = |write| format!("{:020}", self.names.iter().find(|(other, _)| *other == write).unwrap().1);
        replace(&replace(template, '#', &|write| self.indexes[write].to_string()), '@', &name)
    }

    fn writes_up_to(&self, index: u64) -> usize {
        self.indexes.partition_point(|other| *other <= index)
    }

    /// Replaces the names of POST in a text, and with `has_indexes` all other numbers too.
    fn with_placeholders(&self, text: &str, has_indexes: bool) -> String {
        let runs = text.as_bytes().chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit());
        let runs = runs.map(|run| str::from_utf8(run).unwrap());
        let replace = |run: &str| match run.parse::<u64>() {
            Ok(name) if run.len() == 20 => {
                format!("@{}@", self.names.iter().find(|(_, other)| *other == name).unwrap().0)
            }
            Ok(index) if has_indexes => format!("#{:?}#", self.indexes.binary_search(&index)),
            _ => run.to_owned(),
        };
        runs.map(replace).collect()
    }

    fn normalize(&self, value: &mut Value, is_sorted: bool) {
        let Some(fields) = value.as_object_mut() else { return };
        for (name, field) in fields {
            match name.as_str() {
                "modifiedIndex" | "createdIndex" => {
                    *field = self.indexes.binary_search(&field.as_u64().unwrap()).unwrap().into()
                }
                "index" => *field = self.writes_up_to(field.as_u64().unwrap()).into(),
                "key" => *field = self.with_placeholders(text(field), false).into(),
                "cause" => *field = self.with_placeholders(text(field), text(field).starts_with('[')).into(),
                "expiration" => *field = text(field).ends_with('Z').into(),
                "ttl" => *field = field.as_i64().unwrap().max(0).unsigned_abs().div_ceil(TTL_UNIT).into(),
                "nodes" => {
                    let nodes = field.as_array_mut().unwrap();
                    if !is_sorted {
                        nodes.sort_by_key(|node| text(&node["key"]).to_owned());
                    }
                    nodes.iter_mut().for_each(|node| self.normalize(node, is_sorted));
                }
                _ => self.normalize(field, is_sorted),
            }
        }
    }

    fn send(&mut self, method: &str, target: &str, form: &str) -> Value {
        let reply = self.v2.send(method, &self.spell(&format!("/v2/keys{target}")), &self.spell(form));
        if reply.status < 300 && ["PUT", "POST", "DELETE"].contains(&method) {
            if method == "POST" {
                let name = text(&reply.json()["node"]["key"]).rsplit('/').next().unwrap().parse();
                self.names.push((self.indexes.len(), name.unwrap()));
            }
            self.indexes.push(reply.header("X-Etcd-Index").unwrap().parse().unwrap());
        }
        self.describe(&reply, target.contains("sorted=true"))
    }

    fn describe(&self, reply: &Reply, is_sorted: bool) -> Value {
        let mut body = serde_json::from_str(&reply.body).unwrap_or_else(|_| json!(reply.body));
        self.normalize(&mut body, is_sorted);
        let index = reply.header("X-Etcd-Index").map(|index| self.writes_up_to(index.parse().unwrap()));
        let values = ["Content-Type", "Allow", "Access-Control-Allow-Origin"].map(|name| reply.header(name));
        let present = ["X-Raft-Index", "X-Raft-Term"].map(|name| reply.header(name).is_some());
        let has_cluster_id = reply.status == 405 || reply.header("X-Etcd-Cluster-Id").is_some();
        json!({ "status": reply.status, "index": index, "headers": [values, present, has_cluster_id], "body": body })
    }
}

struct Run {
    /// etcd and Trilith.
    sides: [Side; 2],
    rng: Rng,
    sent: usize,
    /// The path and the number of recent writes.
    written: Vec<(String, usize)>,
    /// Waits that were compared, and those that met a documented difference.
    waits: [usize; 2],
}

impl Run {
    /// Returns the response that both servers have given.
    fn send(&mut self, method: &str, target: &str, form: &str) -> Value {
        let write = self.sides[0].indexes.len();
        let [theirs, ours] = self.sides.each_mut().map(|side| side.send(method, target, form));
        // The order of the fields counts too.
        assert_eq!(ours.to_string(), theirs.to_string(), "request {}: {method} {target} {form}", self.sent);
        self.sent += 1;

        if self.sides[0].indexes.len() > write {
            let path = target.split('?').next().unwrap().trim_end_matches('/');
            self.written
                .push((if method == "POST" { format!("{path}/@{write}@") } else { path.to_owned() }, write));
        }
        ours
    }

    fn recent_write(&mut self) -> (String, usize) {
        self.rng.pick_ref(&self.written[self.written.len().saturating_sub(20)..]).clone()
    }

    fn path(&mut self) -> String {
        match self.rng.below(100) {
            0..3 => self.rng.pick(&["", "/"]).to_owned(),
            3..40 => self.recent_write().0,
            _ => (0..1 + self.rng.below(3)).map(|_| format!("/{}", self.rng.pick(&NAMES))).collect(),
        }
    }

    fn random_request(&mut self) {
        let methods =
            ["GET", "GET", "GET", "PUT", "PUT", "PUT", "PUT", "PUT", "POST", "DELETE", "DELETE", "DELETE"];
        let method =
            if self.rng.chance(2) { self.rng.pick(&["HEAD", "PATCH"]) } else { self.rng.pick(&methods) };
        let (mut path, mut fields) = (self.path(), Vec::new());
        if self.rng.chance(12) {
            let (written, write) = self.recent_write();
            path = if self.rng.chance(80) { written } else { path };
            fields.push(format!("prevIndex=#{write}#"));
        }

        let rng = &mut self.rng;
        for (percent, name, values) in [
            (60, "value", &VALUES[..]),
            (10, "prevValue", &VALUES[..3]),
            (25, "prevExist", &["true", "true", "false", "T", "0"]),
            (30, "ttl", &["100000", "200000", "300000"]),
        ] {
            fields.extend(rng.chance(percent).then(|| format!("{name}={}", rng.pick(values))));
        }
        for flag in FLAGS {
            // Without the node, the name of a POST would be unknown.
            if rng.chance(if flag == "noValueOnSuccess" { 4 * u64::from(method != "POST") } else { 22 }) {
                fields.push(format!("{flag}={}", rng.pick(&["true", "true", "1", "false"])));
            }
        }
        fields.extend(rng.chance(5).then(|| rng.pick(&MISTAKES).to_owned()));
        fields.extend((method != "GET" && rng.chance(1)).then(|| "wait=true".to_owned()));

        let in_body = if rng.chance(if ["PUT", "POST"].contains(&method) { 80 } else { 5 }) {
            rng.below(fields.len() + 1)
        } else {
            0
        };
        let slash = if rng.chance(5) && !path.ends_with('/') { "/" } else { "" };
        self.send(
            method,
            &format!("{path}{slash}?{}", fields[in_body..].join("&")),
            &fields[..in_body].join("&"),
        );
    }

    /// Writes a node, whatever is in its way.
    fn force_write(&mut self, path: &str, ttl: &str) {
        let set = self.send("PUT", path, &format!("value=x&ttl={ttl}"));
        if set["body"]["errorCode"] == 102 {
            self.send("PUT", path, &format!("prevExist=true&ttl={ttl}"));
        } else if set["body"]["errorCode"] == 104 {
            self.send("DELETE", &format!("/{}?recursive=true", path.split('/').nth(1).unwrap()), "");
            self.force_write(path, ttl);
        }
    }

    /// Waits for a recent or a future event.
    fn wait(&mut self) {
        let path = self.path().trim_end_matches('/').to_owned();
        let recursive = path.is_empty() || self.rng.chance(50);
        let since = if self.rng.chance(50) {
            format!("&waitIndex=#{}#", self.recent_write().1)
        } else {
            String::new()
        };
        let query = format!("recursive={recursive}{since}");
        let first_live = self.sides[0].indexes.len() as u64;
        let mut waiters =
            self.sides.each_ref().map(|side| side.v2.wait(&side.spell(&path), &side.spell(&query)));
        let [theirs, ours] = [0, 1].map(|at| self.sides[at].describe(&waiters[at].reply, false));
        assert_eq!(ours, theirs, "wait for {path}?{query}");
        self.sent += 1;

        (0..self.rng.below(5)).for_each(|_| self.random_request());
        self.force_write(if path.is_empty() { "/a" } else { &path }, "");
        let [theirs, ours] = [0, 1].map(|at| {
            let mut event = waiters[at].event();
            self.sides[at].normalize(&mut event, false);
            event
        });

        // As text, so that the order of the fields counts.
        let texts = [&ours, &theirs].map(Value::to_string);
        let is_equal = texts[0] == texts[1];
        let path = path.replace("%C3%A9%20%3C", "\u{e9} <");
        let is_documented = is_equal || is_documented_difference(&path, first_live, &theirs, &ours);
        assert!(is_documented, "wait for {path}?{query}:\n{ours}\n{theirs}");
        self.waits[usize::from(!is_equal)] += 1;
    }

    /// Lets a node expire.
    fn expire(&mut self) {
        let path = format!("/{}/{}", self.rng.pick(&NAMES), self.rng.pick(&NAMES));
        self.force_write(&path, "0");
        let [theirs, ours] = self.sides.each_mut().map(|side| {
            let query = format!("waitIndex={}", side.indexes.last().unwrap() + 1);
            let mut event = side.v2.wait(&path, &query).event();
            side.indexes.push(event["node"]["modifiedIndex"].as_u64().unwrap());
            side.normalize(&mut event, false);
            event.to_string()
        });
        assert!(ours == theirs && ours.contains("expire"), "expiry of {path}:\n{ours}\n{theirs}");
        self.sent += 1;
    }
}

/// Whether the events of a wait for `path` differ in a way that `docs/v2.md` lists. `first_live` is the first write
/// after the request.
fn is_documented_difference(path: &str, first_live: u64, theirs: &Value, ours: &Value) -> bool {
    let write = |event: &Value| event["node"]["modifiedIndex"].as_u64().unwrap();
    let is_removed_directory = |event: &Value| {
        event["node"]["dir"] == true && ["delete", "expire"].contains(&text(&event["action"]))
    };
    if write(ours) < write(theirs) {
        // An ancestor was removed while the node did not exist.
        return write(ours) >= first_live
            && is_removed_directory(ours)
            && path.starts_with(&format!("{}/", text(&ours["node"]["key"])));
    }

    let key = text(&theirs["node"]["key"]);
    let is_hidden = key.strip_prefix(path).is_some_and(|rest| rest.contains("/_"));
    let is_mere_prefix =
        path.strip_prefix(key).is_some_and(|rest| !rest.is_empty() && !rest.starts_with('/'));
    write(theirs) < first_live && (is_hidden || (is_removed_directory(theirs) && is_mere_prefix))
}

fn setting(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|number| number.parse().unwrap())
}

#[test]
#[ignore = "needs Debian's etcd 3.4"]
fn random_requests_get_the_responses_of_etcd_3_4() {
    let (_member, ours, _dir) = start_v2("v2-differential", &[]);
    let (dir, address) = (new_data_dir("v2-differential-etcd"), free_address());
    let mut command = Launcher::new(ETCD_3_4, &dir, address).alone(free_address());
    command.args(["--enable-v2", "--unsafe-no-fsync"]);
    let etcd = spawn_command(command, address);
    etcd.wait_for("serving insecure client requests");

    let sides = [V2::new(address), ours].map(|v2| Side { v2, indexes: Vec::new(), names: Vec::new() });
    let mut run = Run { sides, rng: Rng::new(seed(1)), sent: 0, written: Vec::new(), waits: [0; 2] };
    run.force_write("/a", "");
    run.expire();
    while (run.sent as u64) < setting("TRILITH_V2_REQUESTS").unwrap_or(2000) {
        match run.rng.below(1000) {
            0..2 => run.expire(),
            2..50 => run.wait(),
            50..55 => drop(run.send("GET", "?recursive=true&sorted=true", "")),
            _ => run.random_request(),
        }
    }

    let [equal, different] = run.waits;
    let (sent, writes) = (run.sent, run.written.len());
    println!(
        "{sent} requests, {writes} successful writes, {equal} equal waits, {different} with a documented difference"
    );
    assert!(different * 5 < equal);
}
