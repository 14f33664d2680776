//! Reads single fields of an encoded protobuf message, without allocating.
//!
//! A field has the value that the handler's decoder gives it: the last one, also across repeated embedded messages. So
//! a client cannot show one key here and write another.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// A field's value on the wire.
#[derive(Debug, Clone, Copy)]
pub enum Value<'m> {
    /// A varint.
    Number(u64),
    /// A string, bytes or an embedded message.
    Bytes(&'m [u8]),
    /// A number of fixed width, or a group.
    Other,
}

/// The fields of a message with their numbers. They end at the first malformed one.
pub fn all(mut message: &[u8]) -> impl Iterator<Item = (u32, Value<'_>)> {
    std::iter::from_fn(move || {
        if message.is_empty() {
            return None;
        }
        let (field, wire_type) = decode_key(&mut message).ok()?;
        let value = match wire_type {
            WireType::Varint => Value::Number(decode_varint(&mut message).ok()?),
            WireType::LengthDelimited => {
                let len = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                Value::Bytes(message.split_off(..len)?)
            }
            _ => skip_field(wire_type, field, &mut message, DecodeContext::default())
                .ok()
                .map(|()| Value::Other)?,
        };
        Some((field, value))
    })
}

/// The strings, bytes and embedded messages of a message, with their field numbers.
pub fn delimited(message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    all(message).filter_map(
        |(field, value)| if let Value::Bytes(bytes) = value { Some((field, bytes)) } else { None },
    )
}

/// The elements of a repeated field.
pub(crate) fn repeated(message: &[u8], field: u32) -> impl Iterator<Item = &[u8]> {
    delimited(message).filter(move |(other, _)| *other == field).map(|(_, bytes)| bytes)
}

/// Follows field numbers through embedded messages.
fn find<'m>(message: &'m [u8], path: &[u32]) -> Option<Value<'m>> {
    match path {
        [] => None,
        [field] => all(message).filter(|(other, _)| other == field).last().map(|(_, value)| value),
        [field, rest @ ..] => repeated(message, *field).filter_map(|inner| find(inner, rest)).last(),
    }
}

/// A string or bytes field; empty if it is absent.
pub fn bytes<'m>(message: &'m [u8], path: &[u32]) -> &'m [u8] {
    if let Some(Value::Bytes(bytes)) = find(message, path) { bytes } else { &[] }
}

/// An integer, enum or boolean field; 0 if it is absent.
pub(crate) fn number(message: &[u8], path: &[u32]) -> u64 {
    if let Some(Value::Number(number)) = find(message, path) { number } else { 0 }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use trilith_proto::v3electionpb::{LeaderKey, ProclaimRequest};
    use trilith_testkit::{fuzz, mutate};

    use super::*;

    #[test]
    fn fields_equal_those_that_the_decoder_finds() {
        let proclaim = |key: &'static str, lease| {
            let leader = LeaderKey { key: key.into(), lease, ..LeaderKey::default() };
            ProclaimRequest { leader: Some(leader), value: "value".into() }.encode_to_vec()
        };
        // An unknown group that contains a leader, and an unknown fixed number.
        let unknown = [&[0x7b][..], &proclaim("grouped", 1), &[0x7c, 0x7d, 1, 2, 3, 4]].concat();
        let seeds = [proclaim("a", 7), [proclaim("a", 7), unknown, proclaim("b", 0)].concat()];
        assert_eq!((bytes(&seeds[1], &[1, 2]), number(&seeds[1], &[1, 4])), (&b"b"[..], 7));

        fuzz("fields", 25_000, u64::MAX, |rng| {
            let mut message = rng.pick_ref(&seeds).clone();
            mutate(&mut message, 4, rng);
            let message = &message[..];
            let found = (bytes(message, &[1, 2]), number(message, &[1, 4]) as i64, bytes(message, &[2]));
            if let Ok(ProclaimRequest { leader, value }) = ProclaimRequest::decode(message) {
                let leader = leader.unwrap_or_default();
                assert_eq!(found, (&leader.key[..], leader.lease, &value[..]));
            }
        });
    }
}
