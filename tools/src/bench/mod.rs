//! `benchmark`: etcd's load generator, with the same flags and report.
//!
//! It measures a closed loop: each of the `--clients` sends its next request when it has the answer to the previous
//! one. A single thread serves all connections, to take as little CPU time as possible from a server on the same
//! machine.

mod load;
mod report;

use std::io::IsTerminal;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::request_op::Request;

use crate::client::{Client, Config};
use crate::exit::Failure;
use crate::flags::Kind::{Bool, Duration as Time, Int, List, Text, Uint};
use crate::flags::{Flag, Flags, describe, first_positional, flag};
use crate::gotext::{duration, human_bytes};
use crate::login::Login;
use crate::transport::Tls;

use crate::terminal::{print_err, print_out};
use load::{Load, OpGenerator, key_of, random};

/// The limit for connecting, unless `--dial-timeout` is set.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit for requests that are not measured: status, hash and compaction.
const UNMEASURED_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

static GLOBAL_FLAGS: &[Flag] = &[
    flag("cacert", Text, "", "CA bundle for verifying server certificates"),
    flag("cert", Text, "", "certificate file of the client"),
    flag("clients", Uint, "1", "number of clients, each with one request in flight"),
    flag("conns", Uint, "1", "number of connections that the clients share"),
    flag("dial-timeout", Time, "0s", "timeout for connecting (0s: 5s)"),
    flag("endpoints", List, "127.0.0.1:2379", "client endpoints of the cluster's members"),
    flag("key", Text, "", "key file of the client's certificate"),
    flag("precise", Bool, "false", "print all digits of the figures"),
    flag("sample", Bool, "false", "also print the figures of each second"),
    flag("target-leader", Bool, "false", "connect only to the leader"),
    flag("user", Text, "", "user to authenticate, as name[:password]"),
];
static HELP_FLAG: &[Flag] = &[Flag { short: Some('h'), ..flag("help", Bool, "false", "show this help") }];
static PUT_FLAGS: &[Flag] = &[
    flag("check-hashkv", Bool, "false", "print the store's hash at the end"),
    flag("compact-index-delta", Int, "1000", "revisions that a compaction keeps"),
    flag("compact-interval", Time, "0s", "time between compactions (0s: none)"),
    flag("key-size", Int, "8", "key size in bytes"),
    flag("key-space-size", Int, "1", "number of different keys"),
    flag("rate", Int, "0", "maximum requests per second (0: no limit)"),
    flag("sequential-keys", Bool, "false", "use the keys in order instead of at random"),
    flag("total", Int, "10000", "number of requests"),
    flag("val-size", Int, "8", "value size in bytes"),
];
static RANGE_FLAGS: &[Flag] = &[
    flag("consistency", Text, "l", "linearizable (l) or serializable (s)"),
    flag("rate", Int, "0", "maximum requests per second (0: no limit)"),
    flag("total", Int, "10000", "number of requests"),
];
static TXN_PUT_FLAGS: &[Flag] = &[
    flag("key-size", Int, "8", "key size in bytes"),
    flag("key-space-size", Int, "1", "number of different keys"),
    flag("rate", Int, "0", "maximum transactions per second (0: no limit)"),
    flag("total", Int, "10000", "number of transactions"),
    flag("txn-ops", Int, "1", "puts in a transaction"),
    flag("val-size", Int, "8", "value size in bytes"),
];

static COMMANDS: [(&str, &str, &[Flag]); 3] = [
    ("put", "put [flags]", PUT_FLAGS),
    ("range", "range key [end-range] [flags]", RANGE_FLAGS),
    ("txn-put", "txn-put [flags]", TXN_PUT_FLAGS),
];

