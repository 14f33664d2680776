//! The commands of `benchmark` and their flags. Names and defaults are etcd's.

use trilith_gocompat::pflag::Kind::{Bool, Duration, Int, List, Str, Uint};
use trilith_gocompat::pflag::{Flag, flag, short};

use crate::commands::Path;

/// Identifies the function of a command.
#[derive(Clone, Copy)]
pub(super) enum Verb {
    Kubernetes,
    LeaseKeepalive,
    Put,
    Range,
    Stm,
    TxnMixed,
    TxnPut,
    Watch,
    WatchGet,
    WatchLatency,
}

pub(super) struct Command {
    pub(super) path: Path,
    pub(super) arguments: &'static str,
    pub(super) help: &'static str,
    pub(super) flags: &'static [Flag],
    /// None if the command sends no load.
    pub(super) verb: Option<Verb>,
}

const fn load(path: Path, verb: Verb, flags: &'static [Flag], help: &'static str) -> Command {
    Command { path, arguments: "", help, flags, verb: Some(verb) }
}

const fn other(path: Path, arguments: &'static str, help: &'static str) -> Command {
    Command { path, arguments, help, flags: &[], verb: None }
}

pub(super) static COMMANDS: &[Command] = &[
    other(&["completion"], " <shell>", "Prints the completion script for a shell"),
    other(&["help"], " [command]", "Shows the help for a command"),
    load(&["kubernetes"], Verb::Kubernetes, KUBERNETES_FLAGS, "Measures the load of Kubernetes' API server"),
    load(&["lease-keepalive"], Verb::LeaseKeepalive, &[RATE, TOTAL], "Measures lease renewals"),
    other(&["mvcc"], "", "Not available: it measures etcd's own storage engine"),
    load(&["put"], Verb::Put, PUT_FLAGS, "Measures puts"),
    Command { arguments: " key [end-range]", ..load(&["range"], Verb::Range, RANGE_FLAGS, "Measures reads") },
    load(&["stm"], Verb::Stm, STM_FLAGS, "Measures read-modify-write transactions"),
    load(&["txn-mixed"], Verb::TxnMixed, TXN_MIXED_FLAGS, "Measures a mix of reads and writes"),
    load(&["txn-put"], Verb::TxnPut, TXN_PUT_FLAGS, "Measures transactions of puts"),
    load(&["watch"], Verb::Watch, WATCH_FLAGS, "Measures watch creation and event throughput"),
    load(&["watch-get"], Verb::WatchGet, WATCH_GET_FLAGS, "Measures reads while watchers catch up"),
    load(&["watch-latency"], Verb::WatchLatency, WATCH_LATENCY_FLAGS, "Measures the delay of events"),
];

pub(super) static HELP_FLAG: &[Flag] = &[short('h', flag("help", Bool, "false", "show this help"))];
pub(super) static GLOBAL_FLAGS: &[Flag] = &[
    flag("auto-sync-interval", Duration, "0s", "time between updates of the endpoints from the member list"),
    flag("cacert", Str, "", "CA bundle for verifying server certificates"),
    flag("cert", Str, "", "certificate file of the client"),
    flag("clients", Uint, "1", "number of clients, each with one request in flight"),
    flag("conns", Uint, "1", "number of connections to each endpoint"),
    flag("csv-file", Str, "", "write the figures of each second to this CSV file"),
    flag("dial-timeout", Duration, "0s", "timeout for connecting (0s: 5s)"),
    flag("endpoints", List, "127.0.0.1:2379", "client endpoints of the cluster's members"),
    flag("histogram-file", Str, "", "write all latencies to this HdrHistogram log"),
    flag("insecure-skip-tls-verify", Bool, "false", "accept any server certificate"),
    flag("key", Str, "", "key file of the client's certificate"),
    flag("open-loop", Bool, "false", "keep the rate's schedule, and measure from when each request was due"),
    flag("plot-file", Str, "", "draw latency over time and by percentile to this SVG file"),
    flag("precise", Bool, "false", "print all digits of the figures"),
    flag("report-perfdash", Bool, "false", "write a Perfdash report to $ARTIFACTS or ./_artifacts"),
    flag("sample", Bool, "false", "also print the figures of each second"),
    flag("target-leader", Bool, "false", "connect only to the leader"),
    flag("user", Str, "", "user to authenticate, as name[:password]"),
];

