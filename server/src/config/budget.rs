//! Derives the member's memory budget, and the sizes of the caches and buffers outside it, from
//! `--trilith-memory-budget` and the memory that the process may use.

use trilith_gocompat::size;
use trilith_member::config::{Config, MemorySizes};
use trilith_process::memory;

use super::flags::{Flags, Note};

/// Smallest explicit budget, in bytes. Unwritten changes that fill a quarter of the budget start a checkpoint, and a
/// quarter of this one still holds two requests of the default size limit.
const BUDGET_BYTES_MIN: usize = 16 << 20;
/// Memory for code, connections and the kernel's buffers, which the default budget leaves aside.
const RESERVED_BYTES: usize = 80 << 20;
/// The default budget is half of the unreserved memory, but at most this size or a quarter of all memory, whichever
/// is larger.
const AMPLE_BUDGET_BYTES: usize = 2 << 30;
/// Memory outside the budget that a small process needs under a mixed load of large requests. The default budget
/// leaves this much free, unless that would shrink the budget below a quarter of the memory.
const MIXED_LOAD_BYTES: usize = 192 << 20;
const RAFT_TAIL_BYTES_MAX: usize = 16 << 20;
const CHECKPOINT_LOG_BYTES_MAX: u64 = 64 << 20;

/// The flags that decide, together with the memory limit, how the member uses memory.
#[derive(Debug, Clone, Copy)]
pub struct Budget {
    /// --trilith-memory-budget, if it is set.
    explicit: Option<usize>,
    lock_memory: bool,
}

/// Sets the budget and the other sizes that depend on the memory.
pub(super) fn apply(flags: &mut Flags, config: &mut Config) -> Result<Budget, String> {
    let value = flags.string("trilith-memory-budget");
    let budget = match size::parse_with_unit(value).and_then(|bytes| usize::try_from(bytes).ok()) {
        Some(0) => None,
        Some(bytes) if bytes >= BUDGET_BYTES_MIN => Some(bytes),
        _ => {
            return Err(format!(
                "--trilith-memory-budget={value} is less than 16MiB, or too large for this machine"
            ));
        }
    };

    let limit = memory::limit();
    if let (Some(budget), Some(limit)) = (budget, limit)
        && budget as u64 > limit
    {
        flags.notes.push(Note::BudgetAboveLimit { budget, limit });
    }

    let budget = Budget { explicit: budget, lock_memory: config.lock_memory };
    config.set_memory_sizes(budget.sizes(memory::usable()));
    config.pools = memory::pools().clone();
    Ok(budget)
}

impl Budget {
    /// The sizes for a process that may use `memory` bytes.
    pub(crate) fn sizes(self, memory: usize) -> MemorySizes {
        let quarter = memory / 4;
        let half = memory.saturating_sub(RESERVED_BYTES) / 2;
        let largest = half.min(memory.saturating_sub(MIXED_LOAD_BYTES).max(quarter)).max(BUDGET_BYTES_MIN);
        let memory_budget = self.explicit.unwrap_or(quarter.max(AMPLE_BUDGET_BYTES).min(largest));

        // The page cache is a useful second tier only if it can be much larger than our own, or hold the whole file.
        let keeps_page_cache = (memory_budget <= quarter && quarter >= RESERVED_BYTES) || self.lock_memory;
        MemorySizes {
            memory_budget,
            os_cache_bytes: if keeps_page_cache { u64::MAX } else { quarter as u64 },
            raft_tail_bytes: RAFT_TAIL_BYTES_MAX.min(memory / 32),
            // A restart holds the log since the last checkpoint in memory.
            checkpoint_log_bytes: CHECKPOINT_LOG_BYTES_MAX.min(memory as u64 / 8),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_follow_the_memory() {
        const ALL: u64 = u64::MAX >> 20;
        // All sizes are in MiB.
        for (memory, budget, lock_memory, expected) in [
            (64, None, false, (16, 16, 2, 8)),
            (128, None, false, (24, 32, 4, 16)),
            (256, None, false, (64, 64, 8, 32)),
            (512, None, false, (216, 128, 16, 64)),
            (512, None, true, (216, ALL, 16, 64)),
            (512, Some(128), false, (128, ALL, 16, 64)),
            (6144, None, false, (2048, 1536, 16, 64)),
            (65536, None, false, (16384, ALL, 16, 64)),
        ] {
            let budget = Budget { explicit: budget.map(|mib: usize| mib << 20), lock_memory };
            let MemorySizes { memory_budget, os_cache_bytes, raft_tail_bytes, checkpoint_log_bytes } =
                budget.sizes(memory << 20);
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