/// Runs `benchmark`. `args` does not include the program's name.
///
/// # Errors
/// Code 1: a flag is invalid, or there is no connection. Failed requests are not an error of the tool: the report
/// counts them.
pub fn run(mut args: Vec<Vec<u8>>) -> Result<(), Failure> {
    let Some(at) = first_positional(&args, &[GLOBAL_FLAGS, HELP_FLAG]) else {
        return print_out(help().as_bytes());
    };
    let name = args.remove(at);
    let Some((name, usage, own_flags)) =
        COMMANDS.iter().find(|command| command.0.as_bytes() == name.as_slice())
    else {
        let name = String::from_utf8_lossy(&name);
        return Err(Failure::error(format_args!("unknown command {name:?} for \"benchmark\"")));
    };
    let mut flags = Flags::new(&[own_flags, GLOBAL_FLAGS, HELP_FLAG]);
    let args = flags.parse(&args)?.args;
    if flags.bool("help") {
        let (own, global) = (describe(own_flags), describe(GLOBAL_FLAGS));
        return print_out(
            format!("Usage:\n  benchmark {usage}\n\nFlags:\n{own}\nGlobal flags:\n{global}").as_bytes(),
        );
    }
    let generator = match *name {
        "put" => put(&flags)?,
        "range" => range(&flags, &args)?,
        _ => txn_put(&flags)?,
    };
    let config = config(&flags)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime =
        runtime.map_err(|error| Failure::error(format_args!("cannot start the runtime: {error}")))?;
    runtime.block_on(Box::pin(measure(&flags, config, generator)))
}

/// Puts 8-byte keys with 256-byte values for `time`, as `benchmark put` does. Returns the puts per second.
pub(crate) async fn put_rate(
    endpoint: &str,
    clients: usize,
    connections: usize,
    time: Duration,
) -> Result<f64, Failure> {
    let mut flags = Flags::new(&[PUT_FLAGS, GLOBAL_FLAGS]);
    flags.parse(&[format!("--endpoints={endpoint}").into_bytes(), b"--val-size=256".to_vec()])?;
    let config = config(&flags)?;
    let mut open = Vec::new();
    for _ in 0..connections.max(1) {
        open.push(connect(&config).await?);
    }
    let (load, bar) = (Load { clients, total: u64::MAX, rate: 0 }, indicatif::ProgressBar::hidden());
    let _ = tokio::time::timeout(time, load::drive(&load, &open, put(&flags)?, &bar)).await;
    Ok(bar.position() as f64 / time.as_secs_f64())
}

fn help() -> String {
    let commands: String = COMMANDS.iter().map(|command| format!("  {}\n", command.1)).collect();
    format!(
        "A load generator for etcd's gRPC interface.\n\nCommands:\n{commands}\nGlobal flags:\n{}",
        describe(GLOBAL_FLAGS)
    )
}

fn config(flags: &Flags) -> Result<Config, Failure> {
    let dial_timeout = flags.duration("dial-timeout");
    let config = Config {
        endpoints: flags.list("endpoints").to_vec(),
        tls: Tls::from_flags(flags)?,
        login: Login::from_flags(flags)?,
        dial_timeout: if dial_timeout.is_zero() { DIAL_TIMEOUT } else { dial_timeout },
        command_timeout: UNMEASURED_REQUEST_TIMEOUT,
        keepalive_time: Duration::from_secs(30),
        keepalive_timeout: Duration::from_secs(20),
        max_request_bytes: usize::MAX,
        max_response_bytes: 0,
    };
    config.check()?;
    Ok(config)
}

/// Sends the load and prints the report. With `--compact-interval`, compacts the store meanwhile.
async fn measure(flags: &Flags, config: Config, generator: OpGenerator) -> Result<(), Failure> {
    let config = if flags.bool("target-leader") { leader(&config).await? } else { config };
    let at_least_one = |name| flags.size(name).max(1);
    let mut connections = Vec::new();
    for _ in 0..at_least_one("conns") {
        connections.push(connect(&config).await?);
    }
    let total = u64::try_from(flags.int("total")).unwrap_or(0);
    let load =
        Load { clients: at_least_one("clients"), total, rate: u64::try_from(flags.int("rate")).unwrap_or(0) };
    let bar = indicatif::ProgressBar::new(total);
    if !std::io::stderr().is_terminal() {
        bar.set_draw_target(indicatif::ProgressDrawTarget::hidden());
    }
    let compaction_client = &connections[0];
    let compactions = async {
        if flags.has("compact-interval") && !flags.duration("compact-interval").is_zero() {
            compact_periodically(flags, compaction_client).await;
        }
        std::future::pending::<()>().await;
    };
    let recorder = tokio::select! {
        recorder = load::drive(&load, &connections, generator, &bar) => recorder,
        () = compactions => unreachable!("the compactions never end"),
    };
    bar.finish_and_clear();
    let report = recorder.report(flags.bool("precise"), flags.bool("sample"));
    print_out(format!("{report}\n").as_bytes())?;
    if flags.has("check-hashkv") && flags.bool("check-hashkv") {
        check_hash(&config).await?;
    }
    Ok(())
}

