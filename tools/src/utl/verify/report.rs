//! The findings of `verify`, its verdict, and their output formats. The number of listed findings is bounded.

use std::fmt::Display;
use std::path::Path;

use serde_json::{Value, json};
use trilith_gocompat::quote;

use super::start::Start;
use crate::gojson::{bytes, encode, merge};

const FINDINGS_MAX: usize = 2000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Severity {
    /// Not damage.
    #[default]
    Note,
    /// Damage that the member can do without.
    Recoverable,
    /// The member refuses to start, or cannot read some of its data.
    Fatal,
}

impl Severity {
    fn name(self) -> &'static str {
        match self {
            Severity::Note => "note",
            Severity::Recoverable => "recoverable",
            Severity::Fatal => "fatal",
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Finding {
    pub(super) severity: Severity,
    pub(super) file: String,
    /// A unit (`page` or `offset`) and a position in the file.
    pub(super) place: Option<(&'static str, u64)>,
    pub(super) problem: String,
    /// What depends on the place.
    pub(super) affects: String,
    pub(super) lost_key_count: u64,
    /// The first of the keys that lose their current value.
    pub(super) lost_keys: Vec<Vec<u8>>,
}

impl Finding {
    pub(super) fn new(severity: Severity, file: &Path, problem: impl Display, affects: &str) -> Finding {
        let (file, problem) = (file.display().to_string(), problem.to_string());
        let problem = problem.trim_start_matches(&format!("{file}: ")).to_owned();
        Finding { severity, file, problem, affects: affects.to_owned(), ..Finding::default() }
    }

    pub(super) fn at(self, unit: &'static str, position: u64) -> Finding {
        let problem = self.problem.trim_start_matches(&format!("{unit} {position}: ")).to_owned();
        Finding { place: Some((unit, position)), problem, ..self }
    }

    fn simple(&self) -> String {
        let Finding { severity, file, problem, affects, lost_key_count, .. } = self;
        let place = self.place.map(|(unit, position)| format!(", {unit} {position}")).unwrap_or_default();
        let mut out = format!("{}: {file}{place}: {problem}\n  affects: {affects}\n", severity.name());
        if *lost_key_count > 0 {
            out += &format!("  keys that lose their current value: {lost_key_count}\n");
            out.extend(self.lost_keys.iter().map(|key| format!("    {}\n", quote(key))));
        }
        if let more @ 1.. = lost_key_count - self.lost_keys.len() as u64 {
            out += &format!("    and {more} more\n");
        }
        out
    }

    fn json(&self) -> Value {
        let mut json = json!({"severity": self.severity.name(), "file": self.file});
        if let Some((unit, position)) = self.place {
            json[unit] = position.into();
        }
        json = merge(json, json!({"problem": self.problem, "affects": self.affects}));
        if self.lost_key_count > 0 {
            json["lostKeyCount"] = self.lost_key_count.into();
            json["lostKeys"] = self.lost_keys.iter().map(bytes).collect();
        }
        json
    }
}

pub(super) struct Verdict {
    /// The exit code.
    pub(super) code: u8,
    name: &'static str,
    advice: &'static str,
}

#[derive(Debug, Default)]
pub(super) struct Report {
    /// Paths, each with a summary of its content.
    checked: Vec<(String, String)>,
    findings: Vec<Finding>,
    /// The number of further findings.
    pub(super) unlisted: u64,
    worst: Severity,
    /// The directories do not belong together.
    is_refused: bool,
    pub(super) start: Start,
}

impl Report {
    pub(super) fn new(start: Start) -> Report {
        Report { start, ..Report::default() }
    }

    pub(super) fn has_fatal_finding(&self) -> bool {
        self.worst == Severity::Fatal
    }

    /// Adds a problem that keeps the member from opening its files.
    pub(super) fn add_obstacle(&mut self, path: &Path, problem: impl Display) {
        self.add(Finding::new(Severity::Fatal, path, problem, &self.start.affects()));
    }

    pub(super) fn checked(&mut self, path: &Path, summary: String) {
        self.checked.push((path.display().to_string(), summary));
    }

    pub(super) fn add(&mut self, finding: Finding) {
        self.worst = self.worst.max(finding.severity);
        match self.findings.len() < FINDINGS_MAX {
            true => self.findings.push(finding),
            false => self.unlisted += 1,
        }
    }

    /// Records why the member refuses its directories. No repair helps with that.
    pub(super) fn refuse(&mut self, path: &Path, refusal: impl Display) {
        (self.is_refused, self.start) = (true, Start::Refuses);
        self.add_obstacle(path, refusal);
    }

    pub(super) fn verdict(&self) -> Verdict {
        match self.worst {
            _ if self.is_refused => Verdict {
                code: 3,
                name: "mismatched",
                advice: "The member refuses these directories, and does not repair itself. Follow the advice above.",
            },
            Severity::Note => Verdict { code: 0, name: "intact", advice: "No damage was found." },
            Severity::Recoverable => Verdict {
                code: 2,
                name: "recoverable",
                advice: "No data is lost. Check the disk, start the member, and save a snapshot.",
            },
            Severity::Fatal if matches!(self.start, Start::Refuses | Start::Converts) => Verdict {
                code: 3,
                name: "damaged",
                advice: "Keep a copy of this directory. Unless a finding names a remedy, remove this member and add \
                         it again with an empty directory. Without a majority, restore a backup. Without a backup, \
                         'etcdutl salvage DATA-DIR --output FILE' saves all intact data.",
            },
            Severity::Fatal => Verdict {
                code: 3,
                name: "damaged",
                advice: "Keep a copy of this directory, and check the disk. If the other members have a majority, \
                         start this member: it repairs itself. If that fails, remove it and add it again with an \
                         empty directory. Without a majority, restore a backup. Without a backup, \
                         'etcdutl salvage DATA-DIR --output FILE' saves all intact data.",
            },
        }
    }

    pub(super) fn simple(&self) -> String {
        let mut out = String::new();
        out.extend(self.checked.iter().map(|(path, summary)| format!("checked {path}: {summary}\n")));
        out.extend(self.findings.iter().map(Finding::simple));
        if self.unlisted > 0 {
            out += &format!("and {} more findings\n", self.unlisted);
        }
        out += &format!("next start: {}. {}\n", self.start.name(), self.start.explanation());
        let Verdict { name, advice, .. } = self.verdict();
        out + &format!("verdict: {name}. {advice}\n")
    }

    pub(super) fn json(&self) -> String {
        let json = json!({
            "verdict": self.verdict().name,
            "advice": self.verdict().advice,
            "nextStart": self.start.name(),
            "checked": Value::from_iter(self.checked.iter().cloned()),
            "findings": Value::from_iter(self.findings.iter().map(Finding::json)),
            "unlistedFindings": self.unlisted,
        });
        encode(&json) + "\n"
    }
}
