//! Decides which figures are losses: more than a quarter worse than etcd's, beyond the noise, and in every round.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;

/// By how much a cost may exceed etcd's. A rate counts as its inverse, the time for each operation.
const RATIO_MAX: f64 = 1.25;

/// The unit of a figure, and the rule by which it is compared.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    /// The median of durations, in milliseconds.
    Median,
    /// A high quantile of durations, or a single one, in milliseconds.
    Tail,
    /// Operations per second. More is better.
    Rate,
    /// A percentage. More is better.
    Share,
    /// A number of failures.
    Count,
    /// Milliseconds of CPU time for each of this many operations.
    CpuPerOperation(f64),
    /// Milliseconds of CPU time for a paced load, of which the server completed this many operations.
    Cpu(f64),
    /// Megabytes, after the server accepted this many bytes.
    Size(f64),
}

impl Kind {
    /// The unit, and the largest difference that counts as noise.
    fn unit_and_noise(self) -> (&'static str, f64) {
        // The kernel reports the CPU time of each member in steps of 10 ms.
        const CPU_NOISE_MS: f64 = 80.0;
        match self {
            Kind::Median => (" ms", 3.0),
            Kind::Tail => (" ms", 50.0),
            Kind::Rate => (" a second", 10.0),
            Kind::Share => (" %", 10.0),
            Kind::Count => ("", 0.0),
            Kind::CpuPerOperation(operations) => (" ms", CPU_NOISE_MS / operations),
            Kind::Cpu(_) => (" ms", CPU_NOISE_MS),
            Kind::Size(_) => (" MB", 32.0),
        }
    }
}

/// One measured value.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Figure {
    pub(crate) name: String,
    kind: Kind,
    value: f64,
    /// The first error that the figure counts.
    note: String,
}

/// The figures of one run, by the number of their step and their name.
pub(crate) type Figures = BTreeMap<(usize, String), Figure>;

impl Figure {
    pub(crate) fn new(name: &str, kind: Kind, value: f64) -> Figure {
        Figure { name: name.to_owned(), kind, value, note: String::new() }
    }

    fn loses_to(&self, etcd: &Figure) -> bool {
        let (larger, smaller) = match (self.kind, etcd.kind) {
            (Kind::Rate | Kind::Share, _) => (etcd.value, self.value),
            // A server that did more work may use more in proportion.
            (Kind::Cpu(work), Kind::Cpu(etcd_work)) | (Kind::Size(work), Kind::Size(etcd_work)) => {
                (self.value, etcd.value * (work / etcd_work).max(1.0))
            }
            _ => (self.value, etcd.value),
        };
        larger > smaller * RATIO_MAX && larger - smaller > self.kind.unit_and_noise().1
    }
}

/// One figure of both servers in all rounds so far.
#[derive(Debug)]
pub(crate) struct Comparison<'f> {
    pub(crate) step: usize,
    pub(crate) name: &'f str,
    rounds: Vec<[&'f Figure; 2]>,
}

/// Pairs the figures that all rounds have. Each round has etcd's figures first.
pub(crate) fn compare(rounds: &[[Figures; 2]]) -> Vec<Comparison<'_>> {
    let keys = rounds.iter().take(1).flat_map(|[etcd, _]| etcd.keys());
    keys.filter_map(|key| {
        let pairs = rounds.iter().map(|[etcd, ours]| Some([etcd.get(key)?, ours.get(key)?]));
        Some(Comparison { step: key.0, name: &key.1, rounds: pairs.collect::<Option<_>>()? })
    })
    .collect()
}

impl Comparison<'_> {
    pub(crate) fn is_loss(&self) -> bool {
        self.rounds.iter().all(|[etcd, ours]| ours.loses_to(etcd))
    }
}

impl fmt::Display for Comparison<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [etcd, ours] = [0, 1].map(|side| {
            let values = Vec::from_iter(self.rounds.iter().map(|round| rounded(round[side].value)));
            let Figure { kind, note, .. } = self.rounds[0][side];
            let note = if note.is_empty() { String::new() } else { format!(" ({note})") };
            format!("{}{}{note}", values.join(", "), kind.unit_and_noise().0)
        });
        write!(f, "{}: etcd {etcd}; Trilith {ours}", self.name)
    }
}

/// Rounds a fraction to three significant digits.
fn rounded(value: f64) -> String {
    let decimals = if value.fract() == 0.0 { 0 } else { (2.0 - value.log10().floor()) as usize };
    format!("{value:.decimals$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loses(etcd: (Kind, f64), ours: (Kind, f64)) -> bool {
        Figure::new("", ours.0, ours.1).loses_to(&Figure::new("", etcd.0, etcd.1))
    }

    #[test]
    fn a_loss_exceeds_a_quarter_and_the_noise() {
        // etcd's value, the worst that is no loss, and a loss.
        for (kind, etcd, tolerated, loss) in [
            (Kind::Median, 100.0, 125.0, 126.0),
            (Kind::Median, 1.0, 4.0, 4.1),
            (Kind::Tail, 10.0, 60.0, 61.0),
            (Kind::Rate, 1000.0, 800.0, 799.0),
            (Kind::Share, 100.0, 80.0, 79.0),
            (Kind::Count, 0.0, 0.0, 1.0),
            (Kind::CpuPerOperation(10.0), 1.0, 9.0, 9.1),
            (Kind::CpuPerOperation(1000.0), 1.0, 1.25, 1.3),
        ] {
            assert!(!loses((kind, etcd), (kind, tolerated)), "{kind:?}");
            assert!(loses((kind, etcd), (kind, loss)), "{kind:?}");
            assert!(!loses((kind, loss), (kind, etcd)), "{kind:?}");
        }
    }

    #[test]
    fn more_work_excuses_a_proportional_cost() {
        for kind in [Kind::Size, Kind::Cpu] {
            assert!(!loses((kind(1.0), 200.0), (kind(3.0), 750.0)));
            assert!(loses((kind(1.0), 200.0), (kind(3.0), 751.0)));
            assert!(!loses((kind(3.0), 200.0), (kind(1.0), 200.0)));
        }
    }

    #[test]
    fn a_loss_shows_in_every_round() {
        let run = |values: [f64; 2]| {
            let named = ["always", "once"].into_iter().zip(values);
            named.map(|(name, ms)| ((0, name.to_owned()), Figure::new(name, Kind::Median, ms))).collect()
        };
        let rounds = [[run([0.1234, 1.0]), run([20.0, 20.0])], [run([1.0, 1.0]), run([1234.6, 1.0])]];
        let losses = compare(&rounds).into_iter().filter(Comparison::is_loss).map(|loss| loss.to_string());
        assert_eq!(Vec::from_iter(losses), ["always: etcd 0.123, 1 ms; Trilith 20, 1235 ms"]);
    }
}
