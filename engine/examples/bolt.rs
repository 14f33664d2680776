//! Works with bbolt files from the command line: checks a file, imports it into a store, or exports a store. Each
//! command prints a summary and the time it took.
//!
//! `cargo run --release -p trilith-engine --example bolt -- check FILE`
//! `... -- import FILE STORE [MIB OF MEMORY]`
//! `... -- export STORE FILE`
//! `... -- fill STORE KEYS VALUE_BYTES`

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use trilith_disk::RealDisk;
use trilith_engine::bolt::{BoltFile, Export, Import, import};
use trilith_engine::{KeyRange, Options, Store};
use trilith_testkit::Rng;

type Outcome = Result<(), Box<dyn std::error::Error>>;

fn main() -> Outcome {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let begin = Instant::now();
    match words.as_slice() {
        ["check", file] => check(file)?,
        ["import", file, store] => make(file, store, 256)?,
        ["import", file, store, memory] => make(file, store, memory.parse()?)?,
        ["export", store, file] => export(store, file)?,
        ["fill", store, keys, bytes] => fill(store, keys.parse()?, bytes.parse()?)?,
        _ => {
            return Err(
                "check FILE, import FILE STORE, export STORE FILE, or fill STORE KEYS VALUE_BYTES".into()
            );
        }
    }
    println!("took {:.3} s", begin.elapsed().as_secs_f64());
    Ok(())
}

fn open(path: &str) -> Result<Store, Box<dyn std::error::Error>> {
    let (path, disk) = (path.into(), Arc::new(RealDisk));
    Ok(Store::open(Options {
        path,
        disk,
        cache_bytes: 64 << 20,
        os_cache_bytes: u64::MAX,
        dirty_bytes_max: 64 << 20,
        compress: true,
    })?)
}

fn check(path: &str) -> Outcome {
    let file = BoltFile::open(&RealDisk, Path::new(path))?;
    println!("pages of {} bytes, {} bytes, hash: {:?}", file.page_size(), file.size(), file.verify()?);
    file.check()?;
    for bucket in file.buckets()? {
        let (mut entries, mut count) = (file.entries(&bucket)?, 0);
        while entries.next()?.is_some() {
            count += 1;
        }
        println!("{}: {count}", bucket.name.escape_ascii());
    }
    Ok(())
}

fn make(file: &str, store: &str, memory: usize) -> Outcome {
    let cores = std::thread::available_parallelism()?.get();
    let options = Import { memory: memory << 20, cores, ..Import::new(Arc::new(RealDisk), store.into()) };
    let begin = Instant::now();
    let imported = import(&BoltFile::open(&RealDisk, Path::new(file))?, &options, &mut |_, _| ())?;
    let rate = imported.entries as f64 / begin.elapsed().as_secs_f64();
    println!("{imported:?}: {rate:.0} entries/s");
    let store = open(&options.to.to_string_lossy())?;
    store.check()?;
    let view = store.view();
    let live = view.keys(KeyRange { start: b"\0", end: Some(b"") }, 0)?.count();
    let (hash, compacted, revision) = view.hash_kv(0)?;
    println!("live {live}");
    println!("hashkv {hash} {compacted} {revision}");
    Ok(())
}

fn export(store: &str, file: &str) -> Outcome {
    let root = open(store)?.reader().root();
    let begin = Instant::now();
    let export = Export::new(root.clone())?;
    let (total, measured) = (export.total_bytes(), begin.elapsed().as_secs_f64());
    println!("{total} bytes, measured in {measured:.3} s");
    let begin = Instant::now();
    let mut chunks = Export::new(root)?;
    let mut bytes = 0;
    while let Some(chunk) = chunks.next_chunk()? {
        bytes += chunk.len();
    }
    let rate = bytes as f64 / begin.elapsed().as_secs_f64() / 1e6;
    println!("{bytes} bytes exported without writing at {rate:.0} MB/s, measuring included");
    Ok(export.save(&RealDisk, Path::new(file), &mut |_| ())?)
}

fn fill(path: &str, keys: u64, bytes: usize) -> Outcome {
    let mut store = open(path)?;
    let mut rng = Rng::new(7);
    for i in 0..keys {
        let value = rng.bytes(bytes);
        let mut txn = store.txn();
        txn.put(
            format!("/registry/pods/{:012x}", i.wrapping_mul(0x9e37_79b9) & 0xffff_ffff).as_bytes(),
            &value,
            0,
        )?;
        txn.end();
        if i % 100 == 99 || i + 1 == keys {
            store.publish();
            if store.checkpoint_due() || i + 1 == keys {
                store.checkpoint()?;
            }
        }
    }
    println!("revision {}", store.view().revision());
    Ok(())
}