async fn connect(config: &Config) -> Result<Client, Failure> {
    let outcome = config.connect(Instant::now() + config.dial_timeout).await;
    outcome.map_err(|failure| Failure::error(format_args!("dial error: {}", failure.text)))
}

/// Finds the endpoint of the leader. Returns the settings for it.
async fn leader(config: &Config) -> Result<Config, Failure> {
    for endpoint in &config.endpoints {
        let only = config.only(endpoint);
        let client = connect(&only).await?;
        let status =
            client.call(client.maintenance().status(pb::StatusRequest {})).await.map_err(Failure::error)?;
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            return Ok(only);
        }
    }
    Err(Failure::error("none of the endpoints is the leader"))
}

fn put(flags: &Flags) -> Result<OpGenerator, Failure> {
    let keys = Keys::read(flags)?;
    let value = keys.value.clone();
    let sequential = flags.bool("sequential-keys");
    Ok(Arc::new(move |at| {
        let number = if sequential { at } else { random(at) } % keys.space;
        load::Op::Put(pb::PutRequest { key: keys.key(number), value: value.clone(), ..Default::default() })
    }))
}

fn txn_put(flags: &Flags) -> Result<OpGenerator, Failure> {
    let keys = Keys::read(flags)?;
    let value = keys.value.clone();
    let wanted = flags.int("txn-ops");
    let ops = u64::try_from(wanted).ok().filter(|ops| (1..=keys.space).contains(ops)).ok_or_else(|| {
        let space = keys.space;
        Failure::error(format_args!(
            "expected --txn-ops between 1 and --key-space-size ({space}), got ({wanted})"
        ))
    })?;
    Ok(Arc::new(move |at| {
        let put = |nth: u64| {
            let key = keys.key(at.wrapping_mul(ops).wrapping_add(nth) % keys.space);
            let put = pb::PutRequest { key, value: value.clone(), ..Default::default() };
            pb::RequestOp { request: Some(Request::RequestPut(put)) }
        };
        load::Op::Txn(pb::TxnRequest { success: (0..ops).map(put).collect(), ..Default::default() })
    }))
}

fn range(flags: &Flags, args: &[Vec<u8>]) -> Result<OpGenerator, Failure> {
    let (key, range_end) = match args {
        [key] => (key.clone(), Vec::new()),
        [key, end] => (key.clone(), end.clone()),
        _ => return Err(Failure::error("range needs a key and an optional range end")),
    };
    let serializable = match flags.text("consistency") {
        "l" => false,
        "s" => true,
        other => return Err(Failure::error(format_args!("expected --consistency l or s, got ({other})"))),
    };
    print_out(
        format!("bench with {} range\n", if serializable { "serializable" } else { "linearizable" })
            .as_bytes(),
    )?;
    let request =
        pb::RangeRequest { key: key.into(), range_end: range_end.into(), serializable, ..Default::default() };
    Ok(Arc::new(move |_| load::Op::Range(request.clone())))
}

/// The keys and the value that a load writes.
struct Keys {
    size: usize,
    space: u64,
    value: Bytes,
}

impl Keys {
    fn read(flags: &Flags) -> Result<Keys, Failure> {
        let wanted = flags.int("key-space-size");
        let space = u64::try_from(wanted).ok().filter(|space| *space > 0);
        let space = space.ok_or_else(|| {
            Failure::error(format_args!("expected positive --key-space-size, got ({wanted})"))
        })?;
        let size = flags.size("key-size");
        if key_of(space - 1, size).is_none() {
            let text = format_args!("--key-size {size} is too small for {space} different keys");
            return Err(Failure::error(text));
        }
        let value: Vec<u8> = (0..flags.size("val-size") as u64).map(|at| random(at) as u8).collect();
        Ok(Keys { size, space, value: value.into() })
    }

    fn key(&self, number: u64) -> Bytes {
        key_of(number, self.size).expect("`read` checked that the largest number fits").into()
    }
}

