//! Reads the tokens of a JSON value, with the errors of protobuf-go's protojson.
//!
//! [`super::Values`] has already validated the syntax. Invalid syntax is still an error here, but its text may differ
//! from protobuf-go's.

use std::borrow::Cow;

use trilith_gocompat::quote;

use crate::Invalid;

/// A JSON token. [`Lexer::text`] returns the digits of a `Number`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Token<'j> {
    Null,
    Bool(bool),
    Number,
    String(Cow<'j, str>),
    /// One of `{}[],:`.
    Punctuation(u8),
}

/// A cursor over JSON text.
#[derive(Debug)]
pub(crate) struct Lexer<'j> {
    json: &'j [u8],
    /// The last token.
    token: std::ops::Range<usize>,
    /// Offset of the first unread byte.
    next: usize,
}

impl<'j> Lexer<'j> {
    pub(crate) fn new(json: &'j [u8]) -> Lexer<'j> {
        Lexer { json, token: 0..0, next: 0 }
    }

    /// The text of the last token.
    pub(crate) fn text(&self) -> Cow<'j, str> {
        String::from_utf8_lossy(&self.json[self.token.clone()])
    }

    pub(crate) fn token(&mut self) -> Result<Token<'j>, Invalid> {
        self.skip_space();
        let rest = &self.json[self.next..];
        let (token, len) = match rest {
            [] => return Err(unexpected_end()),
            [b'"', ..] => self.string()?,
            [byte @ (b'{' | b'}' | b'[' | b']' | b',' | b':'), ..] => (Token::Punctuation(*byte), 1),
            _ if starts_with_word(rest, b"null") => (Token::Null, 4),
            _ if starts_with_word(rest, b"true") => (Token::Bool(true), 4),
            _ if starts_with_word(rest, b"false") => (Token::Bool(false), 5),
            _ => match number_len(rest) {
                Some(len) => (Token::Number, len),
                None => return Err(self.syntax_error(self.next, "invalid value")),
            },
        };
        self.token = self.next..self.next + len;
        self.next = self.token.end;
        Ok(token)
    }

    /// Reads `{` or `[`, and says whether the object or array has content.
    pub(crate) fn open(&mut self, open: u8) -> Result<bool, Invalid> {
        if self.token()? != Token::Punctuation(open) {
            return Err(self.unexpected());
        }
        // In ASCII, `]` is `[` + 2 and `}` is `{` + 2.
        let is_empty = self.peek() == Some(open + 2);
        self.next += usize::from(is_empty);
        Ok(!is_empty)
    }

    /// Reads what follows an element of an object or array, and says whether there is another element.
    pub(crate) fn more(&mut self, open: u8) -> Result<bool, Invalid> {
        match self.token()? {
            Token::Punctuation(b',') => Ok(true),
            Token::Punctuation(close) if close == open + 2 => Ok(false),
            _ => Err(self.unexpected()),
        }
    }

    /// Reads the name of a member and its colon. The name stays the last token.
    pub(crate) fn name(&mut self) -> Result<Cow<'j, str>, Invalid> {
        let Token::String(name) = self.token()? else { return Err(self.unexpected()) };
        if self.peek() != Some(b':') {
            return Err(self.unexpected());
        }
        self.next += 1;
        Ok(name)
    }

    /// Skips a value if it is null. Otherwise the last token stays the same.
    pub(crate) fn skip_null(&mut self) -> bool {
        let is_null = self.peek() == Some(b'n') && starts_with_word(&self.json[self.next..], b"null");
        self.next += if is_null { 4 } else { 0 };
        is_null
    }

    /// Skips a value of any kind.
    pub(crate) fn skip_value(&mut self) -> Result<(), Invalid> {
        let mut depth = 0_usize;
        loop {
            match self.token()? {
                Token::Punctuation(b'{' | b'[') => depth += 1,
                Token::Punctuation(b'}' | b']') if depth > 0 => depth -= 1,
                Token::Punctuation(_) if depth == 0 => return Err(self.unexpected()),
                _ => {}
            }
            if depth == 0 {
                return Ok(());
            }
        }
    }

    /// Makes sure that nothing follows.
    pub(crate) fn end(&mut self) -> Result<(), Invalid> {
        if self.peek().is_none() {
            return Ok(());
        }
        self.token()?;
        Err(self.unexpected())
    }

    /// The error for a value at the last token.
    pub(crate) fn error(&self, text: &str) -> Invalid {
        let (line, column) = self.position(self.token.start);
        Invalid(format!("proto: (line {line}:{column}): {text}"))
    }

    /// The error for a token of the wrong kind.
    pub(crate) fn unexpected(&self) -> Invalid {
        self.syntax_error(self.token.start, &format!("unexpected token {}", self.text()))
    }

    fn syntax_error(&self, at: usize, text: &str) -> Invalid {
        let (line, column) = self.position(at);
        Invalid(format!("proto: syntax error (line {line}:{column}): {text}"))
    }

    /// The 1-based line and column of an offset.
    fn position(&self, at: usize) -> (usize, usize) {
        let before = &self.json[..at];
        let line = before.iter().rposition(|byte| *byte == b'\n').map_or(0, |newline| newline + 1);
        let lines = before.iter().filter(|byte| **byte == b'\n').count();
        (lines + 1, String::from_utf8_lossy(&before[line..]).chars().count() + 1)
    }

    fn skip_space(&mut self) {
        while let Some(b' ' | b'\t' | b'\r' | b'\n') = self.json.get(self.next) {
            self.next += 1;
        }
    }

    fn peek(&mut self) -> Option<u8> {
        self.skip_space();
        self.json.get(self.next).copied()
    }

    /// The string that begins at `next`, and its length with both quotation marks.
    fn string(&self) -> Result<(Token<'j>, usize), Invalid> {
        let begin = self.next + 1;
        let mut end = begin;
        let mut has_escapes = false;
        loop {
            let rest = self.json.get(end..).ok_or_else(unexpected_end)?;
            end += rest.iter().position(|byte| matches!(byte, b'"' | b'\\')).ok_or_else(unexpected_end)?;
            if self.json[end] == b'"' {
                break;
            }
            has_escapes = true;
            end += 2;
        }

        let text = std::str::from_utf8(&self.json[begin..end])
            .map_err(|_| self.syntax_error(self.next, "invalid UTF-8 in string"))?;
        let text = if has_escapes { self.unescape(text, end)?.into() } else { text.into() };
        Ok((Token::String(text), end + 1 - self.next))
    }

    /// Replaces the escapes of a string whose text ends at `end`.
    fn unescape(&self, text: &str, end: usize) -> Result<String, Invalid> {
        let mut unescaped = String::with_capacity(text.len());
        let mut rest = text;
        while let Some((plain, escape)) = rest.split_once('\\') {
            unescaped.push_str(plain);
            let mut after = escape.chars();
            let character = match after.next() {
                Some(c @ ('"' | '\\' | '/')) => c,
                Some('b') => '\x08',
                Some('f') => '\x0c',
                Some('n') => '\n',
                Some('r') => '\r',
                Some('t') => '\t',
                Some('u') => {
                    let at = end - after.as_str().len();
                    let (c, len) = self.unicode(at)?;
                    after = after.as_str()[len..].chars();
                    c
                }
                _ => return Err(self.invalid_escape(end - escape.len() - 1, 2)),
            };
            unescaped.push(character);
            rest = after.as_str();
        }
        unescaped.push_str(rest);
        Ok(unescaped)
    }

    /// Decodes a `\u` escape whose digits begin at `at`. Returns the character and the bytes consumed.
    fn unicode(&self, at: usize) -> Result<(char, usize), Invalid> {
        let unit = hex(&self.json[at..]).ok_or_else(|| self.invalid_escape(at - 2, 6))?;
        if let Some(c) = char::from_u32(unit.into()) {
            return Ok((c, 4));
        }

        // A high surrogate must be followed by a low one.
        let second = &self.json[at + 4..];
        if second.len() < 6 {
            return Err(unexpected_end());
        }
        let low = second.strip_prefix(b"\\u").and_then(hex);
        match low.and_then(|low| char::decode_utf16([unit, low]).next()) {
            Some(Ok(c)) => Ok((c, 10)),
            _ => Err(self.invalid_escape(at + 4, 6)),
        }
    }

    fn invalid_escape(&self, at: usize, len: usize) -> Invalid {
        let escape = &self.json[at..self.json.len().min(at + len)];
        self.syntax_error(self.next, &format!("invalid escape code {} in string", quote(escape)))
    }
}

