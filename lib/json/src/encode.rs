//! Writes encoded messages as JSON: fields as they are declared, without those that have their default value, bytes as
//! base64, 64-bit integers as strings, enums by name.
//!
//! The input may arrive in chunks of any size. The encoder keeps only its position in each enclosing message.

use std::io::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Buf;
use prost::DecodeError;
use prost::encoding::{WireType, decode_key, decode_varint};
use trilith_gocompat::json::Dialect;

use crate::Invalid;
use crate::schema::{self, Field, Kind};

/// The longest token: a key and a length or number, as two varints.
const TOKEN_BYTES_MAX: usize = 20;

impl From<DecodeError> for Invalid {
    fn from(error: DecodeError) -> Invalid {
        Invalid(format!("the response cannot be written as JSON: {error}"))
    }
}

/// Translates one message to JSON while its bytes arrive. Its fields must be ordered by number.
#[derive(Debug)]
pub struct Encoder {
    /// The open messages, outermost first.
    scopes: Vec<Scope>,
    /// The open field of the innermost message, and the number of its unread bytes.
    content: Option<(Content, usize)>,
}

/// An open message.
#[derive(Debug)]
struct Scope {
    fields: &'static [Field],
    /// The number of bytes after the current field.
    unread: usize,
    /// The previous field. If it is repeated, its array is still open.
    last: Option<&'static Field>,
}

/// What follows a key on the wire.
#[derive(Clone, Copy)]
enum Value {
    Number(u64),
    /// The length of a string, bytes, a message or packed numbers.
    Delimited(usize),
    /// Any number of eight bytes.
    Double(f64),
    /// The length of a number of four bytes. The services have none.
    Fixed(usize),
}

/// The type of a field's bytes, unless they are a message.
#[derive(Debug, Clone, Copy)]
enum Content {
    String,
    Bytes,
    Packed(Kind),
    Unknown,
}

impl Encoder {
    /// Begins a message of schema type `index` with `len` bytes.
    pub(crate) fn begin(index: usize, len: usize, json: &mut Vec<u8>) -> Encoder {
        let mut encoder = Encoder { scopes: Vec::new(), content: None };
        encoder.open_message(index, len, json);
        encoder
    }

    /// Consumes bytes of `wire` and appends their JSON. Returns whether the message is complete. Otherwise it leaves
    /// less than 20 bytes, which the caller passes again with those that follow.
    pub fn write(&mut self, wire: &mut &[u8], json: &mut Vec<u8>) -> Result<bool, Invalid> {
        loop {
            if let Some((content, unread)) = &mut self.content {
                let used = write_content(*content, &wire[..wire.len().min(*unread)], *unread, json)?;
                *wire = &wire[used..];
                *unread -= used;
                if *unread > 0 {
                    return Ok(false);
                }
                if matches!(content, Content::String | Content::Bytes) {
                    json.push(b'"');
                }
                self.content = None;
            }

            let Some(scope) = self.scopes.last_mut() else { return Ok(true) };
            if scope.unread == 0 {
                scope.end_list(json);
                json.push(b'}');
                self.scopes.pop();
                continue;
            }

            let Some((number, value)) = scope.read_field(wire)? else { return Ok(false) };
            match (scope.fields.iter().find(|field| field.number == number), value) {
                (_, Value::Fixed(len)) | (None, Value::Delimited(len)) => {
                    self.content = Some((Content::Unknown, len));
                }
                (Some(field), _) if !is_omitted(field, value) => {
                    scope.write_name(field, json)?;
                    self.open_value(field, value, json)?;
                }
                _ => {}
            }
        }
    }

    fn open_message(&mut self, index: usize, len: usize, json: &mut Vec<u8>) {
        json.push(b'{');
        self.scopes.push(Scope { fields: &schema::get().messages[index].fields, unread: len, last: None });
    }

    fn open_value(&mut self, field: &Field, value: Value, json: &mut Vec<u8>) -> Result<(), Invalid> {
        match (field.kind, value) {
            (Kind::Message(index), Value::Delimited(len)) => self.open_message(index, len, json),
            (Kind::String | Kind::Bytes, Value::Delimited(len)) => {
                json.push(b'"');
                let content = if field.kind == Kind::String { Content::String } else { Content::Bytes };
                self.content = Some((content, len));
            }
            (Kind::Double, Value::Double(number)) => write_double(number, json),
            (Kind::Message(_) | Kind::String | Kind::Bytes | Kind::Double, _)
            | (_, Value::Double(_) | Value::Fixed(_)) => {
                return Err(Invalid(format!("the response has another type for field {}", field.name)));
            }
            (kind, Value::Number(number)) => write_number(kind, number, json),
            (kind, Value::Delimited(len)) => self.content = Some((Content::Packed(kind), len)),
        }
        Ok(())
    }
}

impl Scope {
    /// Reads a key with its number or length. Returns `None`, and consumes nothing, if they are incomplete.
    fn read_field(&mut self, wire: &mut &[u8]) -> Result<Option<(u32, Value)>, Invalid> {
        let available = &wire[..wire.len().min(self.unread)];
        let mut rest = available;
        let (number, value) = match decode_field(&mut rest) {
            Ok(field) => field,
            Err(_) if may_be_incomplete(available, self.unread) => return Ok(None),
            Err(error) => return Err(error),
        };

        let used = available.len() - rest.len();
        let len = match value {
            Value::Number(_) | Value::Double(_) => 0,
            Value::Delimited(len) | Value::Fixed(len) => len,
        };
        self.unread = (self.unread - used).checked_sub(len).ok_or_else(ends_within_a_field)?;
        *wire = &wire[used..];
        Ok(Some((number, value)))
    }

