//! Draws what clients hold and do, and lets them loose on one member with a memory limit.
//!
//! After each group of clients, the member must be alive, its resident set must agree with its own account, and a
//! bystander must be served. The groups themselves may be refused or disconnected. `groups` has their loads, and
//! `target` runs the member. The fixed rounds of the other modules come last.

mod audit;
mod burst;
mod crowd;
mod fan_out;
mod fast_writer;
mod groups;
mod large_reads;
mod multiplexed;
mod observers;
mod old_roots;
mod operators;
mod queued_reads;
mod refused;
mod relayed;
mod snapshots;
mod target;
mod upstream;
mod v2;
mod waiters;

use std::path::Path;
use std::time::Duration;

use tokio::time::timeout;
use trilith_proto::etcdserverpb::*;
use trilith_system::client::{Client, path};
use trilith_system::member::cleared_path;
use trilith_system::{Result, block_on, eventually};
use trilith_testkit::Rng;

use audit::Audit;
use groups::{Group, Kind, watch_request};
use target::Target;

const MIB: u64 = 1 << 20;
const BYSTANDER_WATCHERS: usize = 20;
const BYSTANDER_TIMEOUT: Duration = Duration::from_secs(20);
const FIXED_ROUND_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The number of random rounds, each with a new member. Eleven rounds have every kind of load.
    #[arg(long, default_value_t = 22)]
    members: usize,
    /// Memory limit of the member, in MiB.
    #[arg(long, default_value_t = 256)]
    memory_mib: u64,
    /// Time limit for each group of clients, in seconds. It keeps what it has by then.
    #[arg(long, default_value_t = 60)]
    group_seconds: u64,
    /// Skips most of the fixed rounds, which take 20 minutes on a debug build.
    #[arg(long, conflicts_with = "round")]
    short: bool,
    /// Runs only the round with this number, as when it has failed.
    #[arg(long)]
    round: Option<usize>,
}

enum Load {
    Groups(Vec<Group>),
    GatewayLeak,
    ProxyLeak,
    StalledSnapshots,
    FanOut,
    ProxyFanOut,
    ProxyObservers,
    ProxyResumption,
    ProxyGets,
    ProxyTokens,
    ProxyPause,
    GatewayFanOut,
    ObserverLeak,
    Burst { uses_tls: bool },
    MultiplexedLeak,
    MultiplexedBurst,
    ProxyJsonGets,
    MultiplexedUnread,
    V2Waiters,
    LeaseKeys,
    MultiplexedWatchers,
    ProxyReplacements,
    OldRoots,
    QueuedReads,
    OperatorCalls,
    UnreadMetrics,
    LockWaits,
    QueuedLogins,
    ImplicitLeases,
    RefusedStreams,
    MultiplexedRenewals,
    MultiplexedCalls,
    GatewayCampaigns,
    TxnBurst,
    LargeReads,
    UnreadValues,
    UnreadSwaps,
    Hashes,
    CrowdedGets,
    CrowdedPuts,
}

const FIXED_LOADS: [Load; 40] = [
    Load::GatewayLeak,
    Load::ProxyLeak,
    Load::StalledSnapshots,
    Load::FanOut,
    Load::ObserverLeak,
    Load::ProxyFanOut,
    Load::ProxyObservers,
    Load::ProxyResumption,
    Load::ProxyGets,
    Load::ProxyTokens,
    Load::ProxyPause,
    Load::GatewayFanOut,
    Load::Burst { uses_tls: false },
    Load::Burst { uses_tls: true },
    Load::MultiplexedLeak,
    Load::MultiplexedBurst,
    Load::ProxyJsonGets,
    Load::MultiplexedUnread,
    Load::V2Waiters,
    Load::LeaseKeys,
    Load::MultiplexedWatchers,
    Load::ProxyReplacements,
    Load::OldRoots,
    Load::QueuedReads,
    Load::OperatorCalls,
    Load::UnreadMetrics,
    Load::LockWaits,
    Load::QueuedLogins,
    Load::ImplicitLeases,
    Load::RefusedStreams,
    Load::MultiplexedRenewals,
    Load::MultiplexedCalls,
    Load::GatewayCampaigns,
    Load::TxnBurst,
    Load::LargeReads,
    Load::UnreadValues,
    Load::UnreadSwaps,
    Load::Hashes,
    Load::CrowdedGets,
    Load::CrowdedPuts,
];

