//! The results of all rounds, and the table with them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use trilith_benches::stats::median;

/// A result of one server in one round.
#[derive(Debug, Clone, Default)]
pub(crate) struct Cell {
    pub(crate) rate: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) cpu_ms_per_1000: f64,
    pub(crate) written_per_1000: f64,
    pub(crate) rss_bytes: f64,
    /// The CPU time of a request, by the name of the thread.
    pub(crate) thread_cpu_us: BTreeMap<String, f64>,
    /// The load only reads, so the written bytes are not its own.
    pub(crate) is_read: bool,
    /// These two are measured only against fio.
    pub(crate) share_of_fio: f64,
    pub(crate) cpu_ns_per_byte: f64,
}

/// A time or a size of one server in one round.
#[derive(Debug, Clone)]
pub(crate) struct Figure {
    name: String,
    pub(crate) value: f64,
    /// The time of hashing, and where the step writes also copying, as many bytes as the snapshot has.
    floor: Option<f64>,
}

impl Figure {
    pub(crate) fn new(name: &str, unit: &str, value: f64) -> Figure {
        Figure { name: format!("{name}, {unit}"), value, floor: None }
    }

    pub(crate) fn megabytes(name: &str, bytes: u64) -> Figure {
        Figure::new(name, "MB", bytes as f64 / 1e6)
    }

    pub(crate) fn time(name: &str, time: Duration, floor: Duration) -> Figure {
        Figure { name: format!("{name}, s"), value: time.as_secs_f64(), floor: Some(floor.as_secs_f64()) }
    }
}

/// The results of one server in one round.
#[derive(Debug, Default)]
pub(crate) struct Round {
    pub(crate) cells: Vec<(String, Cell)>,
    pub(crate) figures: Vec<Figure>,
}

/// The name of each result, and the rounds of each server.
pub(crate) type Lines<T> = Vec<(String, Vec<Vec<T>>)>;

fn add_to<T: Clone>(lines: &mut Lines<T>, servers: usize, server: usize, name: String, result: T) {
    let index = lines.iter().position(|(known, _)| *known == name).unwrap_or_else(|| {
        lines.push((name, vec![Vec::new(); servers]));
        lines.len() - 1
    });
    lines[index].1[server].push(result);
}

/// Formats the median of the rounds, and the median of their ratios to the rounds of `base`.
fn with_ratio<T>(rounds: &[T], base: Option<&[T]>, of: fn(&T) -> f64, digits: usize) -> String {
    let value = median(rounds.iter().map(of));
    match base.and_then(|base| median_ratio(rounds, base, of)) {
        Some(ratio) => format!("{value:.digits$} ({ratio:.2}x)"),
        None => format!("{value:.digits$}"),
    }
}

/// The median of the rounds' ratios to those of `base`. There is no ratio to zero: reads write nothing.
pub(crate) fn median_ratio<T>(rounds: &[T], base: &[T], of: fn(&T) -> f64) -> Option<f64> {
    let ratios = rounds.iter().zip(base).map(|(ours, etcd)| of(ours) / of(etcd));
    base.iter().all(|etcd| of(etcd) > 0.0).then(|| median(ratios))
}

/// The memory and start times of a server with many keys.
#[derive(Debug, Clone)]
pub(crate) struct Memory {
    pub(crate) keys: u64,
    pub(crate) load_rate: f64,
    pub(crate) written_per_put: f64,
    pub(crate) rss_per_key: f64,
    pub(crate) anonymous_per_key: f64,
    pub(crate) anonymous_per_key_restarted: f64,
    pub(crate) starts_ms: Vec<f64>,
}

/// The results of a run.
#[derive(Debug)]
pub(crate) struct Results {
    /// The names of the servers. The others are compared with the first.
    pub(crate) servers: Vec<String>,
    pub(crate) lines: Lines<Cell>,
    pub(crate) figures: Lines<Figure>,
    pub(crate) fio: Vec<f64>,
    pub(crate) memory: Vec<(usize, Memory)>,
}

impl Results {
    pub(crate) fn new(servers: Vec<String>) -> Results {
        Results { servers, lines: Vec::new(), figures: Vec::new(), fio: Vec::new(), memory: Vec::new() }
    }

    pub(crate) fn add(&mut self, server: usize, round: Round) {
        for (name, cell) in round.cells {
            add_to(&mut self.lines, self.servers.len(), server, name, cell);
        }
        for figure in round.figures {
            add_to(&mut self.figures, self.servers.len(), server, figure.name.clone(), figure);
        }
    }

    /// Formats the results as Markdown tables.
    pub(crate) fn render(&self) -> String {
        let mut out = String::new();
        let fio = median(self.fio.iter().copied());
        let mut put = |line: String| out += &(line + "\n");
        put(format!("\nfio, one fdatasync per record: {fio:.0}/s (median)\n"));
        put("| load | server | req/s | p50 us | p99 us | CPU ms/1000 | written KB/1000 | RSS MB |".into());
        put("|---|---|---|---|---|---|---|---|".into());
        for (name, servers) in &self.lines {
            for (index, server) in self.servers.iter().enumerate() {
                put(self.row(name, server, &servers[index], (index > 0).then_some(&servers[0][..])));
            }
        }
        for rows in [self.thread_rows(), self.figure_rows()].into_iter().filter(|rows| rows.len() > 1) {
            rows.into_iter().for_each(&mut put);
        }
        if !self.memory.is_empty() {
            put("\n| keys | server | loaded, puts/s | written B/put | RSS B/key | anonymous B/key | the same after a \
                 restart | start after SIGKILL, ms |"
                .into());
            put("|---|---|---|---|---|---|---|---|".into());
        }
        for (index, memory) in &self.memory {
            put(self.memory_row(*index, memory));
        }
        out
    }

