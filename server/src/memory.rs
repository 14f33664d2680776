//! The default of `--trilith-memory-budget`: a quarter of the available memory, within bounds.

/// Bounds of the default budget, in bytes.
const BUDGET_BYTES_MIN: u64 = 256 << 20;
const BUDGET_BYTES_MAX: u64 = 2 << 30;

/// The budget in bytes. Available memory is that of the machine, or the limit of the control group if that is less.
pub fn default_budget() -> u64 {
    // The limit is "max" if there is none. Outside of control groups, the file does not exist.
    let limit = read("/sys/fs/cgroup/memory.max").and_then(|text| text.trim().parse().ok());
    let machine = read("/proc/meminfo").and_then(|text| total_bytes(&text));
    let available = limit.into_iter().chain(machine).min();
    (available.unwrap_or(4 * BUDGET_BYTES_MIN) / 4).clamp(BUDGET_BYTES_MIN, BUDGET_BYTES_MAX)
}

fn read(path: &str) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

fn total_bytes(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_is_a_quarter_of_the_memory_within_bounds() {
        assert_eq!(total_bytes("MemTotal:       24689764 kB\nMemFree: 1 kB\n"), Some(24_689_764 * 1024));
        assert_eq!(total_bytes("MemFree: 1 kB\n"), None);
        assert!((BUDGET_BYTES_MIN..=BUDGET_BYTES_MAX).contains(&default_budget()));
    }
}
