//! Reads JSON into protobuf's wire format, by the rules and with the errors of protobuf-go's protojson.

use base64::Engine;
use base64::alphabet::{STANDARD, URL_SAFE};
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use prost::encoding::{WireType, encode_key, encode_varint};

use crate::Invalid;
use crate::lexer::{Lexer, Token, integer, integer_in_string};
use crate::schema::{self, Field, Kind, Message, Schema};

/// How deep messages may nest. The server's gRPC side refuses deeper ones, too.
pub(crate) const DEPTH_MAX: usize = 100;

/// Encodes a JSON object as the message type `index` of the schema.
pub(crate) fn message(index: usize, json: &[u8]) -> Result<Vec<u8>, Invalid> {
    let mut decoder = Decoder {
        schema: schema::get(),
        lexer: Lexer::new(json),
        // The wire format is shorter than the JSON: it has no field names and no base64.
        wire: Vec::with_capacity(json.len()),
        depth: 0,
    };
    decoder.message(index)?;
    decoder.lexer.end()?;
    Ok(decoder.wire)
}

struct Decoder<'j> {
    schema: &'static Schema,
    lexer: Lexer<'j>,
    wire: Vec<u8>,
    /// Number of enclosing messages.
    depth: usize,
}

impl Decoder<'_> {
    fn message(&mut self, index: usize) -> Result<(), Invalid> {
        if self.depth > DEPTH_MAX {
            return Err(Invalid("proto: exceeded max recursion depth".into()));
        }

        self.depth += 1;
        let message = &self.schema.messages[index];
        let (mut seen, mut seen_oneofs) = (0_u64, 0_u64);

        let mut more = self.lexer.open(b'{')?;
        while more {
            let name = self.lexer.name()?;
            match message.position(&name) {
                None => self.lexer.skip_value()?,
                Some(position) => {
                    if !insert(&mut seen, position) {
                        return Err(self.lexer.error(&format!("duplicate field {}", self.lexer.text())));
                    }
                    if !self.lexer.skip_null() {
                        self.check_oneof(message, position, &mut seen_oneofs)?;
                        self.field(&message.fields[position])?;
                    }
                }
            }
            more = self.lexer.more(b'{')?;
        }

        self.depth -= 1;
        Ok(())
    }

    /// Refuses a second field of a oneof.
    fn check_oneof(&self, message: &Message, position: usize, seen: &mut u64) -> Result<(), Invalid> {
        match message.fields[position].oneof {
            Some(oneof) if !insert(seen, oneof) => {
                let (name, oneof) = (self.lexer.text(), &message.oneofs[oneof]);
                Err(self.lexer.error(&format!("error parsing {name}, oneof {oneof} is already set")))
            }
            _ => Ok(()),
        }
    }

    fn field(&mut self, field: &Field) -> Result<(), Invalid> {
        if !field.repeated {
            return self.value(field);
        }

        let is_packed = !matches!(field.kind, Kind::String | Kind::Bytes | Kind::Message(_));
        let begin = self.wire.len();
        let mut more = self.lexer.open(b'[')?;
        while more {
            if !is_packed {
                self.value(field)?;
            } else if let Some(number) = self.number(field)? {
                encode_varint(number, &mut self.wire);
            }
            more = self.lexer.more(b'[')?;
        }
        if is_packed && self.wire.len() > begin {
            self.enclose(field, begin);
        }
        Ok(())
    }

    /// Reads one value and appends it with its key.
    fn value(&mut self, field: &Field) -> Result<(), Invalid> {
        let begin = self.wire.len();
        match field.kind {
            Kind::Message(index) => self.message(index)?,
            Kind::String | Kind::Bytes => self.text(field)?,
            Kind::Double => return self.double(field),
            _ => {
                if let Some(number) =
                    self.number(field)?.filter(|number| *number != 0 || field.oneof.is_some())
                {
                    encode_key(field.number, WireType::Varint, &mut self.wire);
                    encode_varint(number, &mut self.wire);
                }
                return Ok(());
            }
        }

        // An empty string is the default value and is omitted, except in a list or a oneof.
        let is_default = begin == self.wire.len() && !field.repeated && field.oneof.is_none();
        if !is_default || matches!(field.kind, Kind::Message(_)) {
            self.enclose(field, begin);
        }
        Ok(())
    }

    /// Appends the content of a string or of bytes.
    fn text(&mut self, field: &Field) -> Result<(), Invalid> {
        let Token::String(text) = self.lexer.token()? else { return Err(self.invalid(field)) };
        if field.kind == Kind::String {
            self.wire.extend_from_slice(text.as_bytes());
            return Ok(());
        }
        base64(&text, &mut self.wire).map_err(|_| self.invalid(field))
    }

    /// Reads a double, which may be in quotes, and appends it with its key.
    fn double(&mut self, field: &Field) -> Result<(), Invalid> {
        let number: Option<f64> = match self.lexer.token()? {
            Token::Number => self.lexer.text().parse().ok(),
            Token::String(text) => text.parse().ok(),
            _ => None,
        };
        let number = number.ok_or_else(|| self.invalid(field))?;
        if number.to_bits() != 0 || field.oneof.is_some() {
            prost::encoding::double::encode(field.number, &number, &mut self.wire);
        }
        Ok(())
    }

    /// Reads an integer, bool or enum. Returns `None` for an unknown enum name, which etcd ignores.
    fn number(&mut self, field: &Field) -> Result<Option<u64>, Invalid> {
        let token = self.lexer.token()?;
        if let (Kind::Enum(index), Token::String(name)) = (field.kind, &token) {
            let values = &self.schema.enums[index].values;
            return Ok(values.iter().find(|(_, known)| known == name).map(|(number, _)| signed(*number)));
        }

        let number = match &token {
            Token::Bool(flag) if field.kind == Kind::Bool => Some(i128::from(*flag)),
            _ if field.kind == Kind::Bool => None,
            Token::Number => integer(&self.lexer.text()),
            Token::String(text) => integer_in_string(text),
            _ => None,
        };

        let bits = number.and_then(|number| match field.kind {
            Kind::Int32 | Kind::Enum(_) => i32::try_from(number).ok().map(signed),
            Kind::Int64 => i64::try_from(number).ok().map(signed),
            Kind::Uint32 => u32::try_from(number).ok().map(u64::from),
            _ => u64::try_from(number).ok(),
        });
        bits.map(Some).ok_or_else(|| self.invalid(field))
    }

    /// Puts a key and a length before what was appended since `begin`.
    fn enclose(&mut self, field: &Field, begin: usize) {
        let end = self.wire.len();
        encode_key(field.number, WireType::LengthDelimited, &mut self.wire);
        encode_varint((end - begin) as u64, &mut self.wire);
        // The length is known only now, so key and length are appended and then rotated to the front.
        let head = self.wire.len() - end;
        self.wire[begin..].rotate_right(head);
    }

    fn invalid(&self, field: &Field) -> Invalid {
        let (kind, name, value) = (field.kind.name(), &field.json_name, self.lexer.text());
        self.lexer.error(&format!("invalid value for {kind} field {name}: {value}"))
    }
}

