//! A minimal DER parser for the keys that sign tokens.

const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const OCTET_STRING: u8 = 0x04;
const SEQUENCE: u8 = 0x30;
/// Tags of optional fields, by number.
const FIELD_0: u8 = 0xa0;
const FIELD_1: u8 = 0xa1;

/// Reads one element after the other.
#[derive(Clone, Copy)]
struct Reader<'d>(&'d [u8]);

impl<'d> Reader<'d> {
    /// Reads the next element: its tag and content.
    fn next(&mut self) -> Option<(u8, &'d [u8])> {
        let (&tag, rest) = self.0.split_first()?;
        let (&first, mut rest) = rest.split_first()?;
        let mut len = usize::from(first);
        if first & 0x80 != 0 {
            let (bytes, after) =
                rest.split_at_checked(usize::from(first & 0x7f)).filter(|(b, _)| b.len() <= 4)?;
            len = bytes.iter().fold(0, |len, byte| len << 8 | usize::from(*byte));
            rest = after;
        }
        let (content, rest) = rest.split_at_checked(len)?;
        self.0 = rest;
        Some((tag, content))
    }

    /// Reads the content of the next element, which must have this tag.
    fn expect(&mut self, tag: u8) -> Option<&'d [u8]> {
        self.next().filter(|(found, _)| *found == tag).map(|(_, content)| content)
    }
}

/// The bytes of a bit string that has no unused bits.
fn whole_bytes(bits: &[u8]) -> Option<&[u8]> {
    bits.split_first().filter(|(unused, _)| **unused == 0).map(|(_, bytes)| bytes)
}

/// Extracts the public key from a SubjectPublicKeyInfo, from a certificate or, for RSA, from a bare key.
pub(super) fn public_key(der: &[u8]) -> Option<Vec<u8>> {
    let outer = Reader(der).expect(SEQUENCE)?;
    let from_info = |info: &[u8]| {
        let mut info = Reader(info);
        info.expect(SEQUENCE)?;
        whole_bytes(info.expect(BIT_STRING)?).map(<[u8]>::to_vec)
    };
    let from_certificate = || {
        let mut fields = Reader(Reader(outer).expect(SEQUENCE)?);
        let version = Reader(fields.0).expect(FIELD_0).is_some();
        // The fields before the key: version (optional), serial number, signature algorithm, issuer, validity and
        // subject.
        for _ in 0..5 + usize::from(version) {
            fields.next()?;
        }
        from_info(fields.expect(SEQUENCE)?)
    };
    let is_bare = Reader(outer).expect(INTEGER).is_some();
    if is_bare { Some(der.to_vec()) } else { from_info(outer).or_else(from_certificate) }
}

/// The private and the public part of an elliptic-curve key in SEC 1 format.
pub(super) fn sec1(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut fields = Reader(Reader(der).expect(SEQUENCE)?);
    fields.expect(INTEGER)?;
    let private = fields.expect(OCTET_STRING)?;
    loop {
        let (tag, content) = fields.next()?;
        if tag == FIELD_1 {
            return Some((private, whole_bytes(Reader(content).expect(BIT_STRING)?)?));
        }
    }
}

/// The key inside a PKCS #8 structure. The caller knows its algorithm.
pub(super) fn pkcs8(der: &[u8]) -> Option<&[u8]> {
    let mut fields = Reader(Reader(der).expect(SEQUENCE)?);
    fields.expect(INTEGER)?;
    fields.expect(SEQUENCE)?;
    fields.expect(OCTET_STRING)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_keys_are_refused() {
        let info = [0x30, 10, 0x30, 3, 0x06, 1, 9, 0x03, 3, 0, 7, 8];
        assert_eq!(public_key(&info), Some(vec![7, 8]));
        for end in 0..info.len() {
            assert_eq!(public_key(&info[..end]), None, "{end}");
        }
        assert_eq!(public_key(&[0x30, 0x85, 1, 1, 1, 1, 1]), None);
        assert_eq!(sec1(&[0x30, 3, 2, 1, 1]), None);
    }
}
