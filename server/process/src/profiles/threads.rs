//! Lists the process's threads with their call stacks, which take the place of Go's goroutines in profiles.

use std::time::{Duration, Instant};

use super::interrupts::Interrupter;
use super::unwind::Unwinder;

/// Number of threads that are interrupted at a time: fewer than there are slots for copies.
const THREADS_PER_BATCH: usize = 16;
/// How long to wait for the stacks. A thread that waits for a disk handles signals only afterwards, so it may be
/// listed without its calls.
const STACK_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_micros(200);

/// A thread of this process.
#[derive(Debug)]
pub(super) struct State {
    pub(super) id: u32,
    pub(super) name: String,
    /// The state's name in `/proc`.
    pub(super) state: &'static str,
    /// The innermost call first.
    pub(super) calls: Vec<usize>,
}

/// Lists all threads.
///
/// # Errors
/// The message says why they cannot be listed.
pub(super) fn all() -> Result<Vec<State>, String> {
    let interrupter = Interrupter::take().ok_or("a CPU profile is being taken")?;
    let text = |error: std::io::Error| error.to_string();
    let mut unwinder = Unwinder::new().map_err(text)?;

    let mut threads = Vec::new();
    for entry in std::fs::read_dir("/proc/self/task").map_err(text)? {
        let dir = entry.map_err(text)?.path();
        let id = dir.file_name().and_then(|id| id.to_str()?.parse().ok()).unwrap_or_default();
        // A thread that has ended in the meantime is omitted.
        let Ok(stat) = std::fs::read_to_string(dir.join("stat")) else { continue };
        let (name, state) = parse(&stat);
        threads.push(State { id, name: name.to_owned(), state, calls: Vec::new() });
    }

    threads.chunks_mut(THREADS_PER_BATCH).for_each(|batch| add_calls(&interrupter, &mut unwinder, batch));
    Ok(threads)
}

/// Parses name and state from `7 (name) S ...`. The name may contain brackets.
fn parse(stat: &str) -> (&str, &'static str) {
    let (before, after) = stat.rsplit_once(')').unwrap_or((stat, ""));
    let state = match after.trim_start().chars().next() {
        Some('R') => "running",
        Some('S') => "sleeping",
        Some('D') => "disk sleep",
        _ => "other",
    };
    (before.split_once('(').map_or("", |(_, name)| name), state)
}

fn add_calls(interrupter: &Interrupter, unwinder: &mut Unwinder, threads: &mut [State]) {
    // The kernel's threads for io_uring handle no signals.
    let own = threads.iter().filter(|thread| !thread.name.starts_with("iou-"));
    let mut missing = own.filter(|thread| interrupter.interrupt(thread.id).is_ok()).count();

    let end = Instant::now() + STACK_TIMEOUT;
    while missing > 0 && Instant::now() < end {
        for copy in interrupter.threads() {
            if let Some(thread) = threads.iter_mut().find(|thread| thread.id == copy.id) {
                thread.calls = unwinder.calls(copy);
                missing = missing.saturating_sub(1);
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_states() {
        assert_eq!(parse("7 (a (b) c) S 1 7"), ("a (b) c", "sleeping"));
        assert_eq!(parse("7 (rpc-1) R 1 7"), ("rpc-1", "running"));
        assert_eq!(parse(""), ("", "other"));
    }
}
