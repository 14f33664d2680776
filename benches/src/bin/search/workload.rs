//! Draws a workload from a seed: a cluster, a data set, and groups of clients.
//!
//! The draws are independent, except where a combination is invalid or would exceed a bound. The names of the options
//! are those of the fields in benches/clients.

use std::fmt;

use serde_json::{Map, Value, json};
use trilith_testkit::Rng;

const GROUPS: usize = 3;
/// The most bytes, and the most puts, that load the live keys of a data set into all members together.
const DATA_BYTES_MAX: u64 = 48_000_000;
const DATA_PUTS_MAX: u64 = 100_000;
/// The most bytes that the open calls of a group read or write. etcd holds several times as much.
const OPEN_BYTES_MAX: u64 = 200_000_000;
/// Roughly the memory that etcd needs for a call, for a watcher, and for a pair beside its key and value.
const CALL_BYTES: u64 = 200_000;
const WATCHER_BYTES: u64 = 3_000;
const PAIR_BYTES: u64 = 200;
/// Below the default of `--max-request-bytes`.
const REQUEST_BYTES_MAX: u64 = 1_400_000;

/// Sizes of values: mostly small where their number matters, and often large for plain puts.
const VALUE_BYTES: [u64; 11] = [8, 100, 100, 100, 300, 1_000, 1_000, 4_000, 20_000, 100_000, 1_000_000];
const PUT_BYTES: [u64; 7] = [8, 300, 4_000, 20_000, 100_000, 1_000_000, 1_300_000];
/// A cluster gets at most one choice of each row.
const FLAGS: [&[&str]; 10] = [
    &["--max-request-bytes=10485760", "--max-request-bytes=104857600", "--max-request-bytes=1073741824"],
    &["--max-txn-ops=10000"],
    &["--max-concurrent-streams=100"],
    &["--quota-backend-bytes=8589934592"],
    &["--snapshot-count=1000", "--snapshot-count=100000"],
    &["--heartbeat-interval=50", "--heartbeat-interval=200"],
    &["--watch-progress-notify-interval=1s"],
    &["--backend-batch-interval=10ms", "--unsafe-no-fsync"],
    &["--metrics=extensive"],
    &["--log-level=error"],
];

/// Options for the clients, with their description. An option that is zero, false or empty is left out of both.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Options {
    pub(crate) json: Map<String, Value>,
    words: Vec<String>,
}

impl Options {
    /// Sets an option and returns its value. The value replaces `{}` in `words`.
    fn set<T>(&mut self, name: &str, value: T, words: &str) -> T
    where
        T: Copy + Default + PartialEq + ToString + Into<Value>,
    {
        if value != T::default() {
            self.json.insert(name.to_owned(), value.into());
            self.words.push(words.replace("{}", &value.to_string()));
        }
        value
    }

    fn number(&self, name: &str) -> u64 {
        self.json.get(name).and_then(Value::as_u64).unwrap_or(0)
    }

    fn has(&self, name: &str) -> bool {
        self.json.contains_key(name)
    }

    fn is(&self, kind: &str) -> bool {
        self.json["kind"] == kind
    }

    /// Whether a group must run for longer than the shortest lease.
    pub(crate) fn holds_leases(&self) -> bool {
        self.has("leases")
    }

    fn needs_history(&self) -> bool {
        self.has("oldRevision") || self.is("watch the history")
    }
}

/// Everything that a seed determines.
#[derive(Debug, PartialEq)]
pub(crate) struct Workload {
    pub(crate) members: u64,
    /// The delay between members, in each direction.
    pub(crate) peer_delay_ms: u64,
    pub(crate) tls: bool,
    pub(crate) flags: Vec<&'static str>,
    pub(crate) data: Options,
    pub(crate) groups: Vec<Options>,
}

