//! Runs the same load on each server under one quota: a fill, rounds of updates and compactions, and then growth until
//! NOSPACE. Prints the peak sizes before the growth, and fails if Trilith refuses a request that etcd accepted.

use std::path::{Path, PathBuf};
use std::time::Duration;

use trilith_benches::target::Target;
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, PutRequest, RequestOp, StatusRequest,
    StatusResponse, TxnRequest, TxnResponse,
};
use trilith_system::Result;
use trilith_system::client::{Client, path};
use trilith_testkit::Rng;

const ROUNDS: usize = 8;
const TXN_OPS_MAX: usize = 1000;
const TXN_BYTES_MAX: usize = 128 << 10;
/// What etcd stores for a pair besides its key and value, roughly.
const PAIR_OVERHEAD_BYTES: usize = 50;

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Args {
    /// One load for each seed. Seed 0 is a service registry: keys of 96 bytes, values of 11, and few updates.
    #[arg(long, num_args = 1.., default_values_t = [0, 1, 2, 3, 4, 5, 6, 7, 8])]
    seeds: Vec<u64>,
    /// The quota in MiB. The live data takes about two fifths of it.
    #[arg(long, default_value_t = 32)]
    quota: usize,
    /// Milliseconds between two rounds.
    #[arg(long, default_value_t = 0)]
    pause: u64,
    /// Skip the growth until NOSPACE.
    #[arg(long)]
    only_peaks: bool,
    /// Make etcd commit each transaction. Otherwise the point of its NOSPACE depends on timing.
    #[arg(long)]
    repeatable: bool,
}

#[derive(Debug, Clone, Copy)]
struct Load {
    key_bytes: usize,
    value_bytes: usize,
    is_compressible: bool,
    /// The share of the keys that a round writes, and the share of those writes that delete.
    written_percent: usize,
    deleted_percent: u64,
    is_physical: bool,
}

impl Load {
    fn draw(seed: u64) -> Load {
        if seed == 0 {
            return Load {
                key_bytes: 96,
                value_bytes: 11,
                is_compressible: false,
                written_percent: 4,
                deleted_percent: 0,
                is_physical: true,
            };
        }

        // Any eight seeds in a row cover each class of sizes, with random and with compressible values.
        let mut rng = Rng::new(seed);
        let least = [1 << 15, 1 << 3, 1 << 7, 1 << 11][seed as usize % 4] << rng.below(4);
        Load {
            key_bytes: rng.pick(&[16, 40, 64, 96]),
            value_bytes: least + rng.below(least),
            is_compressible: (seed - 1) % 8 >= 4,
            written_percent: rng.pick(&[4, 20, 50]),
            deleted_percent: rng.pick(&[0, 0, 20]),
            is_physical: rng.chance(50),
        }
    }

    fn pair_bytes(&self) -> usize {
        self.key_bytes + self.value_bytes + PAIR_OVERHEAD_BYTES
    }

    fn key(&self, number: usize) -> Vec<u8> {
        let mut key = format!("{:016x}", Rng::new(number as u64).next()).repeat(self.key_bytes.div_ceil(16));
        key.truncate(self.key_bytes);
        key.into_bytes()
    }
}

/// One load on one server.
struct Run {
    load: Load,
    rng: Rng,
    /// Compressible values are parts of this, after a random eighth.
    template: Vec<u8>,
    client: Client,
    file: PathBuf,
    accepted: usize,
    is_refused: bool,
    revision: i64,
    /// The peaks of dbSize and of the file's length.
    peaks: [u64; 2],
}

