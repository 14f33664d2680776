//! Compares the JSON gateways with random requests: status, headers and JSON must be equal.

mod generate;
mod schema;
mod spell;

use std::collections::BTreeMap;

use trilith_system::Result;

use crate::op::Op;
use crate::run::{Mismatch, Pair, Setup};

use generate::Generator;

/// How many tenths of the requests come before authentication is enabled.
const TENTHS_BEFORE_AUTH: usize = 7;

/// Sends `count` requests. Returns the number of answers by status, or the requests up to the first difference.
pub(crate) async fn compare(
    setup: &Setup,
    seed: u64,
    count: usize,
) -> Result<std::result::Result<String, (Vec<Op>, Mismatch)>> {
    let mut pair = Pair::start(setup, "json").await?;
    let mut generator = Generator::new(seed, count * TENTHS_BEFORE_AUTH / 10);
    let mut sent: Vec<Op> = Vec::with_capacity(count);
    let mut kinds: BTreeMap<String, usize> = BTreeMap::new();
    for number in 0..count {
        sent.push(Op::Json(generator.next_request()));
        match pair.exchange(&sent[number..], number).await? {
            Ok(answers) => {
                for answer in answers {
                    generator.learn(&answer);
                    *kinds.entry(answer.kind()).or_default() += 1;
                }
            }
            Err(found) => return Ok(Err((sent, found))),
        }
    }
    let kinds: Vec<String> = kinds.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
    Ok(Ok(kinds.join(", ")))
}