fn unexpected_end() -> Invalid {
    Invalid("proto: unexpected EOF".into())
}

/// Parses four hexadecimal digits.
fn hex(digits: &[u8]) -> Option<u16> {
    digits
        .get(..4)?
        .iter()
        .try_fold(0, |number, digit| Some(number << 4 | char::from(*digit).to_digit(16)? as u16))
}

fn starts_with_word(text: &[u8], word: &[u8]) -> bool {
    text.starts_with(word) && !text.get(word.len()).is_some_and(|byte| belongs_to_word(*byte))
}

/// Whether this byte would continue a literal or a number instead of ending it.
fn belongs_to_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'+' | b'.' | b'_')
}

/// Length of the number that the text begins with.
fn number_len(text: &[u8]) -> Option<usize> {
    let digits = |from: usize| text[from..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let mut len = usize::from(text.first() == Some(&b'-'));
    len += match text.get(len)? {
        b'0' => 1,
        b'1'..=b'9' => digits(len),
        _ => return None,
    };

    if text.get(len) == Some(&b'.') && digits(len + 1) > 0 {
        len += 1 + digits(len + 1);
    }
    if let Some(b'e' | b'E') = text.get(len) {
        len += 1 + usize::from(matches!(text.get(len + 1), Some(b'+' | b'-')));
        len += Some(digits(len)).filter(|count| *count > 0)?;
    }
    Some(len).filter(|len| !text.get(*len).is_some_and(|byte| belongs_to_word(*byte)))
}

/// Parses a JSON number as an integer, such as 100 for `1e2`. Returns `None` for a fraction or on overflow.
pub(crate) fn integer(number: &str) -> Option<i128> {
    let (is_negative, number) = number.strip_prefix('-').map_or((false, number), |number| (true, number));
    let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let (whole, fraction) = (whole.trim_start_matches('0'), fraction.trim_end_matches('0'));
    if whole.is_empty() && fraction.is_empty() {
        return Some(0);
    }

    let exponent: i32 = exponent.parse().ok()?;
    let shift = exponent.unsigned_abs() as usize;
    let magnitude = if exponent >= 0 {
        // u64::MAX has 20 digits.
        let zeros = shift.checked_sub(fraction.len()).filter(|_| whole.len() + shift <= 20)?;
        decimal(whole.bytes().chain(fraction.bytes()).chain(std::iter::repeat_n(b'0', zeros)))?
    } else {
        let (kept, cut) = whole.split_at(whole.len().checked_sub(shift)?);
        decimal(kept.bytes()).filter(|_| fraction.is_empty() && cut.bytes().all(|digit| digit == b'0'))?
    };
    Some(if is_negative { -i128::from(magnitude) } else { magnitude.into() })
}

fn decimal(mut digits: impl Iterator<Item = u8>) -> Option<u64> {
    digits.try_fold(0_u64, |number, digit| number.checked_mul(10)?.checked_add(u64::from(digit - b'0')))
}

/// Parses a quoted number. The protobuf-go of etcd 3.7.4 ignores text after the number, unless the string ends with
/// whitespace.
pub(crate) fn integer_in_string(text: &str) -> Option<i128> {
    let len = number_len(text.as_bytes()).filter(|_| text.trim().len() == text.len())?;
    integer(&text[..len])
}