/// Adds a number below 64 to a set; false if it is there already.
fn insert(set: &mut u64, number: usize) -> bool {
    let before = *set;
    *set |= 1 << number;
    *set != before
}

/// Sign-extends to 64 bits, as the wire format requires.
fn signed(number: impl Into<i64>) -> u64 {
    number.into() as u64
}

/// Decodes standard or URL-safe base64 into `bytes`. As in Go, line breaks are skipped, but count towards the length
/// that decides whether padding is required.
fn base64(text: &str, bytes: &mut Vec<u8>) -> Result<(), base64::DecodeError> {
    const fn config(padding: DecodePaddingMode) -> GeneralPurposeConfig {
        GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true).with_decode_padding_mode(padding)
    }
    const PADDED: GeneralPurposeConfig = config(DecodePaddingMode::RequireCanonical);
    const BARE: GeneralPurposeConfig = config(DecodePaddingMode::RequireNone);
    static ENGINES: [[GeneralPurpose; 2]; 2] = [
        [GeneralPurpose::new(&STANDARD, PADDED), GeneralPurpose::new(&STANDARD, BARE)],
        [GeneralPurpose::new(&URL_SAFE, PADDED), GeneralPurpose::new(&URL_SAFE, BARE)],
    ];

    let is_url_safe = text.contains(['-', '_']);
    let is_bare = !text.len().is_multiple_of(4);
    let engine = &ENGINES[usize::from(is_url_safe)][usize::from(is_bare)];
    if text.contains(['\r', '\n']) {
        engine.decode_vec(text.replace(['\r', '\n'], ""), bytes)
    } else {
        engine.decode_vec(text, bytes)
    }
}