impl Workload {
    pub(crate) fn draw(seed: u64) -> Workload {
        let rng = &mut Rng::new(seed);
        let members = rng.pick(&[1, 1, 1, 1, 1, 3, 3, 5]);
        let peer_delay_ms = if members > 1 { rng.pick(&[0, 0, 2, 15]) } else { 0 };
        let tls = rng.chance(30);
        let flags = FLAGS.iter().flat_map(|row| rng.chance(30).then(|| rng.pick(row))).collect();
        let data = draw_data(rng, members);

        let mut groups: Vec<Options> = Vec::new();
        while groups.len() < GROUPS {
            let draw = GroupDraw { rng: Rng::new(rng.next()), data: &data, group: Options::default() };
            let group = draw.finish(members);
            let breaks = |a: &Options, b: &Options| {
                a.is("compact") && (b.needs_history() || b.is("compact") || b.is("hash"))
            };
            if !groups.iter().any(|other| breaks(&group, other) || breaks(other, &group)) {
                groups.push(group);
            }
        }
        // Readers go first, so that they find the same data on both servers: the faster one accepts more writes.
        let writes = ["valueBytes", "puts", "deletes", "locks"];
        groups.sort_by_key(|group| writes.iter().any(|name| group.has(name)));
        for (group, name) in groups.iter_mut().zip('A'..) {
            group.json.insert("name".to_owned(), json!(name));
        }
        Workload { members, peer_delay_ms, tls, flags, data, groups }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut cluster = Options::default();
        cluster.set("members", self.members, "{} member(s)");
        cluster.set("distance", 2 * self.peer_delay_ms, "a round trip of {} ms apart");
        cluster.set("tls", self.tls, "clients use TLS");
        cluster.set("flags", self.flags.join(" ").as_str(), "{}");
        write!(f, "  cluster: {}\n  data: {}", cluster.words.join(", "), self.data.words.join(", "))?;
        for (group, name) in self.groups.iter().zip('A'..) {
            write!(f, "\n  {name}: {}", group.words.join(", "))?;
        }
        Ok(())
    }
}

/// The light clients that run beside the groups of every workload, each on its own connection.
pub(crate) fn bystanders() -> impl Iterator<Item = Value> {
    let bystanders = [
        ("get", 20, json!({"kind": "range", "span": "one key", "keysOnly": true})),
        ("get of 100 KB", 100, json!({"kind": "range", "span": "100 KB"})),
        ("watched put", 20, json!({"kind": "watch", "watchers": 1, "writers": 1, "valueBytes": 100})),
        ("put of 1 MB", 400, json!({"kind": "put", "target": "the same keys", "valueBytes": 1_000_000})),
    ];
    bystanders.into_iter().map(|(name, pause_ms, mut group)| {
        group["name"] = json!(format!("bystander's {name}"));
        group["pauseMs"] = json!(pause_ms);
        group["connections"] = json!(1);
        group["callers"] = json!(1);
        group
    })
}

fn draw_data(rng: &mut Rng, members: u64) -> Options {
    let (key_bytes, value_bytes) = (rng.pick(&[16, 16, 64, 64, 200, 1_000]), rng.pick(&VALUE_BYTES));
    let puts_max = |pair_bytes: u64| (DATA_BYTES_MAX / pair_bytes).min(DATA_PUTS_MAX) / members;
    let puts = puts_max(key_bytes + value_bytes);
    let versions = rng.pick(&[1, 1, 1, 2, 2, 5, 100]).min(puts);

    let mut data = Options::default();
    data.set("keys", rng.pick(&[10, 1_000, 10_000, 30_000, 100_000]).min(puts / versions), "{} keys");
    data.set("keyBytes", key_bytes, "{} bytes a key");
    data.set("valueBytes", value_bytes, "{} bytes a value");
    data.set("documents", rng.chance(60), "values are similar JSON documents");
    data.set("versions", versions, "{} version(s) of each");
    data.set("shuffled", rng.chance(50), "written in random order");
    // The clients delete batches of 100 keys.
    let deleted = rng.pick(&[0, 0, 1_000, 20_000, 100_000]).min(puts_max(key_bytes)) / 100 * 100;
    if data.set("deleted", deleted, "{} deleted keys") > 0 {
        data.set("deletedAt", rng.pick(&["before", "among", "after"]), "which sort {} the others");
    }
    data.set("compacted", rng.chance(15), "compacted");
    data.set("defragmented", rng.chance(40), "defragmented");
    data
}