impl Load {
    fn draw(round: usize, rng: &mut Rng) -> Load {
        let mut groups = vec![Group::draw(Kind::ALL[round % Kind::ALL.len()], rng)];
        if rng.one_in(2) {
            groups.push(Group::draw(rng.pick(&Kind::ALL), rng));
        }
        Load::Groups(groups)
    }

    /// A short run keeps one fixed round each for the gateway, the proxy, JSON over HTTP/2, the v2 API, pinned roots
    /// and a crowd.
    fn is_in_short_run(&self) -> bool {
        matches!(
            self,
            Load::Groups(_)
                | Load::GatewayLeak
                | Load::ProxyObservers
                | Load::MultiplexedLeak
                | Load::V2Waiters
                | Load::OldRoots
                | Load::CrowdedGets
        )
    }

    /// A small member would refuse some loads before they could fill the proxy. Leases fill a large one slowly, and
    /// so does the writer of a debug build.
    fn member_limit(&self, limit_bytes: u64) -> u64 {
        match self {
            Load::ProxyGets
            | Load::ProxyJsonGets
            | Load::ProxyTokens
            | Load::ProxyPause
            | Load::ProxyReplacements => 8 * limit_bytes,
            Load::ImplicitLeases | Load::UnreadSwaps | Load::Hashes => limit_bytes / 2,
            _ => limit_bytes,
        }
    }

