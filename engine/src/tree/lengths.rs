//! The lengths at the end of a value in tree `Index`: that of the user's value, and that of the value which it
//! replaces.
//!
//! They follow from the history, and each member adds them to old entries at its own pace. So they are not part of an
//! entry's *content*, which checksums cover and repairs exchange. The content never ends with a byte from 0x80 up, and
//! the lengths always do.

/// The last byte: this flag, and the number of bytes of each length in three bits.
const FLAG_LENGTHS: u8 = 0x80;
const FLAG_PREVIOUS_UNKNOWN: u8 = 0x40;
const WIDTH_BITS: u8 = 3;
const WIDTH_MASK: u8 = (1 << WIDTH_BITS) - 1;

/// The lengths of user values that an index entry records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Lengths {
    /// Of the entry's own value; 0 for a tombstone.
    pub(crate) value: u32,
    /// Of the put before it. None if that had no lengths. It is ignored if no put precedes the entry.
    pub(crate) previous: Option<u32>,
}

/// Splits an index value into its content and its lengths.
#[inline]
pub(crate) fn split(value: &[u8]) -> (&[u8], Option<Lengths>) {
    let Some((&last, rest)) = value.split_last() else { return (value, None) };
    let (own, previous) = (usize::from(last & WIDTH_MASK), usize::from(last >> WIDTH_BITS & WIDTH_MASK));
    if last & FLAG_LENGTHS == 0 || own.max(previous) > size_of::<u32>() || own + previous >= rest.len() {
        return (value, None);
    }

    let (content, numbers) = rest.split_at(rest.len() - own - previous);
    let number = |bytes: &[u8]| bytes.iter().rev().fold(0, |number, byte| number << 8 | u32::from(*byte));
    let previous = (last & FLAG_PREVIOUS_UNKNOWN == 0).then(|| number(&numbers[own..]));
    (content, Some(Lengths { value: number(&numbers[..own]), previous }))
}

impl Lengths {
    /// Appends the lengths to the content of an index value.
    pub(crate) fn append_to(self, content: &mut Vec<u8>) {
        let mut put = |number: u32| {
            let width = (u32::BITS - number.leading_zeros()).div_ceil(8) as u8;
            (0..width).for_each(|i| content.push((number >> (8 * i)) as u8));
            width
        };
        let own = put(self.value);
        let previous = self.previous.map_or(FLAG_PREVIOUS_UNKNOWN, |previous| put(previous) << WIDTH_BITS);
        content.push(FLAG_LENGTHS | previous | own);
    }

    /// Replaces the lengths of an index value, or adds them.
    pub(crate) fn set_in(self, value: &mut Vec<u8>) {
        value.truncate(split(value).0.len());
        self.append_to(value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lengths_round_trip_and_leave_the_content_alone() {
        let (numbers, mut encoded) = ([0, 1, 255, 256, 65_536, u32::MAX], b"\x01\x82\x01\x01\0".to_vec());
        let content = encoded.clone();
        assert_eq!(split(&encoded), (&content[..], None));
        for value in numbers {
            for previous in numbers.map(Some).into_iter().chain([None]) {
                Lengths { value, previous }.set_in(&mut encoded);
                assert_eq!(split(&encoded), (&content[..], Some(Lengths { value, previous })));
            }
        }
        for malformed in [&b""[..], b"\x80", b"\x01\x81", b"\x01\0\0\0\0\0\x85"] {
            assert_eq!(split(malformed), (malformed, None));
        }
    }
}
