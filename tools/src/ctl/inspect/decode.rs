//! `get --decode`. The tool decodes the values itself, so this works with any server.

use trilith_proto::etcdserverpb::RangeResponse;
use trilith_proto::mvccpb::KeyValue;
use trilith_values::Decoded;

use super::output::{Output, printable, size};
use crate::exit::Failure;
use crate::print::Printer;
use crate::terminal::print_out;

/// The text of a value is cut off at this size.
const TEXT_BYTES_MAX: usize = 64 << 20;

pub(super) fn decode(value: &[u8]) -> Decoded {
    trilith_values::decode(value, TEXT_BYTES_MAX)
}

/// Prints the pairs of a range with their values as text.
pub(crate) fn print_decoded(printer: &Printer, mut answer: RangeResponse) -> Result<(), Failure> {
    match Output::of(printer)? {
        Output::Columns => answer.kvs.iter().try_for_each(|kv| {
            let key = if printer.value_only { String::new() } else { printable(&kv.key) + "\n" };
            print_out(format!("{key}{}\n", decode(&kv.value).text).as_bytes())
        }),
        Output::Table => {
            let rows: Vec<_> = answer.kvs.iter().flat_map(rows).collect();
            print_out(Output::Table.table(&["KEY", "REVISION", "SIZE", "FORMAT", "VALUE"], &rows).as_bytes())
        }
        Output::Json => {
            let values: Vec<_> = answer.kvs.iter_mut().map(|kv| std::mem::take(&mut kv.value)).collect();
            let mut json = Output::json("etcdserverpb.RangeResponse", &answer);
            for (at, value) in values.iter().enumerate() {
                let Decoded { format, text, .. } = decode(value);
                json["kvs"][at]["format"] = format.name().into();
                json["kvs"][at]["text"] = text.into();
            }
            Output::print_json(&json)
        }
    }
}

/// One row for each line of a pair's value.
fn rows(kv: &KeyValue) -> Vec<Vec<String>> {
    let Decoded { format, text, .. } = decode(&kv.value);
    let mut first = [
        printable(&kv.key),
        kv.mod_revision.to_string(),
        size(kv.value.len() as u64),
        format.name().to_owned(),
    ];
    let row = |line: &str| [&std::mem::take(&mut first)[..], &[line.replace('\t', "\\t")]].concat();
    text.split('\n').map(row).collect()
}
