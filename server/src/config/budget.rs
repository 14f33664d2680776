//! Fits the member into the memory that the process may use: `--trilith-memory-budget` and what comes on top of it.

use trilith_member::config::Config;

use super::parse::{Flags, Note};
use super::value;
use crate::memory;

/// Smallest explicit budget, in bytes. Unwritten changes that fill a quarter of the budget start a checkpoint, and a
/// quarter of this one still holds two requests of the default size limit.
const BUDGET_BYTES_MIN: usize = 16 << 20;
/// Memory for code, connections and the kernel's buffers, which the default budget leaves aside.
const RESERVED_BYTES: usize = 80 << 20;
/// The default budget is half of the rest up to this size, and grows further only as a quarter of the memory.
const AMPLE_BUDGET_BYTES: usize = 2 << 30;
/// The memory to assume if the system does not tell.
const ASSUMED_MEMORY_BYTES: u64 = 1 << 30;

/// Sets the budget and the other sizes that depend on the memory.
pub(super) fn apply(flags: &mut Flags, config: &mut Config) -> Result<(), String> {
    let text = flags.text("trilith-memory-budget");
    let budget = match value::parse_size(text).and_then(|bytes| usize::try_from(bytes).ok()) {
        Some(0) => None,
        Some(bytes) if bytes >= BUDGET_BYTES_MIN => Some(bytes),
        _ => {
            return Err(format!(
                "--trilith-memory-budget={text} is less than 16MiB, or too large for this machine"
            ));
        }
    };
    let limit = memory::limit();
    if let (Some(budget), Some(limit)) = (budget, limit)
        && budget as u64 > limit
    {
        flags.notes.push(Note::BudgetAboveLimit { budget, limit });
    }
    fit(config, budget, usize::try_from(limit.unwrap_or(ASSUMED_MEMORY_BYTES)).unwrap_or(usize::MAX));
    Ok(())
}

fn fit(config: &mut Config, budget: Option<usize>, memory: usize) {
    let quarter = memory / 4;
    let half = (memory.saturating_sub(RESERVED_BYTES) / 2).max(BUDGET_BYTES_MIN);
    config.memory_budget = budget.unwrap_or(quarter.max(AMPLE_BUDGET_BYTES).min(half));
    // The page cache is a useful second tier only if it can be much larger than our own cache, or hold the whole file.
    let has_room = (config.memory_budget <= quarter && quarter >= RESERVED_BYTES) || config.lock_memory;
    config.os_cache_bytes = if has_room { u64::MAX } else { quarter as u64 };
    config.pools.fit(memory);
    config.raft_tail_bytes = config.raft_tail_bytes.min(memory / 32);
    // A restart holds the log since the last checkpoint in memory.
    config.checkpoint_log_bytes = config.checkpoint_log_bytes.min(memory as u64 / 8);
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use trilith_disk::RealDisk;
    use trilith_member::runtime::Inline;

    use super::*;

    #[test]
    fn sizes_follow_the_memory() {
        const ALL: u64 = u64::MAX >> 20;
        // All sizes are in MiB.
        for (memory, budget, lock_memory, expected) in [
            (64, None, false, (16, 16, 2, 8)),
            (128, None, false, (24, 32, 4, 16)),
            (512, None, false, (216, 128, 16, 64)),
            (512, None, true, (216, ALL, 16, 64)),
            (512, Some(128), false, (128, ALL, 16, 64)),
            (6144, None, false, (2048, 1536, 16, 64)),
            (65536, None, false, (16384, ALL, 16, 64)),
        ] {
            let mut config =
                Config { lock_memory, ..Config::new("data".into(), Arc::new(RealDisk), &Inline) };
            fit(&mut config, budget.map(|mib: usize| mib << 20), memory << 20);
            let Config { memory_budget, os_cache_bytes, raft_tail_bytes, checkpoint_log_bytes, .. } = config;
            let sizes = (
                memory_budget >> 20,
                os_cache_bytes >> 20,
                raft_tail_bytes >> 20,
                checkpoint_log_bytes >> 20,
            );
            assert_eq!(sizes, expected, "{memory} MiB");
        }
    }
}
