//! Decodes protobuf messages into named fields without their secrets, and formats those as text or JSON.

use std::fmt::Display;

use bytes::Bytes;
use prost_reflect::{DynamicMessage, FieldDescriptor, Value};
use serde::{Serialize, Serializer};
use trilith_gocompat::quote;

use crate::gojson::bytes;
use crate::print::{MESSAGES, value_to_json};

/// Strings and bytes are secret if their field's name contains one of these words.
const SECRET_WORDS: [&str; 2] = ["password", "token"];

pub(super) type Fields = Vec<(String, Field)>;

#[derive(Debug)]
pub(super) enum Field {
    /// A number or a boolean.
    Plain(serde_json::Value),
    /// A name that is not from a user, and needs no quotes in text.
    Word(String),
    Text(String),
    Bytes(Bytes),
    List(Vec<Field>),
    Message(Fields),
}

pub(super) fn plain(name: &str, value: impl Into<serde_json::Value>) -> (String, Field) {
    (name.to_owned(), Field::Plain(value.into()))
}

pub(super) fn word(name: &str, value: impl Display) -> (String, Field) {
    (name.to_owned(), Field::Word(value.to_string()))
}

pub(super) fn text(name: &str, value: &[u8]) -> (String, Field) {
    (name.to_owned(), Field::Text(String::from_utf8_lossy(value).into_owned()))
}

/// Decodes the message with this full name. Fields with default values are omitted.
pub(super) fn decode(name: &str, data: &[u8]) -> Fields {
    match MESSAGES.get_message_by_name(name).map(|message| DynamicMessage::decode(message, data)) {
        Some(Ok(message)) => fields_of(&message),
        _ => vec![plain("undecoded_bytes", data.len())],
    }
}

fn fields_of(message: &DynamicMessage) -> Fields {
    message.fields().map(|(field, value)| (field.name().to_owned(), convert(&field, value))).collect()
}

fn convert(field: &FieldDescriptor, value: &Value) -> Field {
    let is_secret = || SECRET_WORDS.iter().any(|word| field.name().to_ascii_lowercase().contains(word));
    match value {
        Value::String(_) | Value::Bytes(_) if is_secret() => Field::Word("REDACTED".to_owned()),
        Value::String(text) => Field::Text(text.clone()),
        Value::Bytes(bytes) => Field::Bytes(bytes.clone()),
        Value::Message(message) => Field::Message(fields_of(message)),
        Value::List(items) => Field::List(items.iter().map(|item| convert(field, item)).collect()),
        Value::EnumNumber(number) => match field.kind().as_enum().and_then(|kind| kind.get_value(*number)) {
            Some(known) => Field::Word(known.name().to_owned()),
            None => Field::Plain(value_to_json(value)),
        },
        _ => Field::Plain(value_to_json(value)),
    }
}

impl Field {
    /// Whether a field `key` at any depth begins with the prefix.
    pub(super) fn has_key(&self, prefix: &[u8]) -> bool {
        match self {
            Field::List(items) => items.iter().any(|item| item.has_key(prefix)),
            Field::Message(fields) => fields.iter().any(|(name, field)| match field {
                Field::Bytes(key) => name == "key" && key.starts_with(prefix),
                _ => field.has_key(prefix),
            }),
            _ => false,
        }
    }

    /// Removes the fields `value` at any depth.
    pub(super) fn remove_values(&mut self) {
        match self {
            Field::List(items) => items.iter_mut().for_each(Field::remove_values),
            Field::Message(fields) => {
                fields.retain(|(name, _)| name != "value");
                fields.iter_mut().for_each(|(_, field)| field.remove_values());
            }
            _ => {}
        }
    }

    /// The text without the brackets around a list or a message.
    pub(super) fn simple(&self) -> String {
        let nested = |field: &Field| match field {
            Field::List(_) => format!("[{}]", field.simple()),
            Field::Message(_) => format!("{{{}}}", field.simple()),
            _ => field.simple(),
        };
        match self {
            Field::Plain(value) => value.to_string(),
            Field::Word(text) => text.clone(),
            Field::Text(text) => quote(text.as_bytes()),
            Field::Bytes(bytes) => quote(bytes),
            Field::List(items) => items.iter().map(nested).collect::<Vec<_>>().join(" "),
            Field::Message(fields) => fields
                .iter()
                .map(|(name, field)| format!("{name}={}", nested(field)))
                .collect::<Vec<_>>()
                .join(" "),
        }
    }
}

impl Serialize for Field {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Field::Plain(value) => value.serialize(out),
            Field::Word(value) | Field::Text(value) => value.serialize(out),
            Field::Bytes(value) => bytes(value).serialize(out),
            Field::List(items) => items.serialize(out),
            Field::Message(fields) => out.collect_map(fields.iter().map(|(name, field)| (name, field))),
        }
    }
}
