//! Prints the steps of all runs side by side.

use trilith_benches::snapshots::Cost;

/// The result of one step.
#[derive(Debug, Clone, Copy)]
pub(super) struct Step {
    pub(super) name: &'static str,
    /// That of the process that does the work: a tool or another member. Only the time if it is the member itself.
    pub(super) cost: Cost,
    /// The most memory of the member that no file backed, in bytes.
    pub(super) member_bytes: u64,
    /// Of the updates meanwhile.
    pub(super) p99_ms: f64,
    pub(super) refused: u64,
    /// The longest write of a control thread to the same disk.
    pub(super) disk_ms: f64,
}

/// The title of a table, and the text of a cell.
type Figure = (&'static str, fn(&Step) -> String);

const FIGURES: [Figure; 3] = [
    ("seconds", |step| format!("{:.1}", step.cost.time.as_secs_f64())),
    ("p99 of the updates (longest write of the control), ms", |step| match step.refused {
        0 => format!("{:.1} ({:.0})", step.p99_ms, step.disk_ms),
        refused => format!("{:.1} ({:.0}), {refused} refused", step.p99_ms, step.disk_ms),
    }),
    ("memory of the member + the other process, MB", |step| match step.cost.memory_bytes / 1_000_000 {
        0 => format!("{}", step.member_bytes / 1_000_000),
        other => format!("{} + {other}", step.member_bytes / 1_000_000),
    }),
];

impl Step {
    pub(super) fn describe(&self) -> String {
        let [time, latency, memory] = FIGURES.map(|(_, cell)| cell(self));
        format!("{time} s, {latency} ms, {memory} MB")
    }
}

/// The steps of one server at one size.
pub(super) struct Column {
    pub(super) title: String,
    pub(super) steps: Vec<Step>,
}

pub(super) fn print(columns: &[Column]) {
    let Some(longest) = columns.iter().max_by_key(|column| column.steps.len()) else { return };
    let titles: Vec<&str> = columns.iter().map(|column| column.title.as_str()).collect();
    for (figure, cell) in FIGURES {
        println!("\n| {figure} | {} |\n|{}", titles.join(" | "), " --- |".repeat(columns.len() + 1));
        for name in longest.steps.iter().map(|step| step.name) {
            let cell = |column: &Column| column.steps.iter().find(|step| step.name == name).map(cell);
            let cells: Vec<String> = columns.iter().map(|column| cell(column).unwrap_or_default()).collect();
            println!("| {name} | {} |", cells.join(" | "));
        }
    }
}
