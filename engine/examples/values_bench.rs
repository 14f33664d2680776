//! Measures the cost and benefit of compressing values, with objects like those of Kubernetes: bytes on disk, and CPU
//! time of checkpoints, puts and a full list. It compares no compression, each value alone, and dictionaries.
//!
//! `cargo run --release -p trilith-engine --example values_bench -- [OBJECTS [FILE [KEY_PREFIX]]]`
//!
//! The default is 20,000 generated objects. FILE has a JSON object on each line, with `key` and `value` in base64. Its
//! values are repeated as necessary.

use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use trilith_disk::RealDisk;
use trilith_engine::{KeyRange, Options, Store};
use trilith_testkit::{Rng, TempDir};

type Outcome<T> = Result<T, Box<dyn Error>>;

fn word(rng: &mut Rng) -> &'static str {
    const WORDS: [&str; 24] = [
        "frontend",
        "backend",
        "payments",
        "nginx",
        "worker",
        "cache",
        "metrics",
        "gateway",
        "default",
        "prod",
        "kube-system",
        "batch",
        "ingest",
        "scheduler",
        "redis",
        "postgres",
        "auth",
        "search",
        "mail",
        "orders",
        "stage",
        "agent",
        "proxy",
        "config",
    ];
    rng.pick(&WORDS)
}

fn hex_id(rng: &mut Rng) -> String {
    format!("{:08x}{:08x}", rng.next() as u32, rng.next() as u32)
}

/// The fields of one object, paths and values, with a total size of about `bytes`.
fn fields(rng: &mut Rng, bytes: usize) -> Vec<(String, String)> {
    let (app, hash) = (word(rng), hex_id(rng));
    let uid = format!("{}-{}-{}", hex_id(rng), rng.below(9999), hex_id(rng));
    let mut fields = vec![
        ("kind".into(), "Pod".into()),
        ("apiVersion".into(), "v1".into()),
        ("metadata.name".into(), format!("{app}-{hash}")),
        ("metadata.namespace".into(), word(rng).into()),
        ("metadata.uid".into(), uid),
        (
            "metadata.creationTimestamp".into(),
            format!("2026-01-{:02}T{:02}:11:52Z", rng.below(28) + 1, rng.below(24)),
        ),
        ("metadata.labels.app".into(), app.into()),
        ("metadata.labels.pod-template-hash".into(), hex_id(rng)),
    ];
    let mut size = 400;
    for container in 0.. {
        if size >= bytes {
            break;
        }
        let name = format!("spec.containers.{container}");
        let before = fields.len();
        fields.push((format!("{name}.name"), word(rng).into()));
        fields.push((
            format!("{name}.image"),
            format!("registry.example.com/{}/{}@sha256:{}{}", word(rng), word(rng), hex_id(rng), hex_id(rng)),
        ));
        fields.push((format!("{name}.imagePullPolicy"), "IfNotPresent".into()));
        fields.push((format!("{name}.terminationMessagePath"), "/dev/termination-log".into()));
        fields.push((format!("{name}.resources.limits.memory"), format!("{}Mi", 64 << rng.below(6))));
        fields.push((format!("{name}.resources.requests.cpu"), format!("{}m", 50 * rng.below(40))));
        for n in 0..rng.below(8) {
            let value = if rng.below(3) == 0 {
                hex_id(rng)
            } else {
                format!("http://{}.{}.svc.cluster.local:8080", word(rng), word(rng))
            };
            fields.push((format!("{name}.env.{n}.{}", word(rng).to_uppercase()), value));
        }
        fields.push((
            format!("{name}.volumeMounts.0.mountPath"),
            "/var/run/secrets/kubernetes.io/serviceaccount".into(),
        ));
        fields.push((
            format!("status.containerStatuses.{container}.containerID"),
            format!("containerd://{}{}", hex_id(rng), hex_id(rng)),
        ));
        fields.push((
            format!("status.containerStatuses.{container}.startedAt"),
            format!("2026-02-{:02}T10:{:02}:07Z", rng.below(28) + 1, rng.below(60)),
        ));
        size += fields[before..].iter().map(|(path, value)| path.len() + value.len() + 6).sum::<usize>();
    }
    fields
}

fn json(fields: &[(String, String)]) -> Vec<u8> {
    let mut text = String::from("{");
    for (path, value) in fields {
        let _ = write!(text, "\"{path}\":\"{value}\",");
    }
    text.pop();
    text.push('}');
    text.into_bytes()
}

/// Encodes an object like protobuf, with tags and lengths instead of names. Kubernetes stores the paths of managed
/// fields as JSON, so they are included as such.
fn protobuf(fields: &[(String, String)]) -> Vec<u8> {
    let mut bytes = b"k8s\0\n\x0b\n\x02v1\x12\x03Pod\x12".to_vec();
    for (n, (_, value)) in fields.iter().enumerate() {
        bytes.push((n % 30 * 8 + 2) as u8);
        bytes.push(value.len() as u8);
        bytes.extend_from_slice(value.as_bytes());
    }
    for (path, _) in fields.iter().take(fields.len() / 3) {
        for name in path.split('.') {
            bytes.extend_from_slice(b"\"f:");
            bytes.extend_from_slice(name.as_bytes());
            bytes.extend_from_slice(b"\":{}");
        }
    }
    bytes
}

/// CPU time used by this thread.
fn cpu() -> Outcome<Duration> {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat")?;
    let nanos = text.split(' ').next().ok_or("no field")?.parse()?;
    Ok(Duration::from_nanos(nanos))
}

fn open(dir: &Path, compress: bool) -> Outcome<Store> {
    let options = Options {
        path: dir.join("db"),
        disk: Arc::new(RealDisk),
        cache_bytes: usize::MAX,
        os_cache_bytes: u64::MAX,
        dirty_bytes_max: 64 << 20,
        compress,
    };
    Ok(Store::open(options)?)
}