impl Run {
    fn operation(&mut self, number: usize, deleted_percent: u64) -> RequestOp {
        let (key, len) = (self.load.key(number).into(), self.load.value_bytes);
        let request = if self.rng.chance(deleted_percent) {
            Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() })
        } else {
            let mut value = self.rng.bytes(if self.load.is_compressible { len / 8 } else { len });
            value.extend_from_slice(&self.template[value.len()..]);
            Request::RequestPut(PutRequest { key, value: value.into(), ..Default::default() })
        };
        RequestOp { request: Some(request) }
    }

    /// Writes these keys, until the server refuses.
    async fn write(&mut self, numbers: &[usize], deleted_percent: u64) -> Result<()> {
        for chunk in numbers.chunks((TXN_BYTES_MAX / self.load.pair_bytes()).clamp(1, TXN_OPS_MAX)) {
            if self.is_refused {
                break;
            }
            let success = chunk.iter().map(|number| self.operation(*number, deleted_percent)).collect();
            match self
                .client
                .call::<_, TxnResponse>(path::TXN, &TxnRequest { success, ..Default::default() })
                .await
            {
                Ok(_) => self.accepted += 1,
                Err(error) if error.to_string().contains("space exceeded") => self.is_refused = true,
                Err(error) => return Err(error),
            }
            self.observe().await?;
        }
        Ok(())
    }

    async fn observe(&mut self) -> Result<()> {
        let status: StatusResponse = self.client.call(path::STATUS, &StatusRequest::default()).await?;
        self.revision = status.header.map_or(0, |header| header.revision);
        self.peaks[0] = self.peaks[0].max(status.db_size as u64);
        self.peaks[1] = self.peaks[1].max(self.file.metadata()?.len());
        Ok(())
    }

    async fn fill_and_update(&mut self, keys: usize, pause: Duration) -> Result<()> {
        let mut numbers: Vec<usize> = (0..keys).collect();
        self.write(&numbers, 0).await?;

        for _ in 0..ROUNDS {
            for _ in 0..10 {
                tokio::time::sleep(pause / 10).await;
                self.observe().await?;
            }
            let (written, before) = ((keys * self.load.written_percent).div_ceil(100), self.revision);
            (0..written).for_each(|i| numbers.swap(i, i + self.rng.below(keys - i)));
            self.write(&numbers[..written], self.load.deleted_percent).await?;
            if self.revision > before {
                let request = CompactionRequest { revision: self.revision, physical: self.load.is_physical };
                self.client.call::<_, CompactionResponse>(path::COMPACT, &request).await?;
            }
        }
        self.observe().await
    }
}

/// Returns the number of accepted transactions.
async fn measure(args: &Args, seed: u64, target: &Target, dir: &Path) -> Result<usize> {
    let mut target = target.clone();
    target.flags.push(format!("--quota-backend-bytes={}", args.quota << 20));
    target.flags.push(format!("--max-txn-ops={TXN_OPS_MAX}"));
    if args.repeatable {
        target.flags.push("--backend-batch-limit=1".into());
    }
    let running = target.start(dir).await?;

    let (load, mut rng) = (Load::draw(seed), Rng::new(seed));
    let mut run = Run {
        load,
        template: (0..load.value_bytes).map(|_| rng.pick(b"{}:,abcdefghijkl")).collect(),
        rng,
        client: running.client().await?,
        file: running.store_file(),
        accepted: 0,
        is_refused: false,
        revision: 0,
        peaks: [0; 2],
    };
    let keys = (args.quota << 20) * 3 / 8 / load.pair_bytes();
    run.fill_and_update(keys, Duration::from_millis(args.pause)).await?;
    let [reported, file] = run.peaks.map(|bytes| bytes as f64 / f64::from(1 << 20));
    if !args.only_peaks {
        run.write(&Vec::from_iter(keys..5 * keys), 0).await?;
    }

    let end = if run.is_refused { "NOSPACE" } else { "no refusal" };
    println!(
        "  {}: dbSize up to {reported:.1} MiB, file {file:.1} MiB; {end} after {} transactions",
        target.name, run.accepted
    );
    running.member.kill()?;
    Ok(run.accepted)
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    let mut failed = Vec::new();
    for &seed in &args.seeds {
        println!("seed {seed}: {:?}", Load::draw(seed));
        let mut accepted = Vec::new();
        for target in targets {
            accepted.push(measure(args, seed, target, dir).await?);
        }
        if matches!(accepted[..], [etcd, ours] if ours < etcd) {
            failed.push(seed);
        }
    }
    if failed.is_empty() {
        Ok(())
    } else {
        Err(format!("Trilith raised NOSPACE first with seeds {failed:?}").into())
    }
}
