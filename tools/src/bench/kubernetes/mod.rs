//! `kubernetes`: the requests of Kubernetes' API server, in three phases that create, update and list objects.

mod generate;
mod objects;
mod resource;

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};
use tonic::Status;
use trilith_gocompat::pflag::FlagSet;
use trilith_proto::etcdserverpb as pb;

use super::output::Section;
use super::setup::{Bench, MAX_CONCURRENCY, number, periodically};
use super::watch::Watches;
use crate::client::status_failure;
use crate::exit::Failure;
use crate::load::{Load, Pool, Recorder, Schedule, Turn, alongside, random};

use resource::Resource;

const PHASES: [&str; 3] = ["load", "update", "list"];
const KEYS_MAX: u64 = 100_000_000;
const SECONDS_MAX: u64 = 365 * 86_400;
const GENERATED_OBJECTS: u64 = 1500;
/// One turn in this many deletes an object and creates it again. That leaves 90 % of the writes to updates.
const TURNS_PER_REPLACEMENT: u64 = 19;
const KEY_LIST_INTERVAL: Duration = Duration::from_secs(60);
/// The time between two consistent lists that the API server answers from its cache.
const CACHED_LIST_INTERVAL: Duration = Duration::from_secs(1);

/// A run, with its flags checked.
struct Run<'a> {
    bench: Bench<'a>,
    resources: Vec<Resource>,
    keys: u64,
    watchers: u64,
    time: Duration,
    compact_interval: Duration,
}

pub(super) async fn kubernetes(flags: &FlagSet) -> Result<(), Failure> {
    let (phases, names) = (flags.list("phases"), flags.list("resources"));
    if let Some(phase) = phases.iter().find(|phase| !PHASES.contains(&phase.as_str())) {
        return Err(Failure::error(format_args!(
            "expected --phases of load, update and list, got {phase:?}"
        )));
    }
    if names.is_empty() || (1..names.len()).any(|at| names[..at].contains(&names[at])) {
        return Err(Failure::error("expected at least one name in --resources, and each only once"));
    }
    let keys = number(flags, "keys", 1..=KEYS_MAX / names.len() as u64)?;
    let watchers = number(flags, "watchers", 0..=MAX_CONCURRENCY)?;
    let time = Duration::from_secs(number(flags, "seconds", 1..=SECONDS_MAX)?);
    let values = match flags.string("objects") {
        "" => vec![(0..GENERATED_OBJECTS).map(generate::pod).collect(); names.len()],
        path => objects::read(path, names)?,
    };

    let (bench, mut resources) = (Bench::open(flags).await?, Vec::new());
    for (name, values) in names.iter().zip(values) {
        let pool = Pool::open(&bench.config, flags.size("conns")).await?;
        resources.push(Resource::new(name, keys as usize, values, pool));
    }
    let run =
        Run { bench, resources, keys, watchers, time, compact_interval: flags.duration("compact-interval") };

    let mut sections = Vec::new();
    for phase in phases {
        let syncing =
            async { drop(join_all(run.resources.iter().map(|one| run.bench.auto_sync(&one.pool))).await) };
        sections.push(alongside(run.phase(phase), syncing).await.map_err(status_failure)?);
    }
    run.bench.output.write(&sections, "\n")
}

