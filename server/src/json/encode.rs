//! Writes encoded messages as JSON: fields as they are declared, without those that have their default value, bytes as
//! base64, 64-bit integers as strings, enums by name.

use std::io::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::Invalid;
use super::schema::{self, Field, Kind, Schema};

impl From<DecodeError> for Invalid {
    fn from(error: DecodeError) -> Invalid {
        Invalid(format!("the response cannot be written as JSON: {error}"))
    }
}

/// Appends a message of schema type `index` as JSON. Its fields must be ordered by number.
pub(super) fn message(index: usize, wire: &[u8], json: &mut Vec<u8>) -> Result<(), Invalid> {
    Encoder { schema: schema::get(), json }.message(index, wire)
}

struct Encoder<'o> {
    schema: &'static Schema,
    json: &'o mut Vec<u8>,
}

/// A value on the wire.
#[derive(Clone, Copy)]
enum Value<'w> {
    Number(u64),
    /// A string, bytes, a message or packed numbers.
    Bytes(&'w [u8]),
}

impl Encoder<'_> {
    fn message(&mut self, index: usize, mut wire: &[u8]) -> Result<(), Invalid> {
        let fields = &self.schema.messages[index].fields;
        self.json.push(b'{');
        // The previous field. If it is repeated, its array is still open.
        let mut last: Option<&Field> = None;
        while !wire.is_empty() {
            let (number, wire_type) = decode_key(&mut wire)?;
            let Some(value) = read_value(number, wire_type, &mut wire)? else { continue };
            let Some(field) = fields.iter().find(|field| field.number == number) else { continue };
            if is_omitted(field, value) {
                continue;
            }
            match last {
                Some(last) if last.number == number && field.repeated => self.json.push(b','),
                Some(last) if last.number >= number => {
                    return Err(Invalid(format!("the response has a misplaced field {}", field.name)));
                }
                _ => {
                    self.end_list(last);
                    let comma = if last.is_some() { "," } else { "" };
                    let bracket = if field.repeated { "[" } else { "" };
                    self.json.extend_from_slice(comma.as_bytes());
                    self.json.push(b'"');
                    self.json.extend_from_slice(field.name.as_bytes());
                    self.json.extend_from_slice(b"\":");
                    self.json.extend_from_slice(bracket.as_bytes());
                }
            }
            last = Some(field);
            self.value(field, value)?;
        }
        self.end_list(last);
        self.json.push(b'}');
        Ok(())
    }

    fn end_list(&mut self, field: Option<&Field>) {
        if field.is_some_and(|field| field.repeated) {
            self.json.push(b']');
        }
    }

    fn value(&mut self, field: &Field, value: Value<'_>) -> Result<(), Invalid> {
        match (field.kind, value) {
            (Kind::Message(index), Value::Bytes(wire)) => self.message(index, wire)?,
            (Kind::String, Value::Bytes(text)) => self.string(text),
            (Kind::Bytes, Value::Bytes(bytes)) => self.base64(bytes),
            (Kind::Message(_) | Kind::String | Kind::Bytes, Value::Number(_)) => {
                return Err(Invalid(format!("the response has a number for field {}", field.name)));
            }
            (_, Value::Number(number)) => self.number(field.kind, number),
            (_, Value::Bytes(mut numbers)) => {
                while !numbers.is_empty() {
                    let number = decode_varint(&mut numbers)?;
                    self.number(field.kind, number);
                    if !numbers.is_empty() {
                        self.json.push(b',');
                    }
                }
            }
        }
        Ok(())
    }

    fn number(&mut self, kind: Kind, number: u64) {
        let written = match kind {
            Kind::Bool => write!(self.json, "{}", number != 0),
            Kind::Int32 => write!(self.json, "{}", number as i32),
            Kind::Uint32 => write!(self.json, "{}", number as u32),
            Kind::Int64 => write!(self.json, "\"{}\"", number as i64),
            Kind::Enum(index) => {
                let known = self.schema.enums[index].values.iter().find(|(known, _)| *known == number as i32);
                match known {
                    Some((_, name)) => write!(self.json, "\"{name}\""),
                    None => write!(self.json, "{}", number as i32),
                }
            }
            _ => write!(self.json, "\"{number}\""),
        };
        written.expect("writing to a Vec cannot fail");
    }

    fn base64(&mut self, bytes: &[u8]) {
        self.json.push(b'"');
        let begin = self.json.len();
        self.json.resize(begin + bytes.len().div_ceil(3) * 4, 0);
        STANDARD.encode_slice(bytes, &mut self.json[begin..]).expect("four characters for three bytes");
        self.json.push(b'"');
    }

    fn string(&mut self, text: &[u8]) {
        self.json.push(b'"');
        let mut rest = text;
        while let Some(at) = rest.iter().position(|byte| *byte < b' ' || matches!(byte, b'"' | b'\\')) {
            self.json.extend_from_slice(&rest[..at]);
            let escape = match rest[at] {
                b'"' => "\\\"",
                b'\\' => "\\\\",
                b'\x08' => "\\b",
                b'\x0c' => "\\f",
                b'\n' => "\\n",
                b'\r' => "\\r",
                b'\t' => "\\t",
                byte => &format!("\\u{byte:04x}"),
            };
            self.json.extend_from_slice(escape.as_bytes());
            rest = &rest[at + 1..];
        }
        self.json.extend_from_slice(rest);
        self.json.push(b'"');
    }
}

/// Reads the value after a key. Skips wire types that etcd does not use, and returns `None` for them.
fn read_value<'w>(
    number: u32,
    wire_type: WireType,
    wire: &mut &'w [u8],
) -> Result<Option<Value<'w>>, Invalid> {
    match wire_type {
        WireType::Varint => Ok(Some(Value::Number(decode_varint(wire)?))),
        WireType::LengthDelimited => {
            let len = decode_varint(wire)?;
            let (value, rest) = usize::try_from(len)
                .ok()
                .and_then(|len| wire.split_at_checked(len))
                .ok_or_else(|| Invalid("the response ends within a field".into()))?;
            *wire = rest;
            Ok(Some(Value::Bytes(value)))
        }
        _ => {
            skip_field(wire_type, number, wire, DecodeContext::default())?;
            Ok(None)
        }
    }
}

/// Whether a value is its field's default, which JSON leaves out.
fn is_omitted(field: &Field, value: Value<'_>) -> bool {
    let is_default = match value {
        Value::Number(number) => number == 0,
        Value::Bytes(bytes) => bytes.is_empty() && !matches!(field.kind, Kind::Message(_)),
    };
    is_default && !field.repeated && field.oneof.is_none()
}
