//! Encodes samples in the format of `go tool pprof`, or as text.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message;
use trilith_proto::profiles::{Function, Line, Location, Mapping, Profile, Sample, ValueType};

use super::modules::Module;
use super::symbols::{self, Functions};

/// Functions that only forward to the allocator. pprof omits them and the functions that they call.
const ALLOCATOR: &str = r".*__rust_(alloc|alloc_zeroed|realloc)";

/// What a number measures, and its unit.
pub(super) type Value = (&'static str, &'static str);

/// The samples of a profile.
pub(super) struct Samples {
    /// What the numbers of each sample measure.
    pub(super) values: &'static [Value],
    /// The name of the value that pprof shows by default.
    pub(super) default_value: &'static str,
    /// The sampling interval: what it is measured in, and its length.
    pub(super) period: (Value, i64),
    /// Call stacks as addresses, the innermost call first, each with its numbers.
    pub(super) stacks: Vec<(Vec<usize>, Vec<i64>)>,
    /// Start (since 1970) and duration of the profile, in nanoseconds.
    pub(super) time: (i64, i64),
}

impl Samples {
    /// Encodes the profile in pprof's format: a compressed protobuf message.
    pub(super) fn encode(&self, modules: &[Module], functions: &Functions) -> Vec<u8> {
        let mut strings = StringTable::default();
        let mut profile = Profile {
            sample_type: self.values.iter().map(|value| strings.value(*value)).collect(),
            default_sample_type: strings.intern(self.default_value),
            period_type: Some(strings.value(self.period.0)),
            period: self.period.1,
            time_nanos: self.time.0,
            duration_nanos: self.time.1,
            drop_frames: strings.intern(ALLOCATOR),
            mapping: modules.iter().zip(1..).map(|(module, id)| mapping(module, id, &mut strings)).collect(),
            ..Profile::default()
        };

        // Samples refer to locations, and locations to functions, by ids that begin at 1.
        let (mut location_ids, mut function_ids) = (HashMap::new(), HashMap::new());
        for (calls, values) in &self.stacks {
            let locate = |address: &usize| {
                *location_ids.entry(*address).or_insert_with(|| {
                    let id = profile.location.len() as u64 + 1;
                    let module = modules.iter().position(|module| module.code.contains(&(*address as u64)));
                    let line = functions.get(address).into_iter().flatten().map(|at| {
                        let next = function_ids.len() as u64 + 1;
                        let function_id = *function_ids.entry((&at.name, &at.file)).or_insert(next);
                        Line { function_id, line: at.line.into() }
                    });
                    let mapping_id = module.map_or(0, |at| at as u64 + 1);
                    let line = line.collect();
                    profile.location.push(Location { id, mapping_id, address: *address as u64, line });
                    id
                })
            };
            let location_id = calls.iter().map(locate).collect();
            profile.sample.push(Sample { location_id, value: values.clone() });
        }

        profile.function = function_ids
            .into_iter()
            .map(|((name, file), id)| {
                let name = strings.intern(name);
                // With a system name, pprof would treat the name as C++ and remove text in angle brackets.
                Function { id, name, filename: strings.intern(file), ..Function::default() }
            })
            .collect();
        profile.string_table = strings.into_table();
        gzip(&profile.encode_to_vec())
    }

    /// Formats the profile as text like Go: for each sample its numbers and addresses, and then its calls.
    pub(super) fn text(&self, functions: &Functions, numbers: impl Fn(&[i64]) -> String) -> String {
        let mut text = String::new();
        for (calls, values) in &self.stacks {
            // Writing to a String cannot fail.
            let _ = write!(text, "{} @", numbers(values));
            for address in calls {
                let _ = write!(text, " {address:#x}");
            }
            text.push('\n');
            for address in calls {
                for symbols::Function { name, file, line } in functions.get(address).into_iter().flatten() {
                    let _ = writeln!(text, "#\t{address:#x}\t{name}\t{file}:{line}");
                }
            }
            text.push('\n');
        }
        text
    }
}

fn mapping(module: &Module, id: u64, strings: &mut StringTable) -> Mapping {
    Mapping {
        id,
        memory_start: module.code.start,
        memory_limit: module.code.end,
        file_offset: module.offset,
        filename: strings.intern(&module.path),
        has_functions: true,
        has_filenames: true,
        has_line_numbers: true,
        has_inline_frames: true,
        ..Mapping::default()
    }
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut file = GzEncoder::new(Vec::new(), Compression::fast());
    let written = file.write_all(bytes).and_then(|()| file.finish());
    written.expect("writing to memory does not fail")
}

/// The string table of a profile: each string with its index.
#[derive(Default)]
struct StringTable(HashMap<String, i64>);

impl StringTable {
    fn intern(&mut self, text: &str) -> i64 {
        // Index 0 is reserved for the empty string.
        let next = self.0.len() as i64 + 1;
        match text {
            "" => 0,
            _ => *self.0.entry(text.to_owned()).or_insert(next),
        }
    }

    fn value(&mut self, (name, unit): Value) -> ValueType {
        ValueType { r#type: self.intern(name), unit: self.intern(unit) }
    }

    fn into_table(self) -> Vec<String> {
        let mut table = vec![String::new(); self.0.len() + 1];
        self.0.into_iter().for_each(|(text, at)| table[at as usize] = text);
        table
    }
}
