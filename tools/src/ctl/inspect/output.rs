//! Prints the answers of Trilith's own commands: as JSON, as aligned columns, or as a table with lines.

use prost_reflect::DynamicMessage;
use serde_json::Value as Json;
pub(crate) use trilith_gocompat::escape as printable;
pub(crate) use trilith_telemetry::log_value::human_bytes as size;

use crate::exit::Failure;
use crate::print::{CELL_CHARS_MAX, Format, MESSAGES, Printer, draw, fit, message_to_json};
use crate::terminal::{columns, print_out};

/// The formats of these commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Output {
    /// `-w simple`.
    Columns,
    Table,
    Json,
}

impl Output {
    /// # Errors
    /// Code 4: the format is another one.
    pub(crate) fn of(printer: &Printer) -> Result<Output, Failure> {
        match printer.format {
            Format::Simple => Ok(Output::Columns),
            Format::Table => Ok(Output::Table),
            Format::Json => Ok(Output::Json),
            Format::Fields | Format::Protobuf => {
                Err(Failure::bad_feature("this command supports only --write-out=simple, table and json"))
            }
        }
    }

    /// Converts a message with a full name such as `trilithpb.FindResponse`. As in the output of other commands,
    /// integers are numbers, bytes are base64, and empty strings are left out. Zeros and empty lists stay.
    pub(crate) fn json(name: &str, message: &impl prost::Message) -> Json {
        let mut dynamic = DynamicMessage::new(MESSAGES.get_message_by_name(name).expect("a known message"));
        dynamic.transcode_from(message).expect("the message has this name");
        message_to_json(&dynamic)
    }

    /// Prints JSON on one line.
    pub(crate) fn print_json(json: &Json) -> Result<(), Failure> {
        print_out((trilith_values::printable_json(&json.to_string()) + "\n").as_bytes())
    }

    /// Formats rows of [`printable`] cells for standard output. If that is a terminal, they fit its width.
    pub(crate) fn table(self, titles: &[&str], rows: &[Vec<String>]) -> String {
        fit(titles, rows, columns(), |titles, rows| self.align(titles, rows))
    }

    /// Columns of numbers are aligned to the right, except for the last one. A cell above [`CELL_CHARS_MAX`] is cut
    /// off in a table with lines, and not aligned in columns.
    fn align(self, titles: &[&str], rows: &[Vec<String>]) -> String {
        let titles_row = titles.iter().map(|title| (*title).to_owned()).collect();
        let mut lines: Vec<Vec<String>> = [titles_row].into_iter().chain(rows.iter().cloned()).collect();
        if self == Output::Table {
            lines.iter_mut().flatten().for_each(|cell| *cell = shorten(cell, CELL_CHARS_MAX));
        }

        for column in 0..titles.len() {
            let is_number = |cell: &str| cell.chars().next().is_none_or(|first| first.is_ascii_digit());
            let is_right = column + 1 < titles.len() && rows.iter().all(|row| is_number(&row[column]));
            let widths = lines.iter().map(|line| line[column].chars().count());
            let width = widths.filter(|width| *width <= CELL_CHARS_MAX).max().unwrap_or(0);
            for cell in lines.iter_mut().map(|line| &mut line[column]) {
                *cell = if is_right { format!("{cell:>width$}") } else { format!("{cell:width$}") };
            }
        }

        if self == Output::Table {
            return draw(titles, &lines[1..]);
        }
        lines.iter().map(|line| format!("{}\n", line.join("  ").trim_end())).collect()
    }
}

/// Cuts a string off after this many characters, of which the last is then an ellipsis.
pub(super) fn shorten(text: &str, chars_max: usize) -> String {
    match text.chars().nth(chars_max) {
        Some(_) => text.chars().take(chars_max - 1).chain(['…']).collect(),
        None => text.to_owned(),
    }
}
