//! The section `storage`: what the store's format costs in disk space, CPU time and written bytes.
//!
//! `--storage` prints some of its parts without publishing them. docs/benchmarks.md has the method and the goals.

mod reads;
mod shapes;
mod space;
mod store;
mod written;

use std::path::Path;

use trilith_benches::target::Target;
use trilith_system::Result;

use super::markdown::{FIGURES, table};
use crate::args::{Args, StoragePart};
use crate::measure::in_turns;

/// Prints the parts that `--storage` names.
pub(crate) async fn print(args: &Args, dir: &Path) -> Result<()> {
    let mut targets = args.targets()?;
    match &mut targets[1..] {
        [only] => only.name = "Trilith".into(),
        several => several.iter_mut().for_each(|target| target.name.insert_str(0, "Trilith, ")),
    }
    print!("\n{}", tables(args, &args.storage, &targets, dir).await?);
    Ok(())
}

/// Measures these parts, and returns a table for each.
pub(super) async fn tables(
    args: &Args,
    parts: &[StoragePart],
    targets: &[Target],
    dir: &Path,
) -> Result<String> {
    if args.keys == 0 || args.registry_keys == Some(0) || args.seconds <= 0.0 {
        return Err("--keys, --registry-keys and --seconds must be positive".into());
    }

    let mut tables = Vec::new();
    for part in parts {
        let results = in_turns(args, targets, async |_, target, round| match part {
            StoragePart::Space => space::after_defragmentation(args, target, dir, round).await,
            StoragePart::Peak => space::peak(args, target, dir, round).await,
            StoragePart::Reads => reads::one_round(args, target, dir, round).await,
            StoragePart::Written => written::one_round(args, target, dir, round).await,
            StoragePart::Defragment => space::defragmentation_cost(args, target, dir, round).await,
        });
        let results = Box::pin(results).await?;
        tables.push(table(&results.figures, &results.servers, FIGURES));
    }
    Ok(tables.join("\n"))
}
