//! Finds `:authority` values that h2 would reject in an HPACK header block.
//!
//! etcd accepts any value, and some clients send one that is not a host: `http://127.0.0.1:2379` (etcdctl 3.4), or the
//! Go client's first endpoint, such as `/tmp/x.sock` or `svc/foo`. h2 resets such a request as malformed and has no
//! option to allow it. No gRPC call depends on the value, so the frame filter replaces it before h2 reads it.
//!
//! Only literals are examined. A block that cannot be parsed is left to h2.

use std::ops::Range;

use http::uri::Authority;

/// The index of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;
/// Marks a Huffman-coded string.
pub(super) const HUFFMAN: u8 = 0x80;
/// An HPACK string that h2 accepts as an authority.
///
/// With one character it is no longer than any non-empty value that it replaces. So h2's dynamic table evicts no entry
/// that later requests refer to.
pub(super) const REPLACEMENT: [u8; 2] = [1, b'-'];

/// The part of HPACK's Huffman code (RFC 7541, appendix B) that an authority can use. Entry N lists the characters
/// with N-bit codes, in code order.
const HUFFMAN_CODE: [&[u8]; 16] = [
    b"",
    b"",
    b"",
    b"",
    b"",
    b"012aceiost",
    b" %-./3456789=A_bdfghlmnpru",
    b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    b"&*,;XZ",
    b"",
    b"!\"()?",
    b"'+|",
    b"#>",
    b"\0$@[]~",
    b"^}",
    b"<`{",
];

/// Returns the range of an invalid authority, including its length prefix. The header block is `frame[at..]`.
pub(super) fn find_invalid(frame: &[u8], mut at: usize) -> Option<Range<usize>> {
    while at < frame.len() {
        // The high bits select the representation; the low bits begin the index.
        let (index_bits, has_value) = match frame[at] {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let index = number(frame, &mut at, index_bits)?;
        if !has_value {
            continue;
        }

        // C++ and Python clients write the name as text.
        let is_authority = match index {
            0 => string(frame, &mut at)?.0 == b":authority",
            index => index == AUTHORITY_INDEX,
        };
        let start = at;
        let (value, huffman) = string(frame, &mut at)?;
        if is_authority {
            return (!is_accepted(value, huffman)).then_some(start..at);
        }
    }
    None
}

/// Whether h2 accepts the value.
fn is_accepted(value: &[u8], huffman: bool) -> bool {
    let is_valid = |text: &[u8]| Authority::try_from(text).is_ok();
    if huffman { decode(value).is_some_and(|text| is_valid(&text)) } else { is_valid(value) }
}

/// Decodes a Huffman-coded string. Returns `None` for a character outside [`HUFFMAN_CODE`].
fn decode(value: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::with_capacity(value.len() * 8 / 5);
    // `code` holds the `bits` read since the last character. `first` is the lowest code of that length.
    let (mut bits, mut code, mut first) = (0, 0, 0);
    for bit in value.iter().flat_map(|byte| (0..8).rev().map(move |shift| usize::from(byte >> shift & 1))) {
        (bits, code, first) = (bits + 1, code << 1 | bit, first << 1);
        let characters = HUFFMAN_CODE.get(bits)?;
        match characters.get(code - first) {
            Some(character) => {
                text.push(*character);
                (bits, code, first) = (0, 0, 0);
            }
            None => first += characters.len(),
        }
    }
    // The remaining bits are padding.
    Some(text)
}

/// Reads an HPACK string and its Huffman flag.
fn string<'a>(bytes: &'a [u8], at: &mut usize) -> Option<(&'a [u8], bool)> {
    let huffman = bytes.get(*at)? & HUFFMAN != 0;
    let text_bytes = number(bytes, at, 7)?;
    let text = bytes.get(*at..at.checked_add(text_bytes)?)?;
    *at += text_bytes;
    Some((text, huffman))
}

/// Reads an HPACK integer with a prefix of `prefix` bits.
fn number(bytes: &[u8], at: &mut usize, prefix: u32) -> Option<usize> {
    let mask = (1usize << prefix) - 1;
    let mut value = usize::from(*bytes.get(*at)?) & mask;
    *at += 1;
    if value < mask {
        return Some(value);
    }

    for shift in [0, 7, 14] {
        let byte = usize::from(*bytes.get(*at)?);
        *at += 1;
        value += (byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// "http://127.0.0.1:29379" as etcdctl 3.4.23 writes it.
    pub(in crate::grpc::server) const WITH_SCHEME: [u8; 16] =
        [0x9d, 0x29, 0xae, 0xe3, 0x0c, 0x04, 0x4e, 0xae, 0x05, 0xc0, 0xb8, 0x6e, 0x09, 0xf6, 0x5d, 0x7f];

    #[test]
    fn huffman_codes_are_decoded() {
        assert_eq!(decode(&WITH_SCHEME).unwrap(), b"http://127.0.0.1:29379");
        // From RFC 7541, C.4.1 and C.6.1.
        let example = [0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];
        assert_eq!(decode(&example).unwrap(), b"www.example.com");
        let location = [
            0x9d, 0x29, 0xad, 0x17, 0x18, 0x63, 0xc7, 0x8f, 0x0b, 0x97, 0xc8, 0xe9, 0xae, 0x82, 0xae, 0x43,
            0xd3,
        ];
        assert_eq!(decode(&location).unwrap(), b"https://www.example.com");
        assert_eq!(decode(&[0xff, 0xff]), None, "a character of 28 bits");
        assert_eq!(decode(&[]).unwrap(), b"");
    }
}
