//! Prints results in the output formats of etcd's `etcdutl`, byte for byte.

use serde_json::Value;
use trilith_gocompat::pflag::FlagSet;

use crate::exit::Failure;
use crate::gojson::encode;
use crate::print::{Format, draw, fit};
use crate::terminal::{self, print_out};

/// Whether `--write-out` is `json`, for commands whose only other format is `simple`.
pub(super) fn wants_json(flags: &FlagSet) -> Result<bool, Failure> {
    match flags.string("write-out") {
        "simple" => Ok(false),
        "json" => Ok(true),
        _ => Err(Failure::bad_feature("unsupported output format; use simple or json")),
    }
}

/// A column of a result. Each output format has its own name for it.
#[derive(Debug)]
pub(super) struct Column {
    pub(super) title: &'static str,
    pub(super) field: &'static str,
    pub(super) json: &'static str,
    /// A number or a string.
    pub(super) value: Value,
    /// The value as text, for the simple format and for tables.
    pub(super) shown: String,
}

impl Column {
    pub(super) fn number(title: &'static str, field: &'static str, json: &'static str, value: i64) -> Column {
        Column { title, field, json, value: value.into(), shown: value.to_string() }
    }

    pub(super) fn text(
        title: &'static str,
        field: &'static str,
        json: &'static str,
        shown: String,
    ) -> Column {
        Column { title, field, json, value: shown.as_str().into(), shown }
    }
}

/// Prints results in one format. No result supports `protobuf`. As in etcd's tool, that is reported only when there is
/// a result to print.
#[derive(Clone, Copy, Debug)]
pub(super) struct Printer {
    format: Format,
    /// Whether the table of a single result has the borders of etcd 3.5.
    has_ascii_borders: bool,
    /// The width that tables must fit. None for etcd's commands.
    width: Option<usize>,
}

impl Printer {
    /// # Errors
    /// Code 4: the format is unknown.
    pub(super) fn new(format: &str) -> Result<Printer, Failure> {
        Ok(Printer { format: Format::parse(format)?, has_ascii_borders: false, width: None })
    }

    /// Like [`Printer::new`], but refuses `protobuf` at once: for commands that work long before they print. They
    /// are Trilith's own, so their tables fit the terminal.
    pub(super) fn supported(format: &str) -> Result<Printer, Failure> {
        let printer = Printer::new(format).ok().filter(|printer| !matches!(printer.format, Format::Protobuf));
        printer.map(|printer| Printer { width: terminal::columns(), ..printer }).ok_or_else(|| {
            Failure::bad_feature("unsupported output format; use simple, json, fields or table")
        })
    }

    pub(super) fn with_ascii_tables(self) -> Printer {
        Printer { has_ascii_borders: true, ..self }
    }

    pub(super) fn is_simple(self) -> bool {
        matches!(self.format, Format::Simple)
    }

    /// Prints results with the same columns: as one table, as a JSON array, or one after another.
    pub(super) fn print_rows(self, rows: &[Vec<Column>]) -> Result<(), Failure> {
        let each = || rows.iter().map(|row| self.render(row)).collect::<Vec<_>>();
        let out = match (self.format, rows) {
            (Format::Json, _) => format!("[{}]\n", each().join(",").replace('\n', "")),
            (Format::Table, [first, ..]) => {
                let titles: Vec<_> = first.iter().map(|column| column.title).collect();
                fit(&titles, &Vec::from_iter(rows.iter().map(|row| shown(row))), self.width, draw)
            }
            _ => each().join("\n"),
        };
        print_out(out.as_bytes())
    }

    /// # Errors
    /// Code 4: the format is not supported. Code 6: standard output is closed.
    pub(super) fn print(self, columns: &[Column]) -> Result<(), Failure> {
        match self.format {
            Format::Protobuf => Err(Failure::bad_feature("protobuf not supported as output format")),
            _ => print_out(self.render(columns).as_bytes()),
        }
    }

    fn render(self, columns: &[Column]) -> String {
        let mut out = String::new();
        match self.format {
            Format::Simple => out = shown(columns).join(", ") + "\n",
            Format::Protobuf => {}
            Format::Table => {
                let titles: Vec<_> = columns.iter().map(|column| column.title).collect();
                out = fit(&titles, &[shown(columns)], self.width, draw);
                if self.has_ascii_borders {
                    let table = out.replace('─', "-").replace('│', "|");
                    out = table.replace(['┌', '┬', '┐', '├', '┼', '┤', '└', '┴', '┘'], "+");
                }
            }
            Format::Json => {
                let fields = columns.iter().map(|column| (column.json, column.value.clone()));
                out = encode(&Value::from_iter(fields)) + "\n";
            }
            Format::Fields => {
                for column in columns {
                    match column.value.as_i64() {
                        Some(number) => out += &format!("\"{}\" : {number}\n", column.field),
                        None => out += &format!("\"{}\" : {}\n", column.field, column.shown),
                    }
                }
            }
        }
        out
    }
}

fn shown(columns: &[Column]) -> Vec<String> {
    columns.iter().map(|column| column.shown.clone()).collect()
}