    /// The CPU time of Trilith's threads. Those of etcd are all alike.
    fn thread_rows(&self) -> Vec<String> {
        let mut rows = vec!["\n| load | server | CPU us per request, by thread |\n|---|---|---|".to_owned()];
        for (name, servers) in &self.lines {
            for (server, rounds) in self.servers.iter().zip(servers).skip(1) {
                let threads: BTreeSet<_> = rounds.iter().flat_map(|cell| cell.thread_cpu_us.keys()).collect();
                let time = |thread| {
                    median(rounds.iter().map(|cell| *cell.thread_cpu_us.get(thread).unwrap_or(&0.0)))
                };
                let busy = threads.into_iter().filter(|thread| time(*thread) > 0.0);
                let times: Vec<_> = busy.map(|thread| format!("{thread} {:.1}", time(thread))).collect();
                if !times.is_empty() {
                    rows.push(format!("| {name} | {server} | {} |", times.join(", ")));
                }
            }
        }
        rows
    }

    fn figure_rows(&self) -> Vec<String> {
        let mut rows = vec!["\n| what | server | result | floor |\n|---|---|---|---|".to_owned()];
        for (name, servers) in &self.figures {
            for (index, (server, rounds)) in self.servers.iter().zip(servers).enumerate() {
                let result = with_ratio(rounds, (index > 0).then_some(&servers[0][..]), |f| f.value, 2);
                let floors: Option<Vec<f64>> = rounds.iter().map(|figure| figure.floor).collect();
                let floor = floors.map_or(String::new(), |floors| format!("{:.2}", median(floors)));
                rows.push(format!("| {name} | {server} | {result} | {floor} |"));
            }
        }
        rows
    }

    fn row(&self, name: &str, server: &str, rounds: &[Cell], base: Option<&[Cell]>) -> String {
        let figure = |of, digits| with_ratio(rounds, base, of, digits);
        format!(
            "| {name} | {server} | {} | {} | {} | {} | {} | {} |",
            figure(|c| c.rate, 0),
            figure(|c| c.p50_us, 0),
            figure(|c| c.p99_us, 0),
            figure(|c| c.cpu_ms_per_1000, 1),
            figure(|c| c.written_per_1000 / 1e3, 0),
            figure(|c| c.rss_bytes / 1e6, 0),
        )
    }

    fn memory_row(&self, index: usize, memory: &Memory) -> String {
        let base = &self.memory[0].1;
        let figure = |of: fn(&Memory) -> f64| match index {
            0 => format!("{:.0}", of(memory)),
            _ => format!("{:.0} ({:.2}x)", of(memory), of(memory) / of(base)),
        };
        let starts: Vec<String> = memory.starts_ms.iter().map(|ms| format!("{ms:.0}")).collect();
        format!(
            "| {} | {} | {} | {} | {} | {} | {} | {} |",
            memory.keys,
            self.servers[index],
            figure(|m| m.load_rate),
            figure(|m| m.written_per_put),
            figure(|m| m.rss_per_key),
            figure(|m| m.anonymous_per_key),
            figure(|m| m.anonymous_per_key_restarted),
            starts.join(", "),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_is_the_median_of_the_rounds_ratios() {
        let cell = |rate| Cell {
            rate,
            p50_us: 1.0,
            p99_us: 1.0,
            cpu_ms_per_1000: 1.0,
            written_per_1000: 1.0,
            rss_bytes: 1.0,
            thread_cpu_us: [("main".to_owned(), 4.0), ("idle".to_owned(), 0.0)].into(),
            ..Cell::default()
        };
        let round = |rate: f64| {
            let save = Figure::time("save", Duration::from_secs_f64(rate), Duration::from_secs(7));
            Round { cells: vec![("put".into(), cell(rate))], figures: vec![save] }
        };
        let mut results = Results::new(vec!["etcd".into(), "ours".into()]);
        results.fio.push(1.0);
        // The machine was three times as fast in the second round. This must not affect the ratio.
        for (etcd, ours) in [(100.0, 200.0), (300.0, 630.0), (100.0, 250.0)] {
            results.add(0, round(etcd));
            results.add(1, round(ours));
        }
        let text = results.render();
        assert!(text.contains("| put | etcd | 100 |"), "{text}");
        assert!(text.contains("| put | ours | 250 (2.10x) |"), "{text}");
        assert!(text.contains("| put | ours | main 4.0 |"), "{text}");
        assert!(text.contains("| save, s | ours | 250.00 (2.10x) | 7.00 |"), "{text}");
    }
}
