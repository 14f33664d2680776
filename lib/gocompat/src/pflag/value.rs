//! Parses and formats the typed value of a flag.

use std::fmt;

use super::table::{Flag, Kind};
use crate::duration::{SignedDuration, parse_duration};
use crate::size;
use crate::strconv::{parse_bool, parse_int, parse_uint, parse_uint32};

#[derive(Clone, Debug)]
pub(super) enum Value {
    Bool(bool),
    Int(i64),
    Str(String),
    List(Vec<String>),
    Duration(SignedDuration),
}

impl Value {
    /// Like [`Value::parse`], but a flag for a number of bytes also takes the other spellings of a size.
    pub(super) fn parse_for(flag: &Flag, input: &str) -> Result<Value, String> {
        match Value::parse(flag.kind, input) {
            Err(error) if size::is_flag(flag.name) => size::parse(input)
                .and_then(|bytes| Value::parse(flag.kind, &bytes.to_string()).ok())
                .ok_or_else(|| format!("{error}; use {}, such as 1MiB", size::SPELLINGS)),
            outcome => outcome,
        }
    }

    /// The error is Go's message.
    pub(super) fn parse(kind: Kind, input: &str) -> Result<Value, String> {
        let value = match kind {
            Kind::Bool => parse_bool(input).map(Value::Bool),
            Kind::Int => parse_int(input, 0).map(Value::Int),
            Kind::Uint => {
                parse_uint(input, 0).map(|number| Value::Int(number.try_into().unwrap_or(i64::MAX)))
            }
            Kind::Uint32 => parse_uint32(input, 0).map(|number| Value::Int(number.into())),
            Kind::Str => Ok(Value::Str(input.to_owned())),
            Kind::List => Ok(Value::List(parse_list(input))),
            Kind::Duration => return parse_duration(input).map(Value::Duration),
        };
        value.map_err(|error| error.to_string())
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Bool(value) => value.fmt(f),
            Value::Int(value) => value.fmt(f),
            Value::Str(value) => value.fmt(f),
            Value::List(items) => write!(f, "[{}]", items.join(",")),
            Value::Duration(value) => value.fmt(f),
        }
    }
}

/// Splits a list like pflag, which reads its first line as a CSV record. Items are trimmed, and empty ones left out.
pub(super) fn parse_list(input: &str) -> Vec<String> {
    let record = input.trim_start().lines().next().unwrap_or_default();
    let mut is_quoted = false;
    let items = record.split(|letter| {
        is_quoted ^= letter == '"';
        letter == ',' && !is_quoted
    });

    let items = items.map(|item| item.trim().trim_matches('"').trim());
    items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
}
