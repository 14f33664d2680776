//! The fuzzing loop: a seed for each round, and random changes to valid input.
//!
//! A fuzzing test takes a valid file, changes it, reads it, and asserts what must hold for every input. `cargo test`
//! runs the short form. The long form is the same test with more time:
//!
//! ```text
//! TRILITH_FUZZ_SECONDS=3600 cargo test --release -p trilith-wal --test fuzz
//! TRILITH_FUZZ_SEED=12345 cargo test -p trilith-wal --test fuzz     # repeats the round that a failure printed
//! ```
//!
//! The short form has a fixed number of rounds with fixed seeds, so its result does not depend on the machine. The
//! long form uses new seeds each time. In both, `TRILITH_SEED` sets the first seed.
//!
//! A round depends only on its seed, and the seed of a failed round is printed.

use std::time::{Duration, Instant};

use crate::{Rng, fresh_seed, seed};

/// Runs `rounds` rounds, or for as long as the environment says, each with its own generator. Returns the number of
/// rounds. Panics if the process grows beyond `memory_bytes`: no input may make a parser allocate without bound.
pub fn fuzz(name: &str, rounds: u64, memory_bytes: u64, round: impl FnMut(&mut Rng)) -> u64 {
    run_at_least(name, rounds, 0, memory_bytes, round)
}

/// Like [`fuzz`], with a time in place of the number of rounds.
#[deprecated(note = "use `fuzz`, which runs the same rounds on every machine")]
pub fn run(name: &str, seconds: u64, memory_bytes: u64, round: impl FnMut(&mut Rng)) -> u64 {
    run_at_least(name, 1, seconds, memory_bytes, round)
}

fn run_at_least(
    name: &str,
    rounds_min: u64,
    seconds: u64,
    memory_bytes: u64,
    mut round: impl FnMut(&mut Rng),
) -> u64 {
    if let Some(seed) = number("TRILITH_FUZZ_SEED") {
        round(&mut Rng::new(seed));
        return 1;
    }
    let long = number("TRILITH_FUZZ_SECONDS");
    let time = Duration::from_secs(long.unwrap_or(seconds));
    // The long form explores new inputs; the short form guards against regressions.
    let (first, rounds_min) = if long.is_some() { (seed(fresh_seed()), 1) } else { (seed(0), rounds_min) };
    let begin = Instant::now();
    let mut rounds = 0;
    while rounds < rounds_min || begin.elapsed() < time {
        let failed = Failed { name, seed: first.wrapping_add(rounds) };
        round(&mut Rng::new(failed.seed));
        let peak = peak_bytes();
        assert!(peak <= memory_bytes, "the process grew to {peak} bytes, {memory_bytes} is the most");
        rounds += 1;
    }
    eprintln!("{name}: {rounds} rounds from seed {first} on");
    rounds
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// Prints how to repeat a round if it panics.
struct Failed<'n> {
    name: &'n str,
    seed: u64,
}

impl Drop for Failed<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}: repeat this round with TRILITH_FUZZ_SEED={}", self.name, self.seed);
        }
    }
}

/// The process's peak resident memory in bytes; 0 on systems without `/proc`.
fn peak_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap_or_default();
    line.split_whitespace().next().and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0) * 1024
}

/// Makes one to four random changes: flipped bits, noise, interesting numbers, zeroed sectors, copied pieces, another
/// length. `unit` is the block size of the format.
pub fn mutate(bytes: &mut Vec<u8>, unit: usize, rng: &mut Rng) {
    for _ in 0..1 + rng.below(4) {
        let len = bytes.len();
        let at = rng.below(len);
        let size = match rng.below(3) {
            0 => unit,
            1 => 512,
            _ => rng.below(600),
        };
        let whole = at / size.max(1) * size;
        match rng.below(9) {
            0 => bytes.iter_mut().skip(at).take(1).for_each(|b| *b ^= 1 << rng.below(8)),
            1 => bytes.iter_mut().skip(at).take(size).for_each(|b| *b = rng.next() as u8),
            2 => bytes.iter_mut().skip(whole).take(size).for_each(|b| *b = 0),
            3 => {
                let number = rng.number().to_le_bytes();
                let width = rng.pick(&[1, 2, 4, 8]);
                bytes
                    .iter_mut()
                    .skip(at / 8 * 8 + rng.below(2) * 4)
                    .zip(number)
                    .take(width)
                    .for_each(|(b, n)| *b = n);
            }
            4 => bytes.truncate(at),
            5 => bytes.resize(len + rng.below(3 * unit), 0),
            6 => {
                let piece: Vec<u8> = bytes.iter().skip(whole).take(size).copied().collect();
                let to = rng.below(len) / size.max(1) * size;
                bytes.iter_mut().skip(to).zip(piece).for_each(|(b, p)| *b = p);
            }
            7 => drop(bytes.drain(at..(at + size).min(len))),
            _ => {
                let noise = rng.bytes(size);
                bytes.splice(at..at, noise);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_replay_and_stand_for_every_length() {
        for seed in 0..20_000 {
            let start: Vec<u8> = Rng::new(seed).bytes(seed as usize % 5000);
            let (mut a, mut b) = (start.clone(), start);
            mutate(&mut a, 4096, &mut Rng::new(seed));
            mutate(&mut b, 4096, &mut Rng::new(seed));
            assert!(a == b, "seed {seed}");
        }
    }

    #[test]
    fn numbers_reach_the_edges() {
        let mut rng = Rng::new(1);
        let numbers: Vec<u64> = (0..10_000).map(|_| rng.number()).collect();
        for edge in [0, 1, 127, 128, 1 << 32, 1 << 56, u64::MAX, 1 << 63] {
            assert!(numbers.contains(&edge), "{edge}");
        }
    }

    #[test]
    fn a_reader_that_takes_too_much_memory_is_found() {
        let result = std::panic::catch_unwind(|| fuzz("greedy", 1, 1, |_| ()));
        assert!(result.is_err() || peak_bytes() == 0);
        assert_eq!(fuzz("modest", 3, u64::MAX, |_| ()), 3);
    }
}
