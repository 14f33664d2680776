//! Measures how the CPU of Kubernetes' updates and lists grows with the number of pods.
//!
//! The sizes take turns, because a machine's speed drifts. A server is suspended between its rounds, so that its
//! background work counts for its own.

use std::path::{Path, PathBuf};

use rustix::process::Signal;
use trilith_benches::compaction::compact;
use trilith_benches::kubernetes::PodLoad;
use trilith_benches::stats::median;
use trilith_benches::target::{Running, Target};
use trilith_system::Result;
use trilith_system::load::Measurement;

use crate::rounds::{Rounds, describe, medians};

#[derive(Debug, Clone, clap::Args)]
#[command(mut_arg("time", |arg| arg.default_value("20")))]
pub(crate) struct Args {
    #[command(flatten)]
    rounds: Rounds,
    /// Numbers of pods, separated by commas. Each is compared with the first.
    #[arg(long, value_delimiter = ',', default_value = "150000,1500000")]
    pods: Vec<u64>,
    /// File with the pods' values, for `benchmark kubernetes --objects`. Default: generated ones.
    #[arg(long)]
    objects: Option<PathBuf>,
    /// Seconds between compactions during updates; 0 for none.
    #[arg(long, default_value_t = 5)]
    compact_seconds: u64,
}

pub(crate) async fn run(args: &Args, targets: &[Target], dir: &Path) -> Result<()> {
    let (objects, seconds) = (args.objects.as_deref(), args.rounds.time.as_secs_f64());
    for target in targets {
        println!("\n{}:", target.name);
        let mut sizes = Vec::new();
        for (index, &pods) in args.pods.iter().enumerate() {
            let dir = dir.join(format!("size-{index}"));
            let running = target.start(&dir).await?;
            let load = PodLoad { pods, objects, seconds, compact_seconds: args.compact_seconds };
            load.report(&running.server(), "load")?;
            running.member.signal(Signal::STOP);
            sizes.push((running, load));
        }

        measure(&sizes, "update", args.rounds)?;
        // Otherwise the lists would pay for the updates' compactions.
        for (running, _) in &sizes {
            running.member.signal(Signal::CONT);
            compact(running.launch.client, true).await?;
            running.member.signal(Signal::STOP);
        }
        measure(&sizes, "list", args.rounds)?;
        sizes.into_iter().try_for_each(|(running, _)| running.member.kill())?;
    }
    Ok(())
}

fn measure(sizes: &[(Running, PodLoad<'_>)], phase: &str, rounds: Rounds) -> Result<()> {
    let mut results: Vec<Vec<Measurement>> = vec![Vec::new(); sizes.len()];
    for number in rounds.numbers() {
        for ((running, load), results) in sizes.iter().zip(&mut results) {
            running.member.signal(Signal::CONT);
            let (measured, events) = load.run(&running.server(), phase)?;
            running.member.signal(Signal::STOP);
            println!("    round {number}, {} pods: {}. {events}", load.pods, describe(&measured));
            results.push(measured);
        }
    }

    for ((_, load), own) in sizes.iter().zip(&results) {
        let ratio =
            median(own.iter().zip(&results[0]).map(|(own, first)| own.cpu_per_1000 / first.cpu_per_1000));
        println!("  {phase}, {} pods: {}; CPU {ratio:.2}x", load.pods, describe(&medians(own)));
    }
    Ok(())
}