impl Run<'_> {
    async fn phase(&self, name: &str) -> Result<Section, Status> {
        if name == "list" {
            return Ok(Box::pin(self.list()).await);
        }
        try_join_all(self.resources.iter().map(Resource::list_keys)).await?;
        if name == "load" { Ok(Box::pin(self.load()).await) } else { Box::pin(self.update()).await }
    }

    /// The resource and the key with this number, of all resources' keys.
    fn object(&self, number: u64) -> (&Resource, usize) {
        let count = self.resources.len() as u64;
        (&self.resources[(number % count) as usize], (number / count % self.keys) as usize)
    }

    async fn load(&self) -> Section {
        let (total, recorder) = (self.keys * self.resources.len() as u64, Recorder::start());
        let create = async |turn: Turn| {
            let (resource, key) = self.object(turn.number);
            recorder
                .record(turn.start, resource.write(turn.client, key, Some(resource.value(key as u64))).await);
        };
        Load::new(self.bench.clients, total, self.bench.schedule).drive(create).await;
        section("kubernetes-load", "Create", recorder, "")
    }

    async fn update(&self) -> Result<Section, Status> {
        let mut streams = Vec::new();
        for resource in &self.resources {
            let pb::RangeRequest { key, range_end, .. } = resource.everything();
            let request = pb::WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
            for nth in 0..self.watchers as usize {
                let mut stream = Watches::new(resource.pool.get(nth));
                stream.create(request.clone()).await?;
                streams.push((resource, stream));
            }
        }
        let changes = || self.resources.iter().map(|resource| resource.changes.get()).sum::<u64>();
        let (earlier, received, recorder) = (changes(), Cell::new(0), Recorder::start());

        let watch =
            try_join_all(streams.into_iter().map(|(resource, stream)| watch(resource, stream, &received)));
        let write = alongside(self.write_for_a_time(&recorder), self.maintain());
        tokio::select! {
            () = write => {}
            // Without the events, the load would not be Kubernetes'.
            Err(status) = watch => return Err(status),
        }
        let expected = (changes() - earlier) * self.watchers;
        let events = format!("Events received during the writes: {} of {expected}\n", received.get());
        Ok(section("kubernetes-update", "Write", recorder, &events))
    }

    async fn write_for_a_time(&self, recorder: &Recorder) {
        let write = async |turn: Turn| {
            let choice = random(turn.number);
            let ((resource, key), mut start) = (self.object(choice), turn.start);
            if turn.number.is_multiple_of(TURNS_PER_REPLACEMENT) {
                recorder.record(start, resource.write(turn.client, key, None).await);
                start = Instant::now();
            }
            recorder
                .record(start, resource.write(turn.client, key, Some(resource.value(random(choice)))).await);
        };
        self.for_a_time(Load::new(self.bench.clients, u64::MAX, self.bench.schedule), write).await;
    }

    /// Lists the keys and compacts at intervals. Each compaction keeps the history of one interval.
    async fn maintain(&self) {
        let list_keys = async || {
            try_join_all(self.resources.iter().map(Resource::list_keys))
                .await
                .map(drop)
                .map_err(status_failure)
        };
        let first = &self.resources[0];
        let previous = Cell::new(first.revision().await.unwrap_or(0));
        let compacted = Cell::new(0);
        let compact = async || {
            let revision = previous.replace(first.revision().await.map_err(status_failure)?);
            if compacted.replace(revision) != revision {
                let request = pb::CompactionRequest { revision, physical: false };
                first.pool.get(0).kv().compact(request).await.map_err(status_failure)?;
            }
            Ok(())
        };
        tokio::join!(
            periodically(KEY_LIST_INTERVAL, "listing the keys", list_keys),
            periodically(self.compact_interval, "compaction", compact)
        );
    }

    /// One client for each resource lists it again and again.
    async fn list(&self) -> Section {
        let recorder = Recorder::start();
        let next_pages: Vec<_> = self.resources.iter().map(|_| Cell::new(None)).collect();
        let read = async |turn: Turn| {
            let next = &next_pages[turn.client];
            let outcome = self.resources[turn.client].page(next.take()).await;
            recorder.record(turn.start, outcome.map(|request| next.set(request)));
        };
        self.for_a_time(Load::new(self.resources.len(), u64::MAX, Schedule::Unlimited), read).await;
        section("kubernetes-list", "Page", recorder, "")
    }

    async fn for_a_time(&self, load: Load, send: impl AsyncFn(Turn)) {
        let timer = async {
            sleep(self.time).await;
            load.stop();
        };
        alongside(load.drive(send), timer).await;
    }
}

/// Counts a stream's events, and requests its progress at intervals, until it fails.
async fn watch(resource: &Resource, mut stream: Watches, received: &Cell<u64>) -> Result<(), Status> {
    loop {
        let mut list = pin!(async {
            sleep(CACHED_LIST_INTERVAL).await;
            resource.revision().await
        });
        let listed = loop {
            tokio::select! {
                listed = &mut list => break listed,
                response = stream.next() => received.set(received.get() + response?.events.len() as u64),
            }
        };
        if listed.is_ok() {
            stream.request_progress();
        }
    }
}

fn section(name: &'static str, kind: &str, recorder: Recorder, more: &str) -> Section {
    let measured = recorder.finish();
    Section::new(name, &format!("Total {kind} Ops: {}\n{more}Details:", measured.requests()), measured)
}