fn checkpoint(store: &mut Store, spent: &mut Duration) -> Outcome<()> {
    store.publish();
    if let Some(job) = store.begin_checkpoint() {
        let before = cpu()?;
        let done = job.run()?;
        *spent += cpu()? - before;
        store.finish_checkpoint(done)?;
    }
    Ok(())
}

/// Reads every pair as a list request does. Returns the number of bytes, and the CPU time.
fn list(store: &Store) -> Outcome<(usize, Duration)> {
    let began = cpu()?;
    let root = store.reader().root();
    let (mut bytes, mut copy) = (0, Vec::new());
    for key in root.view().keys(KeyRange { start: b"", end: Some(b"") }, 0)? {
        let pair = root.view().kv(key?.modified)?;
        copy.clear();
        copy.extend_from_slice(&pair);
        bytes += copy.len();
    }
    Ok((bytes, cpu()? - began))
}

/// Does the work of shrinking that is due, which includes training. Returns its CPU time.
fn shrink(store: &mut Store) -> Outcome<Duration> {
    let (began, mut writing) = (cpu()?, Duration::ZERO);
    loop {
        if let Some(scan) = store.begin_shrink_scan() {
            store.finish_shrink_scan(scan.run());
        }
        if store.shrink_is_idle() {
            return Ok(cpu()? - began);
        }
        store.shrink_step(256)?;
        if store.shrink_wants_checkpoint() {
            checkpoint(store, &mut writing)?;
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Plain,
    /// Nothing runs the training.
    Alone,
    Dictionary,
}

fn run(name: &str, objects: &[Vec<u8>], mode: Mode) -> Outcome<()> {
    let (compress, mut shrinking) = (mode != Mode::Plain, Duration::ZERO);
    let dir = TempDir::new("values-bench");
    let mut store = open(&dir, compress)?;
    let (mut applying, mut writing) = (Duration::ZERO, Duration::ZERO);
    for (n, object) in objects.iter().enumerate() {
        let began = cpu()?;
        let mut txn = store.txn();
        txn.put(format!("/registry/pods/{:05}/{n:08}", n * 7919 % 100_003).as_bytes(), object, 0)?;
        drop(txn);
        applying += cpu()? - began;
        if n % 50 == 0 {
            store.publish();
        }
        if store.checkpoint_due() {
            checkpoint(&mut store, &mut writing)?;
            if mode == Mode::Dictionary {
                shrinking += shrink(&mut store)?;
            }
        }
    }
    checkpoint(&mut store, &mut writing)?;
    checkpoint(&mut store, &mut writing)?;
    if mode == Mode::Dictionary {
        store.shrink_now();
        shrinking += shrink(&mut store)?;
    }
    let size = store.file_bytes();
    drop(store);
    let store = open(&dir, compress)?;
    let mut lists = Vec::new();
    for _ in 0..5 {
        lists.push(list(&store)?);
    }
    lists.sort_by_key(|(_, time)| *time);
    let (bytes, time) = lists[2];
    let mb = bytes as f64 / 1e6;
    println!(
        "{name:<9} {:<11} {:>6.1} MB of pairs {:>6.1} MB on disk  checkpoint {:>5.2} ms CPU/MB  \
         apply {:>5.2} us/put  list {:>5.2} us/pair  shrinking {:.2} s CPU",
        format!("{mode:?}").to_lowercase(),
        mb,
        size as f64 / 1e6,
        writing.as_secs_f64() * 1e3 / mb,
        applying.as_secs_f64() * 1e6 / objects.len() as f64,
        time.as_secs_f64() * 1e6 / objects.len() as f64,
        shrinking.as_secs_f64(),
    );
    Ok(())
}

/// The values in a file whose keys have this prefix.
fn read_values(path: &str, prefix: &str) -> Outcome<Vec<Vec<u8>>> {
    let mut values = Vec::new();
    for line in std::fs::read_to_string(path)?.lines().filter(|line| !line.trim().is_empty()) {
        let object: serde_json::Value = serde_json::from_str(line)?;
        let field = |name| -> Outcome<_> {
            Ok(BASE64_STANDARD
                .decode(object.get(name).and_then(|text| text.as_str()).ok_or("a field is missing")?)?)
        };
        if field("key")?.starts_with(prefix.as_bytes()) {
            values.push(field("value")?);
        }
    }
    if values.is_empty() { Err("no key has that prefix".into()) } else { Ok(values) }
}

fn run_all(name: &str, objects: &[Vec<u8>]) -> Outcome<()> {
    [Mode::Plain, Mode::Alone, Mode::Dictionary].into_iter().try_for_each(|mode| run(name, objects, mode))
}

fn main() -> Outcome<()> {
    let count = std::env::args().nth(1).map_or(Ok(20_000), |n| n.parse())?;
    if let Some(path) = std::env::args().nth(2) {
        let values = read_values(&path, &std::env::args().nth(3).unwrap_or_default())?;
        return run_all("file", &values.into_iter().cycle().take(count).collect::<Vec<_>>());
    }

    let mut rng = Rng::new(1);
    let sized: Vec<_> = (0..count)
        .map(|_| {
            let bytes = 1024 + rng.below(19 << 10) * rng.below(1024) / 1024;
            fields(&mut rng, bytes)
        })
        .collect();
    for (name, encode) in [("json", json as fn(&[(String, String)]) -> Vec<u8>), ("protobuf", protobuf)] {
        let objects: Vec<_> = sized.iter().map(|fields| encode(fields)).collect();
        run_all(name, &objects)?;
    }
    Ok(())
}