    fn title(&self) -> &'static str {
        match self {
            Load::Groups(_) => "random groups",
            Load::GatewayLeak => "a leak through the gateway",
            Load::StalledSnapshots => "stalled snapshots",
            Load::FanOut => "writes that wake all streams",
            Load::ProxyFanOut => "a write that wakes all streams of the proxy",
            Load::ProxyObservers => "a write that wakes all observers of the proxy",
            Load::ProxyResumption => "watchers that resume at the proxy all at once",
            Load::ProxyGets => "thousands of large gets through the proxy at once",
            Load::ProxyTokens => "a write that wakes the proxy's watchers, each with its own token",
            Load::ProxyPause => "a paused client of the proxy with many ranges",
            Load::GatewayFanOut => "a write that wakes stalled clients of the gateway",
            Load::ObserverLeak => "leaked observers of large values",
            Load::MultiplexedLeak => "a leak in JSON over HTTP/2",
            Load::MultiplexedWatchers => "watchers in JSON on many requests of one connection",
            Load::ProxyReplacements => "replaced watchers in the proxy",
            Load::OldRoots => "unread watch responses across compactions",
            Load::QueuedReads => "more lists than the member can answer, beside a writer",
            Load::OperatorCalls => "unread lists of watchers and roles, and unread diagnoses",
            Load::UnreadMetrics => "unread pages of metrics",
            Load::LockWaits => "waits for a lock whose key has a large value",
            Load::QueuedLogins => "queued logins of a user with many roles",
            Load::ImplicitLeases => "leases that an election grants",
            Load::RefusedStreams => "refused streams of clients that then stay idle",
            Load::MultiplexedRenewals => "bursts of renewals on streams in JSON",
            Load::MultiplexedCalls => "a long series of calls in JSON",
            Load::GatewayCampaigns => "campaigns with large values through the gateway",
            Load::LargeReads => "a long series of large gets, and many streams of ranges",
            Load::UnreadValues => "thousands of unread responses with a large value",
            Load::UnreadSwaps => "unread previous values of short puts",
            Load::Hashes => "overlapping hashes beside a writer",
            Load::CrowdedGets => "thousands of clients each send a burst of gets",
            Load::CrowdedPuts => "thousands of clients each send a burst of puts, and stay",
            Load::TxnBurst => "bursts of transactions with many gets",
            Load::MultiplexedBurst => "bursts in JSON over HTTP/2",
            Load::ProxyJsonGets => "thousands of stalled gets in JSON through the proxy",
            Load::MultiplexedUnread => "unread pages over HTTP/2",
            Load::V2Waiters => "a write that wakes all waiters of the v2 API",
            Load::LeaseKeys => "thousands of lists of a lease's keys at once",
            Load::ProxyLeak => "a leak through the proxy",
            Load::Burst { uses_tls: false } => "thousands of clients put and get at once, without TLS",
            Load::Burst { uses_tls: true } => "thousands of clients put and get at once, with TLS",
        }
    }

    async fn run(&self, args: &Args, target: &Target) -> Result<()> {
        println!("    {}", self.title());
        let round = async {
            match self {
                Load::Groups(groups) => play(args, target, groups).await,
                Load::GatewayLeak => relayed::leak_through_gateway(target, args.memory_mib).await,
                Load::StalledSnapshots => snapshots::stall(target).await,
                Load::FanOut => fan_out::wake_all(target, args.memory_mib).await,
                Load::ProxyFanOut => fan_out::wake_proxy_clients(target).await,
                Load::ProxyObservers => fan_out::wake_proxy_observers(target).await,
                Load::ProxyResumption => fan_out::resume_proxy_clients(target, args.memory_mib).await,
                Load::ProxyGets => upstream::get_at_once(target, args.memory_mib).await,
                Load::ProxyTokens => upstream::wake_tokens(target).await,
                Load::ProxyPause => upstream::pause_many_ranges(target, args.memory_mib).await,
                Load::GatewayFanOut => fan_out::wake_json_clients(target, args.memory_mib).await,
                Load::ObserverLeak => observers::leak(target, args.memory_mib).await,
                Load::MultiplexedLeak => multiplexed::leak(target, args.memory_mib).await,
                Load::MultiplexedWatchers => multiplexed::spread_watchers(target).await,
                Load::ProxyReplacements => relayed::replace_through_proxy(target).await,
                Load::OldRoots => old_roots::pin_across_compactions(target, args.memory_mib).await,
                Load::QueuedReads => queued_reads::pin_while_queued(target, args.memory_mib).await,
                Load::OperatorCalls => operators::leave_unread(target, args.memory_mib).await,
                Load::UnreadMetrics => operators::leave_metrics_unread(target).await,
                Load::LockWaits => waiters::wait_for_lock(target, args.memory_mib).await,
                Load::QueuedLogins => waiters::wait_for_login(target, args.memory_mib).await,
                Load::ImplicitLeases => waiters::leak_implicit_leases(target, args.memory_mib).await,
                Load::RefusedStreams => refused::open_streams(target, args.memory_mib).await,
                Load::MultiplexedRenewals => multiplexed::renew_in_bursts(target).await,
                Load::MultiplexedCalls => multiplexed::call_beside_watches(target).await,
                Load::GatewayCampaigns => relayed::campaign_through_gateway(target, args.memory_mib).await,
                Load::LargeReads => large_reads::repeat(target, args.memory_mib).await,
                Load::UnreadValues => burst::leave_values_unread(target, args.memory_mib).await,
                Load::UnreadSwaps => fast_writer::leave_swaps_unread(target, args.memory_mib).await,
                Load::Hashes => fast_writer::hash_often(target, args.memory_mib).await,
                Load::CrowdedGets => crowd::get_in_bursts(target, args.memory_mib).await,
                Load::CrowdedPuts => crowd::put_in_bursts(target, args.memory_mib).await,
                Load::TxnBurst => burst::read_in_transactions(target, args.memory_mib).await,
                Load::MultiplexedBurst => multiplexed::burst(target, args.memory_mib).await,
                Load::ProxyJsonGets => upstream::stall_json_gets(target, args.memory_mib).await,
                Load::MultiplexedUnread => multiplexed::leave_unread(target, args.memory_mib).await,
                Load::V2Waiters => v2::wake_waiters(target, args.memory_mib).await,
                Load::LeaseKeys => burst::list_lease_keys(target, args.memory_mib).await,
                Load::ProxyLeak => relayed::leak_through_proxy(target, args.memory_mib).await,
                Load::Burst { uses_tls } => burst::put_at_once(target, args.memory_mib, *uses_tls).await,
            }
        };
        match self {
            // Each group has its own time limit.
            Load::Groups(_) => round.await,
            _ => timeout(FIXED_ROUND_TIMEOUT, round).await?,
        }
    }
}