const CONSISTENCY: Flag = flag("consistency", Str, "l", "linearizable (l) or serializable (s)");
const KEY_SIZE: Flag = flag("key-size", Int, "8", "key size in bytes");
const KEY_SPACE: Flag = flag("key-space-size", Int, "1", "number of different keys");
const PUT_RATE: Flag = flag("put-rate", Int, "0", "maximum puts per second (0: no limit)");
const PUT_TOTAL: Flag = flag("put-total", Int, "1000", "number of puts");
const RATE: Flag = flag("rate", Int, "0", "maximum requests per second (0: no limit)");
const SEQUENTIAL: Flag = flag("sequential-keys", Bool, "false", "use the keys in order instead of at random");
const STREAMS: Flag = flag("streams", Int, "10", "number of watch streams");
const TOTAL: Flag = flag("total", Int, "10000", "number of requests");
const VAL_SIZE: Flag = flag("val-size", Int, "8", "value size in bytes");

static KUBERNETES_FLAGS: &[Flag] = &[
    flag("compact-interval", Duration, "5m0s", "time between compactions (0s: none)"),
    flag("keys", Int, "3000", "objects of each resource"),
    flag("objects", Str, "", "file of values, as JSON lines with key and value (default: generated pods)"),
    flag("phases", List, "load,update,list", "phases to run, in order"),
    RATE,
    flag("resources", List, "pods", "resources, each with its own connections and watchers"),
    flag("seconds", Int, "20", "duration of the phases update and list"),
    flag("watchers", Int, "3", "watchers of each resource"),
];
pub(super) static PUT_FLAGS: &[Flag] = &[
    flag("check-hashkv", Bool, "false", "print the store's hash at the end"),
    flag("compact-index-delta", Int, "1000", "revisions that a compaction keeps"),
    flag("compact-interval", Duration, "0s", "time between compactions (0s: none)"),
    KEY_SIZE,
    KEY_SPACE,
    RATE,
    SEQUENTIAL,
    TOTAL,
    VAL_SIZE,
];
static RANGE_FLAGS: &[Flag] = &[
    CONSISTENCY,
    flag("count-only", Bool, "false", "read only the number of keys"),
    flag("keys-only", Bool, "false", "read no values"),
    flag("limit", Int, "0", "maximum keys in an answer (0: no limit)"),
    flag("paginate", Bool, "false", "read in pages of 10000 keys"),
    flag("prefix", Bool, "false", "read all keys that begin with the key"),
    RATE,
    flag("stream", Bool, "false", "read with RangeStream"),
    TOTAL,
];
static STM_FLAGS: &[Flag] = &[
    flag("isolation", Str, "r", "read committed (c), repeatable (r), serializable (s) or snapshot (ss)"),
    Flag { name: "keys", ..KEY_SPACE },
    flag("keys-per-txn", Int, "1", "keys that a transaction reads"),
    RATE,
    flag("stm-locker", Str, "stm", "lock around each transaction: stm (none), lock-client or lock-rpc"),
    TOTAL,
    flag("txn-wr-percent", Int, "50", "percentage of its keys that a transaction writes, rounded down"),
    VAL_SIZE,
];
static TXN_MIXED_FLAGS: &[Flag] = &[
    CONSISTENCY,
    flag("end-key", Str, "", "read only the keys before this one"),
    KEY_SIZE,
    KEY_SPACE,
    flag("limit", Int, "1000", "maximum keys in an answer (0: no limit)"),
    RATE,
    flag("rw-ratio", Str, "1", "reads per write, such as 0.25"),
    TOTAL,
    VAL_SIZE,
];
static TXN_PUT_FLAGS: &[Flag] =
    &[KEY_SIZE, KEY_SPACE, RATE, TOTAL, flag("txn-ops", Int, "1", "puts in a transaction"), VAL_SIZE];
static WATCH_FLAGS: &[Flag] = &[
    Flag { default: "32", ..KEY_SIZE },
    KEY_SPACE,
    PUT_RATE,
    PUT_TOTAL,
    SEQUENTIAL,
    STREAMS,
    flag("watch-per-stream", Int, "100", "watchers on each stream"),
    flag("watched-key-total", Int, "1", "number of watched keys"),
];
static WATCH_GET_FLAGS: &[Flag] = &[
    flag("events", Int, "8", "past events that each watcher receives"),
    Flag { default: "1", ..STREAMS },
    flag("watchers", Int, "10000", "number of watchers"),
];
static WATCH_LATENCY_FLAGS: &[Flag] = &[
    Flag { default: "32", ..KEY_SIZE },
    flag("prevkv", Bool, "false", "request the previous value with each event"),
    Flag { default: "100", ..PUT_RATE },
    PUT_TOTAL,
    STREAMS,
    Flag { default: "32", ..VAL_SIZE },
    flag("watchers-per-stream", Int, "10", "watchers on each stream"),
];
