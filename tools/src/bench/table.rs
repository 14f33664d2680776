//! The commands of `benchmark` and their flags. Names and defaults are etcd's.

use futures_util::future::LocalBoxFuture;
use trilith_gocompat::pflag::Kind::{Bool, Duration, Int, List, Str, Uint};
use trilith_gocompat::pflag::{Flag, FlagSet, flag};

use super::{kubernetes, kv, lease, stm, watch};
use crate::commands;
use crate::exit::Failure;

/// The function that sends a load. It takes the flags and the arguments.
type Action = for<'a> fn(&'a FlagSet, &'a [Vec<u8>]) -> LocalBoxFuture<'a, Result<(), Failure>>;

/// A command. It has no action if it sends no load.
pub(super) type Command = commands::Command<Option<Action>>;

const fn load(name: &'static str, help: &'static str, flags: &'static [Flag], action: Action) -> Command {
    Command::new(name, help, flags, Some(action))
}

pub(super) static COMMANDS: &[Command] = &[
    Command::new("completion <shell>", "Prints the completion script for a shell", &[], None),
    Command::new("help [command]", "Shows the help for a command", &[], None),
    load("kubernetes", "Measures the load of Kubernetes' API server", KUBERNETES_FLAGS, |flags, _| {
        Box::pin(kubernetes::kubernetes(flags))
    }),
    load("lease-keepalive", "Measures lease renewals", &[RATE, TOTAL], |flags, _| {
        Box::pin(lease::keepalive(flags))
    }),
    Command::new("mvcc", "Not available: it measures etcd's own storage engine", &[], None),
    load("put", "Measures puts", PUT_FLAGS, |flags, _| Box::pin(kv::put(flags))),
    Command {
        usage: "range key [end-range]",
        ..load("range", "Measures reads", RANGE_FLAGS, |flags, args| Box::pin(kv::range(flags, args)))
    },
    load("stm", "Measures read-modify-write transactions", STM_FLAGS, |flags, _| Box::pin(stm::stm(flags))),
    load("txn-mixed", "Measures a mix of reads and writes", TXN_MIXED_FLAGS, |flags, _| {
        Box::pin(kv::txn_mixed(flags))
    }),
    load("txn-put", "Measures transactions of puts", TXN_PUT_FLAGS, |flags, _| Box::pin(kv::txn_put(flags))),
    load("watch", "Measures watch creation and event throughput", WATCH_FLAGS, |flags, _| {
        Box::pin(watch::watch(flags))
    }),
    load("watch-get", "Measures reads while watchers catch up", WATCH_GET_FLAGS, |flags, _| {
        Box::pin(watch::get(flags))
    }),
    load("watch-latency", "Measures the delay of events", WATCH_LATENCY_FLAGS, |flags, _| {
        Box::pin(watch::latency(flags))
    }),
];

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
