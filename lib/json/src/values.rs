//! Finds the JSON values in a stream of bytes, with the errors of Go's encoding/json.

use bytes::{Buf, Bytes, BytesMut};
use trilith_gocompat::escape;

use crate::Invalid;

/// How many objects and arrays a value may nest, as in Go.
const DEPTH_MAX: usize = 10_000;

/// Splits a growing buffer into JSON values, scanning each byte once.
#[derive(Debug, Default)]
pub struct Values {
    state: State,
    /// The enclosing objects and arrays, outermost first.
    scopes: Vec<Scope>,
    /// Length of the buffer's scanned prefix.
    scanned: usize,
}

/// What the scanner expects next.
#[derive(Debug, Default, Clone, Copy)]
enum State {
    #[default]
    Value,
    /// After `[`.
    ValueOrEnd,
    Key,
    /// After `{`.
    KeyOrEnd,
    AfterValue,
    InString,
    Escape,
    /// Inside a `\u` escape, with this many digits left.
    Hex(u8),
    /// After `-`.
    Integer,
    /// After a leading zero.
    AfterInteger,
    Digits,
    /// After `.`.
    Fraction,
    FractionDigits,
    /// After `e`.
    Exponent,
    ExponentInteger,
    ExponentDigits,
    /// The rest of a literal, such as `rue`, and the whole literal.
    Word(&'static str, &'static str),
}

#[derive(Debug, Clone, Copy)]
enum Scope {
    /// An object, before the colon.
    Key,
    /// An object, after the colon.
    Member,
    Array,
}

/// The effect of one byte on the top-level value.
enum Step {
    Within,
    /// The value ended before the byte.
    Before,
    /// The value ends with the byte.
    Last,
}

impl Values {
    /// Removes the next value from the buffer, without surrounding whitespace. Returns `None` if no complete value is
    /// left. Must not be called after an error.
    pub fn next(&mut self, buffer: &mut BytesMut, ended: bool) -> Result<Option<Bytes>, Invalid> {
        while let Some(byte) = buffer.get(self.scanned) {
            if matches!(self.state, State::InString) && is_plain(*byte) {
                let plain = buffer[self.scanned..].iter().position(|byte| !is_plain(*byte));
                self.scanned = plain.map_or(buffer.len(), |plain| self.scanned + plain);
                continue;
            }
            let end = match self.step(*byte)? {
                Step::Within => {
                    self.scanned += 1;
                    continue;
                }
                Step::Before => self.scanned,
                Step::Last => self.scanned + 1,
            };
            return Ok(Some(self.take(buffer, end)));
        }

        if !ended {
            return Ok(None);
        }
        // A space ends a number, a word or a string, and nothing else.
        match self.step(b' ') {
            Ok(Step::Before) => Ok(Some(self.take(buffer, buffer.len()))),
            _ if buffer.iter().all(|byte| is_space(*byte)) => Ok(None),
            _ => Err(Invalid("unexpected EOF".into())),
        }
    }

    fn take(&mut self, buffer: &mut BytesMut, end: usize) -> Bytes {
        *self = Values::default();
        let mut value = buffer.split_to(end).freeze();
        value.advance(value.iter().take_while(|byte| is_space(**byte)).count());
        value
    }

