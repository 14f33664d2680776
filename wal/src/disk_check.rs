//! The saved result of `etcdutl disk check`, which the tool writes and a member exports as metrics.
//!
//! Each line has a name and a number. Readers skip unknown names, so that a later release can add figures.

/// The name of the saved result in the checked directory.
pub const RESULT_FILE: &str = "trilith-disk-check.txt";
/// The name of the fio job file beside it.
pub const FIO_JOB_FILE: &str = "trilith-disk-check.fio";
/// All that a check leaves behind. A directory with only these files counts as empty.
pub const FILES: [&str; 2] = [RESULT_FILE, FIO_JOB_FILE];
/// The reported quantiles of latencies.
pub const QUANTILES: [f64; 5] = [0.5, 0.9, 0.99, 0.999, 0.9999];
/// The numbers of clients for which the check predicts a rate.
pub const CLIENTS: [usize; 4] = [1, 10, 100, 1000];

/// The figures of a check, for the I/O path that a member chooses by default. None means not measured.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct DiskCheck {
    /// The Unix time of the check.
    pub timestamp_seconds: Option<f64>,
    /// The rate of consecutive syncs.
    pub syncs_per_second: Option<f64>,
    /// The number of stalled writes.
    pub stalls: Option<f64>,
    /// Sync latencies at [`QUANTILES`], measured like [`crate::Stats::sync_times`].
    pub sync_seconds: [Option<f64>; QUANTILES.len()],
    /// Latencies of random reads at [`QUANTILES`].
    pub read_seconds: [Option<f64>; QUANTILES.len()],
    /// The predicted rates for [`CLIENTS`].
    pub puts_per_second: [Option<f64>; CLIENTS.len()],
}

impl DiskCheck {
    fn fields(&mut self) -> Vec<(String, &mut Option<f64>)> {
        let mut fields = vec![
            ("timestamp_seconds".to_owned(), &mut self.timestamp_seconds),
            ("syncs_per_second".to_owned(), &mut self.syncs_per_second),
            ("stalls".to_owned(), &mut self.stalls),
        ];
        fields.extend(QUANTILES.iter().map(|q| format!("sync_seconds/{q}")).zip(&mut self.sync_seconds));
        fields.extend(QUANTILES.iter().map(|q| format!("read_seconds/{q}")).zip(&mut self.read_seconds));
        fields.extend(CLIENTS.iter().map(|n| format!("puts_per_second/{n}")).zip(&mut self.puts_per_second));
        fields
    }

    /// The text of the file.
    pub fn encode(mut self) -> String {
        let fields = self.fields().into_iter();
        fields.filter_map(|(name, value)| value.map(|value| format!("{name} {value}\n"))).collect()
    }

    /// Parses the text of the file. The error says what is wrong with it.
    pub fn decode(text: &str) -> Result<DiskCheck, String> {
        let mut check = DiskCheck::default();
        let mut fields = check.fields();

        let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
        for (index, line) in lines.enumerate().filter(|(_, line)| !line.is_empty()) {
            let (name, value) = line.split_once(char::is_whitespace).unwrap_or_default();
            let value = value.trim().parse().ok().filter(|value: &f64| value.is_finite() && *value >= 0.0);
            if value.is_none() {
                return Err(format!("line {} is not a name and a non-negative number", index + 1));
            }
            if let Some((_, field)) = fields.iter_mut().find(|(known, _)| known.eq_ignore_ascii_case(name)) {
                **field = value;
            }
        }
        check.timestamp_seconds.map(|_| check).ok_or_else(|| "timestamp_seconds is missing".to_owned())
    }
}
