//! Decides from the measured memory when calls are refused and connections are closed, to keep the process alive.
//!
//! Both help only if clients are the cause. Their charges are estimates, so a large amount that no charge explains
//! counts as theirs too. If it outlasts their connections, it has another cause, such as the keys of the v2 API.

use super::{CODE_BYTES, EDGE_DIVISOR, UNCHARGED_DIVISOR};

/// After this many critical measurements in a row, the cause is no burst that ends by itself.
const MEASUREMENTS_BEFORE_CLOSING: usize = 10;
/// After this many, the connections that could have held unexplained memory are closed.
const MEASUREMENTS_BEFORE_ACQUITTAL: usize = 100;

/// All sizes are in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Measurement {
    pub(super) limit: usize,
    pub(super) used: usize,
    /// What the store holds, with all that readers pin.
    pub(super) store: usize,
    /// What all clients are charged for.
    pub(super) charged: usize,
    /// The part of `charged` that closing their connections frees at once.
    pub(super) connections: usize,
    pub(super) has_many_clients: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Serve,
    Refuse,
    /// Refusals free nothing if idle connections hold the memory, so without this they would last for good.
    RefuseAndClose,
}

#[derive(Debug)]
pub(super) struct Guard {
    /// The number of measurements in a row that have led to refusals.
    critical_measurements: usize,
    /// The unexplained memory that is known not to belong to clients.
    acquitted_bytes: usize,
}

impl Guard {
    pub(super) const fn new() -> Guard {
        Guard { critical_measurements: 0, acquitted_bytes: 0 }
    }

    pub(super) fn judge(&mut self, measurement: Measurement) -> Verdict {
        let Measurement { limit, used, store, charged, connections, has_many_clients } = measurement;
        let edge = limit / EDGE_DIVISOR;

        let unexplained = used.saturating_sub(store + charged);
        if unexplained < self.acquitted_bytes || self.critical_measurements == MEASUREMENTS_BEFORE_ACQUITTAL {
            self.acquitted_bytes = unexplained;
        }
        let are_clients_suspect = unexplained > (limit / 2).max(self.acquitted_bytes + edge);

        let is_critical =
            used > refusal_line(limit, has_many_clients) && (charged > edge || are_clients_suspect);
        self.critical_measurements = if is_critical { self.critical_measurements + 1 } else { 0 };
        match self.critical_measurements {
            0 => Verdict::Serve,
            1..=MEASUREMENTS_BEFORE_CLOSING => Verdict::Refuse,
            _ if connections > edge || are_clients_suspect => Verdict::RefuseAndClose,
            _ => Verdict::Refuse,
        }
    }
}

/// The used memory beyond which calls may be refused. Thousands of clients can add more between two measurements.
pub(super) fn refusal_line(limit: usize, has_many_clients: bool) -> usize {
    let margin = limit / if has_many_clients { UNCHARGED_DIVISOR } else { EDGE_DIVISOR };
    limit.saturating_sub(CODE_BYTES + margin)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes MiB, under a limit of 256. Only the connections are charged.
    fn measurement(used: usize, store: usize, connections: usize) -> Measurement {
        let [limit, used, store, connections] = [256, used, store, connections].map(|mib| mib << 20);
        Measurement { limit, used, store, charged: connections, connections, has_many_clients: false }
    }

    /// Repeats a measurement. Returns each verdict with the number of times in a row that it was given.
    fn verdicts(guard: &mut Guard, measurement: Measurement) -> Vec<(Verdict, usize)> {
        let all = Vec::from_iter((0..200).map(|_| guard.judge(measurement)));
        all.chunk_by(PartialEq::eq).map(|run| (run[0], run.len())).collect()
    }

    #[test]
    fn clients_that_hold_little_are_not_refused_for_the_memory_of_the_store() {
        let verdict = |used, connections| Guard::new().judge(measurement(used, 200, connections));
        assert_eq!(
            [verdict(232, 9), verdict(233, 9), verdict(250, 8)],
            [Verdict::Serve, Verdict::Refuse, Verdict::Serve]
        );
    }

    #[test]
    fn lasting_refusals_close_connections_unless_those_hold_little() {
        let large = measurement(240, 150, 40);
        assert_eq!(
            verdicts(&mut Guard::new(), large),
            [(Verdict::Refuse, 10), (Verdict::RefuseAndClose, 190)]
        );

        let small = Measurement { connections: 8 << 20, ..large };
        assert_eq!(verdicts(&mut Guard::new(), small), [(Verdict::Refuse, 200)]);
    }

    #[test]
    fn unexplained_memory_closes_connections_once_for_each_growth() {
        let mut guard = Guard::new();
        let trial = [(Verdict::Refuse, 10), (Verdict::RefuseAndClose, 90), (Verdict::Serve, 100)];
        let calm = [(Verdict::Serve, 200)];

        assert_eq!(verdicts(&mut guard, measurement(232, 16, 1)), calm);
        assert_eq!(verdicts(&mut guard, measurement(233, 16, 1)), trial);
        assert_eq!(verdicts(&mut guard, measurement(241, 16, 1)), calm);
        assert_eq!(verdicts(&mut guard, measurement(242, 16, 1)), trial);

        // What was acquitted is freed, and other memory takes its place.
        assert_eq!(verdicts(&mut guard, measurement(50, 16, 1)), calm);
        assert_eq!(verdicts(&mut guard, measurement(233, 16, 1)), trial);
    }
}