    /// Writes what precedes a value: a comma within a list, or else the field's name.
    fn write_name(&mut self, field: &'static Field, json: &mut Vec<u8>) -> Result<(), Invalid> {
        match self.last {
            Some(last) if last.number == field.number && field.repeated => json.push(b','),
            Some(last) if last.number >= field.number => {
                return Err(Invalid(format!("the response has a misplaced field {}", field.name)));
            }
            _ => {
                self.end_list(json);
                json.extend_from_slice(if self.last.is_some() { b",\"" } else { b"\"" });
                json.extend_from_slice(field.name.as_bytes());
                json.extend_from_slice(if field.repeated { b"\":[" } else { b"\":" });
            }
        }
        self.last = Some(field);
        Ok(())
    }

    fn end_list(&self, json: &mut Vec<u8>) {
        if self.last.is_some_and(|field| field.repeated) {
            json.push(b']');
        }
    }
}

fn decode_field(wire: &mut &[u8]) -> Result<(u32, Value), Invalid> {
    let (number, wire_type) = decode_key(wire)?;
    let value = match wire_type {
        WireType::Varint => Value::Number(decode_varint(wire)?),
        WireType::LengthDelimited => Value::Delimited(decode_varint(wire)?.try_into().unwrap_or(usize::MAX)),
        WireType::SixtyFourBit => Value::Double(wire.try_get_f64_le().map_err(|_| ends_within_a_field())?),
        WireType::ThirtyTwoBit => Value::Fixed(4),
        WireType::StartGroup | WireType::EndGroup => return Err(Invalid("the response has a group".into())),
    };
    Ok((number, value))
}

fn ends_within_a_field() -> Invalid {
    Invalid("the response ends within a field".into())
}

/// Whether a token that does not decode may only lack bytes. `unread` includes the `available` ones.
fn may_be_incomplete(available: &[u8], unread: usize) -> bool {
    available.len() < unread.min(TOKEN_BYTES_MAX)
}

/// Whether a value is its field's default, which JSON leaves out.
fn is_omitted(field: &Field, value: Value) -> bool {
    let is_default = match value {
        Value::Number(number) => number == 0,
        Value::Double(number) => number.to_bits() == 0,
        Value::Delimited(len) | Value::Fixed(len) => len == 0 && !matches!(field.kind, Kind::Message(_)),
    };
    is_default && !field.repeated && field.oneof.is_none()
}

/// Writes the start of the `unread` bytes of a field. Returns how many of the `available` ones it has used.
fn write_content(
    content: Content,
    available: &[u8],
    unread: usize,
    json: &mut Vec<u8>,
) -> Result<usize, Invalid> {
    match content {
        Content::Unknown => {}
        Content::String => write_escaped(available, json),
        Content::Bytes => {
            // Only the last group of base64 may have fewer than three bytes.
            let used = if available.len() == unread { unread } else { available.len() / 3 * 3 };
            write_base64(&available[..used], json);
            return Ok(used);
        }
        Content::Packed(kind) => return write_packed(kind, available, unread, json),
    }
    Ok(available.len())
}

fn write_packed(kind: Kind, available: &[u8], unread: usize, json: &mut Vec<u8>) -> Result<usize, Invalid> {
    let mut used = 0;
    while used < available.len() {
        let mut rest = &available[used..];
        match decode_varint(&mut rest) {
            Ok(number) => write_number(kind, number, json),
            Err(_) if may_be_incomplete(&available[used..], unread - used) => break,
            Err(error) => return Err(error.into()),
        }
        used = available.len() - rest.len();
        if used < unread {
            json.push(b',');
        }
    }
    Ok(used)
}

fn write_number(kind: Kind, number: u64, json: &mut Vec<u8>) {
    let written = match kind {
        Kind::Bool => write!(json, "{}", number != 0),
        Kind::Int32 => write!(json, "{}", number as i32),
        Kind::Uint32 => write!(json, "{}", number as u32),
        Kind::Int64 => write!(json, "\"{}\"", number as i64),
        Kind::Enum(index) => {
            match schema::get().enums[index].values.iter().find(|(known, _)| *known == number as i32) {
                Some((_, name)) => write!(json, "\"{name}\""),
                None => write!(json, "{}", number as i32),
            }
        }
        _ => write!(json, "\"{number}\""),
    };
    written.expect("writing to a Vec cannot fail");
}

/// JSON has no numbers that are not finite, so protojson writes them as strings.
fn write_double(number: f64, json: &mut Vec<u8>) {
    let text = match number {
        f64::INFINITY => "\"Infinity\"",
        f64::NEG_INFINITY => "\"-Infinity\"",
        _ if number.is_nan() => "\"NaN\"",
        _ => &format!("{number:?}"),
    };
    json.extend_from_slice(text.as_bytes());
}

fn write_base64(bytes: &[u8], json: &mut Vec<u8>) {
    let begin = json.len();
    json.resize(begin + bytes.len().div_ceil(3) * 4, 0);
    STANDARD.encode_slice(bytes, &mut json[begin..]).expect("four characters for three bytes");
}

fn write_escaped(text: &[u8], json: &mut Vec<u8>) {
    for chunk in text.utf8_chunks() {
        Dialect::Minimal.escape(chunk.valid(), |part| json.extend_from_slice(part.as_bytes()));
        // The input may begin or end within a character.
        json.extend_from_slice(chunk.invalid());
    }
}