pub(crate) fn run(args: &Args, server: &Path, dir: &Path, seed: u64) -> Result<()> {
    let mut rng = Rng::new(seed);
    let mut loads: Vec<_> = (0..args.members).map(|round| Load::draw(round, &mut rng)).collect();
    loads.extend(FIXED_LOADS);

    let mut rounds = 0;
    let mut failures = 0;
    for (round, load) in loads.iter().enumerate() {
        let io_threads = rng.pick(&[1, 4]);
        if args.round.is_some_and(|only| only != round) || (args.short && !load.is_in_short_run()) {
            continue;
        }
        rounds += 1;
        println!("  round {round}, with {io_threads} I/O threads:");

        let dir = cleared_path(dir, &format!("round-{round}"))?;
        // A runtime of its own ends the connections of a round.
        let outcome = block_on(async {
            let limit = args.memory_mib * MIB;
            let mut target = Target::start(server, &dir, load.member_limit(limit), limit, io_threads).await?;
            let outcome = load.run(args, &target).await;
            // The death of the member explains any other error.
            target.check_alive().and(outcome)
        });
        match outcome {
            Ok(()) => std::fs::remove_dir_all(&dir)?,
            Err(error) => {
                println!("    FAILED: {error}");
                failures += 1;
            }
        }
    }

    if failures > 0 {
        return Err(format!("{failures} of {rounds} rounds failed").into());
    }
    println!("killtest: {rounds} rounds of holders under {} MiB", args.memory_mib);
    Ok(())
}

async fn play(args: &Args, target: &Target, groups: &[Group]) -> Result<()> {
    let bystander = target.dialer.connect(false).await?;
    let mut audit = Audit::begin(target)?;
    let mut holdings = Vec::new();

    for group in groups {
        println!("    {group:?}");
        holdings.push(group.run(&target.dialer, Duration::from_secs(args.group_seconds)).await);

        // A member closes no connection for being idle, and cannot take back a lease. If those alone fill it, new
        // clients wait.
        let fills_memory =
            group.kind == Kind::Connections || (group.kind == Kind::Leases && group.clients > 40);
        let accepts_clients = holdings.len() == 1 && !fills_memory;
        let serve_bystanders = async {
            serve(bystander.clone()).await?;
            if accepts_clients {
                serve(target.dialer.connect(group.uses_tls).await?).await?;
                target.get_through_gateway().await?;
            }
            Result::Ok(())
        };
        let served =
            timeout(BYSTANDER_TIMEOUT, serve_bystanders).await.unwrap_or_else(|error| Err(error.into()));
        served.map_err(|error| format!("a bystander was not served: {error}"))?;
        audit.check().await?;
    }
    Ok(())
}

/// Waits until the member has recovered from a shortage, and serves a new client.
async fn serve_new_client(target: &Target) -> Result<()> {
    let is_served = async || Ok(serve(target.dialer.connect(false).await?).await.is_ok());
    timeout(BYSTANDER_TIMEOUT, eventually("a new client is served", is_served)).await?
}

/// Does what a small application does: watches, writes under a lease, and reads.
async fn serve(mut client: Client) -> Result<()> {
    let key = |number: usize| format!("/bystander/{number}");
    let mut stream = client.stream(path::WATCH).await?;
    for number in 0..BYSTANDER_WATCHERS {
        stream.send(&watch_request(key(number)))?;
        match stream.next::<WatchResponse>().await? {
            Ok(Some(response)) if !response.canceled => {}
            refusal => return Err(format!("watcher {number}: {refusal:?}").into()),
        }
    }

    let lease: LeaseGrantResponse =
        client.call(path::LEASE_GRANT, &LeaseGrantRequest { ttl: 600, id: 0 }).await?;
    let value = Rng::new(1).bytes(100_000);
    let put = PutRequest { key: key(0).into(), value: value.into(), lease: lease.id, ..Default::default() };
    let _: PutResponse = client.call(path::PUT, &put).await?;

    let found: RangeResponse =
        client.call(path::RANGE, &RangeRequest { key: put.key, ..Default::default() }).await?;
    match stream.next::<WatchResponse>().await? {
        Ok(Some(response)) if response.events.len() == 1 && found.count == 1 => Ok(()),
        _ => Err("its put was not read, or not watched".into()),
    }
}