/// Compacts the store regularly, and keeps the last `--compact-index-delta` revisions. Failures are reported and do
/// not end the loop.
async fn compact_periodically(flags: &Flags, client: &Client) {
    loop {
        tokio::time::sleep(flags.duration("compact-interval")).await;
        let outcome = async {
            let request = pb::RangeRequest { key: "foo".into(), ..Default::default() };
            let answer = client.kv().range(request).await?.into_inner();
            let revision = answer.header.unwrap_or_default().revision - flags.int("compact-index-delta");
            if revision > 0 {
                client.kv().compact(pb::CompactionRequest { revision, physical: false }).await?;
            }
            Ok::<(), tonic::Status>(())
        };
        if let Err(status) = outcome.await {
            print_err(format_args!("compaction failed: {}", crate::client::status_text(&status)));
        }
    }
}

async fn check_hash(config: &Config) -> Result<(), Failure> {
    let endpoint = &config.endpoints[0];
    let client = connect(&config.only(endpoint)).await?;
    let started = Instant::now();
    let hash = client.call(client.maintenance().hash_kv(pb::HashKvRequest { revision: 0 })).await;
    let hash = hash.map_err(|text| {
        Failure::error(format_args!("Failed to get the hashkv of endpoint {endpoint} ({text})"))
    })?;
    let took = duration(started.elapsed());
    let status = client.call(client.maintenance().status(pb::StatusRequest {})).await;
    let status = status.map_err(|text| {
        Failure::error(format_args!("Failed to get the status of endpoint {endpoint} ({text})"))
    })?;
    let size = human_bytes(u64::try_from(status.db_size).unwrap_or(0));
    let text = format!(
        "HashKV Summary:\n\tHashKV: {}\n\tEndpoint: {endpoint}\n\
         \tTime taken to get hashkv: {took}\n\tDB size: {size}\n",
        hash.hash
    );
    print_out(text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(table: &'static [Flag], line: &str) -> Flags {
        let mut flags = Flags::new(&[table, GLOBAL_FLAGS, HELP_FLAG]);
        flags
            .parse(&line.split_whitespace().map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>())
            .unwrap();
        flags
    }

    #[test]
    fn every_command_has_valid_default_flags() {
        for (name, usage, table) in COMMANDS {
            assert!(usage.starts_with(name) && !parsed(table, "").bool("help"));
        }
    }

    #[test]
    fn puts_have_the_requested_sizes() {
        let make =
            put(&parsed(PUT_FLAGS, "--key-size 10 --val-size 300 --key-space-size 5 --sequential-keys"))
                .unwrap();
        let keys: Vec<Bytes> = (0..10)
            .map(|at| match make(at) {
                load::Op::Put(put) => {
                    assert_eq!((put.key.len(), put.value.len()), (10, 300));
                    put.key
                }
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(keys[..5], keys[5..]);
        assert_eq!(std::collections::HashSet::<_>::from_iter(&keys).len(), 5);
        let make = txn_put(&parsed(TXN_PUT_FLAGS, "--txn-ops 3 --key-space-size 4")).unwrap();
        assert!(matches!(make(7), load::Op::Txn(txn) if txn.success.len() == 3 && txn.compare.is_empty()));
    }

    #[test]
    fn impossible_loads_are_refused() {
        for (outcome, part) in [
            (put(&parsed(PUT_FLAGS, "--key-space-size 0")), "expected positive --key-space-size, got (0)"),
            (put(&parsed(PUT_FLAGS, "--key-size 1 --key-space-size 65")), "--key-size 1 is too small"),
            (txn_put(&parsed(TXN_PUT_FLAGS, "--txn-ops 2")), "--txn-ops"),
            (range(&parsed(RANGE_FLAGS, "--consistency x"), &[b"a".to_vec()]), "--consistency"),
            (range(&parsed(RANGE_FLAGS, ""), &[]), "range needs a key"),
        ] {
            let failure = outcome.err().unwrap();
            assert!(failure.code == 1 && failure.text.contains(part), "{failure:?}");
        }
        assert!(put(&parsed(PUT_FLAGS, "--key-size 1 --key-space-size 64")).is_ok());
        assert!(config(&parsed(PUT_FLAGS, "--user root:pw")).is_ok());
    }
}
