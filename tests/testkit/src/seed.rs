//! The seeds of random tests. They are fixed, so that a test has the same result every time.
//!
//! `TRILITH_SEED=fresh` draws a new seed for each process, and `TRILITH_SEED=17` names one. A test prints how to
//! replay it, which the test harness shows if the test fails.

use std::ops::Range;
use std::sync::LazyLock;

use crate::fresh_seed;

/// The variable, and its older names.
const VARIABLES: [&str; 5] =
    ["TRILITH_SEED", "TRILITH_BOLT_SEED", "TRILITH_MODEL_SEED", "TRILITH_SIM_FIRST", "TRILITH_V2_SEED"];

/// Drawn once, so that one number replays a test that asks several times.
static CHOSEN: LazyLock<Option<u64>> =
    LazyLock::new(|| VARIABLES.iter().find_map(|name| parse(&std::env::var(name).ok()?)));

fn parse(value: &str) -> Option<u64> {
    match value {
        "" => None,
        "fresh" => Some(fresh_seed()),
        _ => Some(value.parse().expect("TRILITH_SEED is `fresh` or a number")),
    }
}

/// The seed of a test: `default`, unless `TRILITH_SEED` is set.
pub fn seed(default: u64) -> u64 {
    match *CHOSEN {
        Some(seed) => eprintln!("replay with TRILITH_SEED={seed}"),
        None => eprintln!("default seed {default}"),
    }
    CHOSEN.unwrap_or(default)
}

/// The seeds of a test with many runs. `TRILITH_SEED` replaces the first, and their number stays the same.
pub fn seeds(default: Range<u64>) -> Range<u64> {
    let first = seed(default.start);
    first..first + (default.end - default.start)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_range_begins_at_the_seed() {
        assert_eq!(seeds(5..8), seed(5)..seed(5) + 3);
    }

    #[test]
    fn seeds_are_fixed_unless_the_environment_chooses() {
        let printed = |name: &str, value: &str| {
            let mut test = Command::new(std::env::current_exe().unwrap());
            test.args(["a_range_begins_at_the_seed", "--nocapture"]).env_clear().env(name, value);
            let output = test.output().unwrap();
            output.status.success().then(|| String::from_utf8(output.stderr).unwrap())
        };
        assert!(printed("OTHER", "17").unwrap().starts_with("default seed 5\n"));
        for name in VARIABLES {
            assert!(printed(name, "17").unwrap().starts_with("replay with TRILITH_SEED=17\n"));
        }
        assert_ne!(printed("TRILITH_SEED", "fresh").unwrap(), printed("TRILITH_SEED", "fresh").unwrap());
        assert_eq!(printed("TRILITH_SEED", "frseh"), None);
    }
}
