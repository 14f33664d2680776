//! Unsigned numbers in protobuf's variable-length encoding, for the hot loops that decode leaves and version lists.

/// The bytes of the greatest number.
const BYTES_MAX: usize = 10;

#[inline]
pub(crate) fn put(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Takes a number from the start of `bytes`. None if it is truncated or too long.
#[inline]
pub(crate) fn take(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for i in 0..BYTES_MAX {
        let byte = *bytes.get(i)?;
        number |= u64::from(byte & 0x7f) << (7 * i);
        if byte < 0x80 {
            *bytes = &bytes[i + 1..];
            return Some(number);
        }
    }
    None
}
