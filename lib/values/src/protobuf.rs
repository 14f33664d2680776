//! Writes protobuf messages as indented lines of `label: value`. The label is the field's name if a schema has it, and
//! otherwise its number. A repeated field repeats its label.
//!
//! The wire format does not tell strings from messages, so for a field without a schema that is a guess.

use prost::encoding::decode_varint;
use trilith_gocompat::{escape, quote};
use tz::UtcDateTime;

use crate::text::{Text, is_plain};

/// Messages that nest deeper are shown as bytes.
const DEPTH_MAX: usize = 32;
/// Larger field numbers are valid, but they more often mean that the bytes are no message.
const FIELD_NUMBER_MAX: u64 = 10_000;

/// The numbers, names and types of a message's known fields.
pub(crate) type Schema = &'static [(u64, &'static str, Type)];

/// The type of a known field.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Type {
    /// An integer or a string. An empty string is left out.
    Scalar,
    Bool,
    /// Seconds since 1970 in field 1.
    Time,
    /// An entry of a map of strings.
    MapEntry,
    Message(Schema),
}

/// The content of a field.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Value<'m> {
    Varint(u64),
    /// Four or eight bytes, the least significant first.
    Fixed(&'m [u8]),
    Bytes(&'m [u8]),
}

/// Removes the first field from a message. None if it is malformed, or if there is none.
fn take_field<'m>(message: &mut &'m [u8]) -> Option<(u64, Value<'m>)> {
    let key = decode_varint(message).ok()?;
    let value = match key & 7 {
        0 => Value::Varint(decode_varint(message).ok()?),
        1 => Value::Fixed(message.split_off(..8)?),
        2 => {
            let len = usize::try_from(decode_varint(message).ok()?).ok()?;
            Value::Bytes(message.split_off(..len)?)
        }
        5 => Value::Fixed(message.split_off(..4)?),
        _ => return None,
    };
    (1..=FIELD_NUMBER_MAX).contains(&(key >> 3)).then_some((key >> 3, value))
}

fn fields(mut message: &[u8]) -> impl Iterator<Item = (u64, Value<'_>)> {
    std::iter::from_fn(move || take_field(&mut message))
}

/// Whether the bytes are a sequence of fields. Does not look into them.
pub(crate) fn is_message(mut bytes: &[u8]) -> bool {
    while !bytes.is_empty() {
        if take_field(&mut bytes).is_none() {
            return false;
        }
    }
    true
}

/// The first string or message with this number.
pub(crate) fn bytes_field(message: &[u8], number: u64) -> Option<&[u8]> {
    fields(message).find_map(|field| match field {
        (found, Value::Bytes(bytes)) if found == number => Some(bytes),
        _ => None,
    })
}

/// Writes the fields of a message, for which [`is_message`] holds.
pub(crate) fn write_message(message: &[u8], schema: Schema, depth: usize, out: &mut Text) {
    let mut previous = 0;
    for (number, value) in fields(message) {
        if out.is_full() {
            return;
        }
        match (schema.iter().find(|(known, ..)| *known == number), value) {
            (None, _) => write_field(&number.to_string(), value, depth, out),
            (Some((_, name, Type::MapEntry)), Value::Bytes(entry)) if is_message(entry) => {
                if previous != number {
                    write_label(name, depth, out);
                }
                let [key, value] = [1, 2].map(|number| bytes_field(entry, number).unwrap_or_default());
                write_string(&escape(key), value, depth + 1, out);
            }
            (Some((_, name, known)), _) => write_known(name, *known, value, depth, out),
        }
        previous = number;
    }
}

fn write_known(name: &str, known: Type, value: Value<'_>, depth: usize, out: &mut Text) {
    match (known, value) {
        (Type::Scalar | Type::Time, Value::Bytes([])) => {}
        (Type::Scalar, Value::Bytes(string)) => write_string(name, string, depth, out),
        (Type::Bool, Value::Varint(number)) => write_scalar(name, &(number != 0).to_string(), depth, out),
        (Type::Time, Value::Bytes(message)) => match time(message) {
            Some(time) => write_scalar(name, &time, depth, out),
            None => write_field(name, value, depth, out),
        },
        (Type::Message(schema), Value::Bytes(message)) if is_message(message) => {
            write_label(name, depth, out);
            write_message(message, schema, depth + 1, out);
        }
        _ => write_field(name, value, depth, out),
    }
}

/// Writes a field of unknown type.
fn write_field(label: &str, value: Value<'_>, depth: usize, out: &mut Text) {
    match value {
        Value::Varint(number) => write_scalar(label, &number.cast_signed().to_string(), depth, out),
        Value::Fixed(bytes) => write_scalar(label, &hex(bytes.iter().rev()), depth, out),
        Value::Bytes(bytes) => {
            // Short words parse as messages. A message can be plain text too, if it begins with a string in field 1,
            // whose key is a line feed.
            let is_string = is_plain(bytes) && !bytes.starts_with(b"\n");
            if is_string || depth >= DEPTH_MAX || !is_message(bytes) {
                return write_string(label, bytes, depth, out);
            }
            write_label(label, depth, out);
            write_message(bytes, &[], depth + 1, out);
        }
    }
}

/// Writes a string in quotes, or as a block if it has quotes or several lines. Writes other bytes in hexadecimal.
pub(crate) fn write_string(label: &str, bytes: &[u8], depth: usize, out: &mut Text) {
    match std::str::from_utf8(bytes) {
        Ok(text) if text.contains(['\n', '"']) => {
            write_scalar(label, if text.ends_with('\n') { "|" } else { "|-" }, depth, out);
            for line in text.split_terminator('\n') {
                out.begin_line(depth + 1);
                out.push_escaped(line);
                if out.is_full() {
                    return;
                }
            }
        }
        Ok(_) => write_scalar(label, &quote(bytes), depth, out),
        Err(_) => write_scalar(label, &hex(bytes.iter()), depth, out),
    }
}

fn write_label(label: &str, depth: usize, out: &mut Text) {
    out.begin_line(depth);
    out.push(label);
    out.push(":");
}

fn write_scalar(label: &str, value: &str, depth: usize, out: &mut Text) {
    write_label(label, depth, out);
    out.push(" ");
    out.push(value);
}

fn hex<'b>(bytes: impl Iterator<Item = &'b u8>) -> String {
    let digits =
        bytes.flat_map(|byte| [byte >> 4, byte & 15]).filter_map(|at| char::from_digit(at.into(), 16));
    "0x".chars().chain(digits).collect()
}

/// Formats the seconds of a time as in RFC 3339. Kubernetes stores no fraction in metadata.
fn time(mut message: &[u8]) -> Option<String> {
    let (1, Value::Varint(seconds)) = take_field(&mut message)? else { return None };
    let time = UtcDateTime::from_timespec(seconds.cast_signed(), 0).ok()?;
    let date = format!("{:04}-{:02}-{:02}", time.year(), time.month(), time.month_day());
    Some(format!("{date}T{:02}:{:02}:{:02}Z", time.hour(), time.minute(), time.second()))
}
