//! Writes the lines of a dump, with the flags that both dumps have.

use std::io::{BufWriter, StdoutLock, Write};
use std::ops::RangeInclusive;

use trilith_gocompat::pflag::FlagSet;

use super::fields::{Field, Fields};
use crate::exit::Failure;
use crate::gojson::encode;
use crate::utl::print::wants_json;

pub(super) struct Output<'a> {
    json: bool,
    keys_only: bool,
    prefix: &'a str,
    out: BufWriter<StdoutLock<'static>>,
}

impl Output<'_> {
    pub(super) fn new(flags: &FlagSet) -> Result<Output<'_>, Failure> {
        let out = BufWriter::new(std::io::stdout().lock());
        Ok(Output {
            json: wants_json(flags)?,
            keys_only: flags.bool("keys-only"),
            prefix: flags.string("prefix"),
            out,
        })
    }

    pub(super) fn line(&mut self, fields: Fields) -> Result<(), Failure> {
        let mut record = Field::Message(fields);
        if !self.prefix.is_empty() && !record.has_key(self.prefix.as_bytes()) {
            return Ok(());
        }
        if self.keys_only {
            record.remove_values();
        }
        let line = if self.json { encode(&record) } else { record.simple() };
        writeln!(self.out, "{line}").map_err(|error| Failure::output(&error))
    }

    pub(super) fn flush(&mut self) -> Result<(), Failure> {
        self.out.flush().map_err(|error| Failure::output(&error))
    }
}

/// The range between two flags. None if neither is given.
pub(super) fn range(flags: &FlagSet, start: &str, end: &str) -> Result<Option<RangeInclusive<u64>>, Failure> {
    let given = |name| flags.changed(name).then(|| flags.int(name).unsigned_abs());
    let range = given(start).unwrap_or(0)..=given(end).unwrap_or(u64::MAX);
    match range.is_empty() {
        true => Err(Failure::bad_args(format_args!("--{start} must not be greater than --{end}"))),
        false => Ok(given(start).or(given(end)).map(|_| range)),
    }
}