/// Draws one group. The method for each kind of call returns the bytes that one such call reads or writes.
struct GroupDraw<'d> {
    rng: Rng,
    data: &'d Options,
    group: Options,
}

impl GroupDraw<'_> {
    fn number(&mut self, name: &str, choices: &[u64], words: &str) -> u64 {
        self.at_most(u64::MAX, name, choices, words)
    }

    fn at_most(&mut self, max: u64, name: &str, choices: &[u64], words: &str) -> u64 {
        self.group.set(name, self.rng.pick(choices).min(max.max(1)), words)
    }

    fn word(&mut self, name: &str, choices: &[&'static str], words: &str) -> &'static str {
        self.group.set(name, self.rng.pick(choices), words)
    }

    fn flag(&mut self, name: &str, percent: u64, words: &str) -> bool {
        self.group.set(name, self.rng.chance(percent), words)
    }

    fn finish(mut self, members: u64) -> Options {
        let (kind, draw): (_, fn(&mut Self) -> u64) = match self.rng.below(25) {
            0..6 => ("range", Self::range),
            6..8 => ("stream a range", Self::stream),
            8..11 => ("put", |draw| draw.puts(&[])),
            11..14 => ("transaction", Self::transaction),
            14 => ("put and delete", Self::put_and_delete),
            15..19 => ("watch", Self::watch),
            19 => ("watch the history", Self::watch_history),
            20 => ("create and cancel watchers", Self::create_and_cancel),
            21 => ("hold leases", Self::leases),
            22 => ("grant and revoke", Self::leases),
            23 => ("lock", Self::lock),
            _ => (
                self.rng.pick(&["compact", "compact", "defragment", "hash", "save a snapshot"]),
                Self::maintain,
            ),
        };
        self.group.set("kind", kind, "{}");
        let callers_max = OPEN_BYTES_MAX / draw(&mut self).max(CALL_BYTES);

        let connections = self.at_most(callers_max, "connections", &[1, 1, 4, 20, 50], "{} connection(s)");
        self.at_most(callers_max / connections, "callers", &[1, 1, 4, 32], "{} stream(s) on each");
        if members > 1 {
            self.flag("follower", 50, "at a follower");
        }
        if !self.group.has("pauseMs") && !self.group.holds_leases() {
            self.number("pauseMs", &[0, 0, 0, 0, 10, 100], "each caller calls every {} ms");
        }
        // The Go client needs a round trip for each new watcher of a stream.
        if kind != "watch" || self.group.number("watchers") <= 50 * connections {
            self.number("roundTripMs", &[0, 0, 0, 0, 0, 2, 30, 30], "over a round trip of {} ms");
            if self.rng.chance(20) {
                self.number(
                    "bytesPerSecond",
                    &[50_000, 50_000, 5_000_000],
                    "over links of {} bytes a second",
                );
            }
        }
        // A cancelled call of these kinds leaves it open which events, leases or locks exist.
        if !["watch", "hold leases", "lock"].contains(&kind) && self.rng.chance(20) {
            self.number("cancelMs", &[2, 30, 300], "callers cancel after {} ms");
        }
        self.group
    }

    fn pair_bytes(&self) -> u64 {
        self.data.number("keyBytes") + self.data.number("valueBytes") + PAIR_BYTES
    }

    fn data_bytes(&self) -> u64 {
        self.data.number("keys") * self.pair_bytes() + self.data.number("deleted") * PAIR_BYTES
    }

    /// The options that Range and RangeStream share.
    fn read(&mut self) -> u64 {
        let spans = ["one key", "100 keys", "from a random key", "all keys", "all keys", "all keys"];
        let span = self.word("span", &spans, "reads {}");
        self.number("limit", &[0, 0, 1, 500], "limit {}");
        self.flag("keysOnly", 30, "keys only");
        self.flag("countOnly", 20, "count only");
        self.flag("serializable", 30, "serializable");
        self.flag("oldRevision", 30, "at an old revision");
        match span {
            "one key" => self.pair_bytes(),
            "100 keys" if self.data.number("keys") > 100 => 100 * self.pair_bytes(),
            _ => self.data_bytes(),
        }
    }

    fn range(&mut self) -> u64 {
        let bytes = self.read();
        if self.rng.chance(50) {
            self.word("sortBy", &["key", "version", "creation", "modification", "value"], "sorted by {}");
            self.flag("descending", 50, "descending");
        }
        if self.rng.chance(20) {
            let filters =
                ["min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"];
            self.word("filter", &filters, "with {}");
        }
        bytes
    }

    fn stream(&mut self) -> u64 {
        self.number("chunkPauseMs", &[0, 0, 1_000], "pauses for {} ms after the first chunk");
        self.read()
    }

    /// The size of the values, and their number unless `counts` is empty.
    fn values(&mut self, sizes: &[u64], counts: &[u64]) -> u64 {
        let bytes = self.number("valueBytes", sizes, "values of {} bytes") + self.data.number("keyBytes");
        self.flag("prevKV", 30, "with previous values");
        let max = (REQUEST_BYTES_MAX / bytes).min(self.data.number("keys"));
        if counts.is_empty() { bytes } else { bytes * self.at_most(max, "puts", counts, "{} put(s) a call") }
    }

    fn puts(&mut self, counts: &[u64]) -> u64 {
        let target = self.word("target", &["the data set", "new keys", "the same keys"], "writes {}");
        let leased = self.flag("leased", 20, "with a lease");
        if target != "the data set" {
            return self.values(&PUT_BYTES, counts);
        }
        self.flag("ignoreValue", 20, "with ignore_value");
        self.flag("ignoreLease", if leased { 0 } else { 20 }, "with ignore_lease");
        // The data set keeps its size, on which the bounds of its readers depend.
        self.values(&[self.data.number("valueBytes")], counts)
    }

    fn transaction(&mut self) -> u64 {
        let mut bytes = 0;
        if self.rng.chance(70) {
            self.word(
                "compare",
                &["version", "creation", "modification", "value", "lease"],
                "compares the {}",
            );
            let of_all = self.flag("compareAll", 25, "of all keys");
            bytes += if of_all { self.data_bytes() } else { self.pair_bytes() };
            self.flag("fails", 25, "takes the failure branch");
        }
        let writes = self.rng.chance(70);
        if writes {
            bytes += self.puts(&[1, 1, 10, 100]);
            self.number("deletes", &[0, 0, 1, 10], "{} delete(s)");
        }
        if !writes || self.rng.chance(50) {
            bytes += self.range();
        }
        self.number("nesting", &[0, 0, 0, 1, 4], "nested {} deep");
        bytes
    }

    fn put_and_delete(&mut self) -> u64 {
        self.values(&VALUE_BYTES, &[1, 10, 100])
    }

    fn watch(&mut self) -> u64 {
        let event_bytes = self.values(&VALUE_BYTES, &[]);
        let writers = self.number("writers", &[1, 10, 10, 100], "{} writer(s)");
        let own_keys = self.flag("ownKeys", 30, "a key for each watcher");
        let max = if own_keys { u64::MAX } else { OPEN_BYTES_MAX / 10 / (writers * event_bytes) };
        self.at_most(max, "watchers", &[1, 30, 300, 1_000, 1_000, 3_000], "{} watcher(s)");
        self.flag("fragment", 20, "with fragments");
        self.flag("noPuts", 5, "puts are filtered out");
        self.flag("requestsProgress", 40, "with progress requests");
        event_bytes
    }

    fn watch_history(&mut self) -> u64 {
        self.flag("prevKV", 30, "with previous values");
        self.flag("fragment", 30, "with fragments");
        self.flag("noDeletes", 30, "deletes are filtered out");
        2 * self.data_bytes() * self.data.number("versions")
    }

    fn create_and_cancel(&mut self) -> u64 {
        self.flag("ownKeys", 70, "a key for each watcher");
        WATCHER_BYTES * self.number("watchers", &[1, 100, 5_000, 50_000], "{} watcher(s) a call")
    }

    fn leases(&mut self) -> u64 {
        let keys = self.number("puts", &[1, 1, 10, 100], "{} key(s) a lease");
        if self.group.is("hold leases") {
            self.at_most(20_000 / keys, "leases", &[10, 300, 3_000], "{} leases");
            self.flag("abandoned", 40, "never renewed");
        }
        keys * PAIR_BYTES
    }

    fn lock(&mut self) -> u64 {
        let has_directory = self.data.json.get("deletedAt").is_some_and(|place| place == "before");
        if self.number("locks", &[1, 1, 10, 1_000], "{} lock(s)") == 1
            && has_directory
            && self.flag("inDataSet", 70, "in the directory of the deleted keys")
        {
            return self.data.number("deleted") * PAIR_BYTES;
        }
        CALL_BYTES
    }

    /// An operator makes one such call at a time.
    fn maintain(&mut self) -> u64 {
        self.number("pauseMs", &[500], "every {} ms");
        OPEN_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn workloads() -> impl Iterator<Item = Workload> {
        trilith_testkit::seeds(0..3_000).map(Workload::draw)
    }

    #[test]
    fn a_seed_determines_its_workload_and_the_words_tell_workloads_apart() {
        assert!(workloads().eq(workloads()));
        assert_eq!(BTreeSet::from_iter(workloads().map(|workload| workload.to_string())).len(), 3_000);
    }

    #[test]
    fn workloads_are_valid_and_bounded() {
        for workload in workloads() {
            let Workload { data, groups, members, .. } = &workload;
            let puts = data.number("keys") * data.number("versions") * members;
            assert!((1..=DATA_PUTS_MAX).contains(&puts), "{workload}");
            assert!(puts * data.number("valueBytes") <= DATA_BYTES_MAX, "{workload}");
            let compacts = groups.iter().any(|group| group.is("compact"));
            for group in groups {
                let callers = group.number("connections") * group.number("callers");
                let request_bytes = group.number("puts").max(1) * group.number("valueBytes");
                assert!((1..=1_000).contains(&callers), "{workload}");
                assert!(request_bytes <= REQUEST_BYTES_MAX, "{workload}");
                assert!(callers * request_bytes <= OPEN_BYTES_MAX, "{workload}");
                assert!(!(compacts && group.needs_history()), "{workload}");
                assert!(*members > 1 || !group.has("follower"), "{workload}");
            }
        }
    }

    #[test]
    fn every_pair_of_a_ranges_options_is_drawn() {
        let groups = workloads().flat_map(|workload| workload.groups);
        let ranges = Vec::from_iter(groups.filter(|group| group.is("range")));
        let names = BTreeSet::from_iter(ranges.iter().flat_map(|range| range.json.keys()));
        assert_eq!(names.len(), 18, "{names:?}");
        for a in &names {
            for b in &names {
                assert!(ranges.iter().any(|range| range.has(a) && range.has(b)), "{a} with {b}");
            }
        }
    }

    #[test]
    fn the_clients_know_every_option_and_choice() {
        let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/clients")).unwrap();
        let source: String =
            files.map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap()).collect();
        let mut expected = BTreeSet::new();
        for options in workloads().flat_map(|workload| workload.groups.into_iter().chain([workload.data])) {
            for (name, value) in options.json.iter().filter(|(name, _)| *name != "name") {
                expected.insert(format!(".{}{}", name[..1].to_uppercase(), &name[1..]));
                expected.extend(value.is_string().then(|| value.to_string()));
            }
        }
        expected.retain(|text| !source.contains(text));
        assert_eq!(expected, BTreeSet::new());
    }
}
