//! `--publish`: measures the sections of docs/benchmarks.md, and writes their tables there and in the README.
//!
//! Each section records its own machine, build and method. One that fails keeps its table, and the others still run.

mod disk;
mod markdown;
mod plot;
pub(crate) mod storage;
mod zones;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use clap::ValueEnum;
use trilith_benches::stats::median;
use trilith_benches::target::Target;
use trilith_system::{Result, run_tool};

use crate::args::{Args, Section, StoragePart, with_flag};
use crate::measure::in_turns;
use crate::table::Results;
use crate::{kubernetes, requests};
use disk::{Capacity, Device};
use markdown::{DISK, FIGURES, LATENCY, THROUGHPUT, table};

const PAGE: &str = "docs/benchmarks.md";
const README: &str = "README.md";
const README_MARKER: &str = "speed";
const PLOT: &str = "latency.svg";

/// `root` has the pages, and `dir` is for the servers' data.
pub(crate) async fn publish(args: &Args, root: &Path, dir: &Path) -> Result<()> {
    let mut targets = args.targets()?;
    if targets.len() != 2 {
        return Err("--publish measures one build; pass --ours once".into());
    }
    targets[1].name = "Trilith".into();
    // A missing marker should show before the measurements.
    readme_for(&read(root, PAGE)?, &read(root, README)?)?;
    let setup = describe(args, &targets[0], dir)?;

    let mut failed = Vec::new();
    for &section in if args.sections.is_empty() { Section::value_variants() } else { &args.sections } {
        let (name, started) = (section.name(), Instant::now());
        println!("section {name}");
        match Box::pin(measure(section, args, &targets, root, dir)).await {
            Ok(content) => {
                println!("\n{content}\nsection {name} took {:.0?}\n", started.elapsed());
                let page = markdown::replace(&read(root, PAGE)?, &name, &format!("{content}\n{setup}"))?;
                fs::write(root.join(README), readme_for(&page, &read(root, README)?)?)?;
                fs::write(root.join(PAGE), page)?;
            }
            Err(error) => {
                eprintln!("section {name} failed, and keeps its table: {error}");
                failed.push(name);
            }
        }
    }
    match failed.is_empty() {
        true => Ok(()),
        false => {
            Err(format!("some sections failed; repeat them with --sections {}", failed.join(",")).into())
        }
    }
}

fn read(root: &Path, name: &str) -> Result<String> {
    let path = root.join(name);
    Ok(fs::read_to_string(&path).map_err(|error| format!("cannot read {}: {error}", path.display()))?)
}

/// Returns the README with the page's figures.
fn readme_for(page: &str, readme: &str) -> Result<String> {
    let sections =
        Section::value_variants().iter().map(|section| Ok(markdown::split(page, &section.name())?[1]));
    markdown::replace(readme, README_MARKER, &markdown::extract(&sections.collect::<Result<String>>()?))
}

