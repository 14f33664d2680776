//! Prints results in the output formats of etcd's `etcdutl`, byte for byte.

use crate::exit::Failure;
use crate::flags::Flags;
use crate::gojson::object;
use crate::print::draw;
use crate::terminal::print_out;

/// Whether `--write-out` is `json`, for commands whose only other format is `simple`.
pub(super) fn wants_json(flags: &Flags) -> Result<bool, Failure> {
    match flags.text("write-out") {
        "simple" => Ok(false),
        "json" => Ok(true),
        _ => Err(Failure::bad_feature("unsupported output format; use simple or json")),
    }
}

/// The value of a column.
#[derive(Clone, Copy, Debug)]
pub(super) enum Value<'a> {
    Number(i64),
    Text(&'a str),
}

/// A column of a result. Each output format has its own name for it.
#[derive(Debug)]
pub(super) struct Column<'a> {
    pub(super) title: &'static str,
    pub(super) field: &'static str,
    pub(super) json: &'static str,
    pub(super) value: Value<'a>,
    /// The value as text, for the simple format and for tables.
    pub(super) shown: String,
}

#[derive(Clone, Copy, Debug)]
enum Format {
    Simple,
    Json,
    Fields,
    Table,
    /// Not supported for any result. As in etcd's tool, this is reported only when there is a result to print.
    Protobuf,
}

/// Prints results in one format.
#[derive(Clone, Copy, Debug)]
pub(super) struct Printer(Format);

impl Printer {
    /// # Errors
    /// Code 4: the format is unknown.
    pub(super) fn new(format: &str) -> Result<Printer, Failure> {
        Ok(Printer(match format {
            "simple" => Format::Simple,
            "json" => Format::Json,
            "fields" => Format::Fields,
            "table" => Format::Table,
            "protobuf" => Format::Protobuf,
            _ => return Err(Failure::bad_feature("unsupported output format")),
        }))
    }

    /// # Errors
    /// Code 4: the format is not supported. Code 6: standard output is closed.
    pub(super) fn print(self, columns: &[Column<'_>]) -> Result<(), Failure> {
        match self.0 {
            Format::Protobuf => Err(Failure::bad_feature("protobuf not supported as output format")),
            _ => print_out(self.render(columns).as_bytes()),
        }
    }

    fn render(self, columns: &[Column<'_>]) -> String {
        let shown = || columns.iter().map(|column| column.shown.clone()).collect::<Vec<_>>();
        let mut out = String::new();
        match self.0 {
            Format::Simple => out = shown().join(", ") + "\n",
            Format::Protobuf => {}
            Format::Table => {
                let titles: Vec<_> = columns.iter().map(|column| column.title).collect();
                out = draw(&titles, &[shown()]);
            }
            Format::Json => {
                object(&mut out, |line| {
                    for column in columns {
                        match column.value {
                            Value::Number(number) => line.plain(column.json, number),
                            Value::Text(text) => line.text(column.json, text),
                        }
                    }
                });
                out.push('\n');
            }
            Format::Fields => {
                for column in columns {
                    match column.value {
                        Value::Number(number) => out += &format!("\"{}\" : {number}\n", column.field),
                        Value::Text(text) => out += &format!("\"{}\" : {text}\n", column.field),
                    }
                }
            }
        }
        out
    }
}