    fn step(&mut self, byte: u8) -> Result<Step, Invalid> {
        let refused = |context: &str| Err(invalid(byte, context));
        self.state = match (self.state, byte) {
            (
                State::Value | State::ValueOrEnd | State::Key | State::KeyOrEnd,
                b' ' | b'\t' | b'\r' | b'\n',
            ) => self.state,
            (State::ValueOrEnd, b']') => return Ok(self.close()),
            (State::Value | State::ValueOrEnd, _) => return self.begin_value(byte),
            (State::KeyOrEnd, b'}') => return Ok(self.close()),
            (State::Key | State::KeyOrEnd, b'"') => State::InString,
            (State::Key | State::KeyOrEnd, _) => {
                return refused("looking for beginning of object key string");
            }
            (State::AfterValue, _) => return self.after_value(byte),

            (State::InString, b'"') => State::AfterValue,
            (State::InString, b'\\') => State::Escape,
            (State::InString, 0..b' ') => return refused("in string literal"),
            (State::InString, _) => State::InString,
            (State::Escape, b'b' | b'f' | b'n' | b'r' | b't' | b'\\' | b'/' | b'"') => State::InString,
            (State::Escape, b'u') => State::Hex(4),
            (State::Escape, _) => return refused("in string escape code"),
            (State::Hex(1), _) if byte.is_ascii_hexdigit() => State::InString,
            (State::Hex(left), _) if byte.is_ascii_hexdigit() => State::Hex(left - 1),
            (State::Hex(_), _) => return refused("in \\u hexadecimal character escape"),

            (State::Integer, b'0') => State::AfterInteger,
            (State::Integer, b'1'..=b'9') => State::Digits,
            (State::Integer, _) => return refused("in numeric literal"),
            (State::Digits, b'0'..=b'9') => State::Digits,
            (State::Digits | State::AfterInteger, b'.') => State::Fraction,
            (State::Fraction | State::FractionDigits, b'0'..=b'9') => State::FractionDigits,
            (State::Fraction, _) => return refused("after decimal point in numeric literal"),
            (State::Digits | State::AfterInteger | State::FractionDigits, b'e' | b'E') => State::Exponent,
            (State::Exponent, b'+' | b'-') => State::ExponentInteger,
            (State::Exponent | State::ExponentInteger | State::ExponentDigits, b'0'..=b'9') => {
                State::ExponentDigits
            }
            (State::Exponent | State::ExponentInteger, _) => {
                return refused("in exponent of numeric literal");
            }
            (State::Digits | State::AfterInteger | State::FractionDigits | State::ExponentDigits, _) => {
                return self.after_value(byte);
            }

            (State::Word(rest, word), _) if rest.as_bytes()[0] != byte => {
                return refused(&format!("in literal {word} (expecting '{}')", &rest[..1]));
            }
            (State::Word(rest, word), _) if rest.len() > 1 => State::Word(&rest[1..], word),
            (State::Word(..), _) => State::AfterValue,
        };
        Ok(Step::Within)
    }

    fn begin_value(&mut self, byte: u8) -> Result<Step, Invalid> {
        self.state = match byte {
            b'{' => {
                self.scopes.push(Scope::Key);
                State::KeyOrEnd
            }
            b'[' => {
                self.scopes.push(Scope::Array);
                State::ValueOrEnd
            }
            b'"' => State::InString,
            b'-' => State::Integer,
            b'0' => State::AfterInteger,
            b'1'..=b'9' => State::Digits,
            b't' => State::Word("rue", "true"),
            b'f' => State::Word("alse", "false"),
            b'n' => State::Word("ull", "null"),
            _ => return Err(invalid(byte, "looking for beginning of value")),
        };
        if self.scopes.len() > DEPTH_MAX {
            return Err(invalid(byte, "exceeded max depth"));
        }
        Ok(Step::Within)
    }

    fn after_value(&mut self, byte: u8) -> Result<Step, Invalid> {
        let Some(scope) = self.scopes.last_mut() else { return Ok(Step::Before) };
        self.state = match (*scope, byte) {
            (_, b' ' | b'\t' | b'\r' | b'\n') => State::AfterValue,
            (Scope::Key, b':') => {
                *scope = Scope::Member;
                State::Value
            }
            (Scope::Key, _) => return Err(invalid(byte, "after object key")),
            (Scope::Member, b',') => {
                *scope = Scope::Key;
                State::Key
            }
            (Scope::Array, b',') => State::Value,
            (Scope::Member, b'}') | (Scope::Array, b']') => return Ok(self.close()),
            (Scope::Member, _) => return Err(invalid(byte, "after object key:value pair")),
            (Scope::Array, _) => return Err(invalid(byte, "after array element")),
        };
        Ok(Step::Within)
    }

    /// Leaves an object or an array.
    fn close(&mut self) -> Step {
        self.scopes.pop();
        self.state = State::AfterValue;
        if self.scopes.is_empty() { Step::Last } else { Step::Within }
    }
}

/// Whether a byte inside a string leaves the state unchanged.
fn is_plain(byte: u8) -> bool {
    byte >= b' ' && byte != b'"' && byte != b'\\'
}

fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n')
}

/// Like Go, the error shows the byte as the code point with the same value.
fn invalid(byte: u8, context: &str) -> Invalid {
    let character = match byte {
        b'\'' => "\\'".to_owned(),
        b'"' => "\"".to_owned(),
        _ => escape(char::from(byte).encode_utf8(&mut [0; 2]).as_bytes()),
    };
    Invalid(format!("invalid character '{character}' {context}"))
}
