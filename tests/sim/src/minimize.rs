//! Reduces a failing case to as few steps of its script as still fail.

use std::collections::BTreeSet;

use crate::run::{Case, try_run};
use crate::script;

/// Removes parts of the script, from large to small, as long as the case still fails without them. Runs at most
/// `tries` cases. Returns the reduced case and the message of its failed check.
pub fn minimize(case: &Case, message: String, tries: usize) -> (Case, String) {
    let all = (0..script::generate(case.seed, case.seconds).len()).collect();
    let mut steps: Vec<usize> = case.steps.clone().unwrap_or(all).into_iter().collect();
    let (mut message, mut tried) = (message, 0);
    let mut chunk_len = steps.len().div_ceil(2);
    while chunk_len > 0 && tried < tries {
        let mut at = 0;
        let len_before = steps.len();
        while at < steps.len() && tried < tries {
            let end = steps.len().min(at + chunk_len);
            let candidate: BTreeSet<usize> = steps[..at].iter().chain(&steps[end..]).copied().collect();
            tried += 1;
            match try_run(&Case { steps: Some(candidate.clone()), ..case.clone() }) {
                Err(failure) => (steps, message) = (candidate.into_iter().collect(), failure),
                Ok(_) => at = end,
            }
        }
        // If the removal of single steps helped, try once more.
        if chunk_len > 1 || steps.len() == len_before {
            chunk_len /= 2;
        }
    }
    (Case { steps: Some(steps.into_iter().collect()), ..case.clone() }, message)
}