/// Returns the tables of a section, and a sentence about its data.
async fn measure(
    section: Section,
    args: &Args,
    targets: &[Target],
    root: &Path,
    dir: &Path,
) -> Result<String> {
    let pods = match &args.objects {
        Some(file) => {
            let originals = fs::read_to_string(file)?.lines().count();
            format!("{} pods, which are copies of {originals} real ones.", args.pods)
        }
        None => format!("{} generated pods.", args.pods),
    };
    let cells = |results: &Results, columns| table(&results.lines, &results.servers, columns);

    Ok(match section {
        Section::Zones => {
            let results =
                in_turns(args, targets, async |_, target, round| zones::pods(args, target, dir, round).await);
            format!("{}\n{pods}", cells(&results.await?, THROUGHPUT))
        }
        Section::Distance => {
            let results = in_turns(args, targets, async |_, target, round| {
                zones::distance(args, target, dir, round).await
            });
            cells(&results.await?, LATENCY)
        }
        Section::Latency => {
            let mut rates = Vec::new();
            let results = in_turns(args, targets, async |_, target, round| {
                zones::latency(args, target, dir, &mut rates, round).await
            });
            let results = results.await?;
            fs::write(root.join(PAGE).with_file_name(PLOT), plot::draw(&rates, &results))?;
            format!("![Latency against load]({PLOT})\n\n{}\n{pods}", cells(&results, LATENCY))
        }
        Section::Kubernetes => {
            let results = in_turns(args, targets, async |_, target, round| {
                kubernetes::one_round(args, target, dir, round).await
            });
            let results = results.await?;
            format!(
                "{}\n{}\n{pods}",
                cells(&results, THROUGHPUT),
                table(&results.figures, &results.servers, FIGURES)
            )
        }
        Section::Requests => {
            let results = in_turns(args, targets, async |_, target, round| {
                requests::one_round(args, target, dir, round).await
            });
            format!("{}\n{} keys.", cells(&results.await?, THROUGHPUT), args.keys)
        }
        Section::Storage => storage::tables(args, StoragePart::value_variants(), targets, dir).await?,
        Section::Disk => against_fio(args, targets, Device::real(dir)).await?,
        Section::LimitedDisk => against_fio(args, targets, Device::limited(dir)?).await?,
        Section::RamDisk => against_fio(args, targets, Device::in_memory(dir)?).await?,
    })
}

async fn against_fio(args: &Args, targets: &[Target], device: Device) -> Result<String> {
    let [uring, sync] = ["uring", "sync"].map(|io| with_flag(&targets[1], "wal-io", io, &format!("`{io}`")));
    let (targets, mut fio) = ([targets[0].clone(), uring, sync], Vec::<Capacity>::new());
    let results = in_turns(args, &targets, async |number, target, round| {
        if fio.len() == number {
            fio.push(device.capacity()?);
        }
        device.one_round(args, target, fio[number], round).await
    });
    let results = results.await?;
    Ok(format!(
        "{}\nfio: {:.0} syncs a second, and {:.0} MB/s.",
        table(&results.lines, &results.servers, DISK),
        median(fio.iter().map(|fio| fio.syncs_per_second)),
        median(fio.iter().map(|fio| fio.bytes_per_second / 1e6)),
    ))
}

/// Describes the method, the builds and the machine.
fn describe(args: &Args, etcd: &Target, dir: &Path) -> Result<String> {
    let field = |text: String, name: &str| {
        let line = text.lines().find(|line| line.starts_with(name)).and_then(|line| line.split_once(':'));
        line.map_or("unknown", |(_, value)| value.trim()).to_owned()
    };
    let version = field(run_tool(Command::new(&etcd.binary).arg("--version"))?, "etcd Version");
    let processor = field(fs::read_to_string("/proc/cpuinfo")?, "model name");
    let memory_kib: f64 =
        field(fs::read_to_string("/proc/meminfo")?, "MemTotal").trim_end_matches(" kB").parse()?;
    let mounts =
        run_tool(Command::new("findmnt").args(["--noheadings", "--output=FSTYPE", "--target"]).arg(dir))?;

    let Args { rounds, seconds, build, .. } = args;
    let method = if *rounds == 1 { "One round".into() } else { format!("Medians of {rounds} rounds") };
    Ok(format!(
        "{method} of {seconds} s. etcd {version}, and {build}.\n{} cores ({processor}), {:.0} GiB, Linux {}, {}.",
        std::thread::available_parallelism()?,
        memory_kib / f64::from(1 << 20),
        fs::read_to_string("/proc/sys/kernel/osrelease")?.trim().split('-').next().unwrap_or_default(),
        mounts.lines().next_back().unwrap_or_default(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_readme_agrees_with_the_page() {
        let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
        let readme = read(root, README).unwrap();
        let expected = readme_for(&read(root, PAGE).unwrap(), &readme).unwrap();
        let rows =
            |text: &str| Vec::from_iter(text.lines().filter(|line| line.starts_with('|')).map(str::to_owned));
        assert_eq!(rows(&readme), rows(&expected));
    }
}
