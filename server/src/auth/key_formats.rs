//! Extracts raw keys from their containers: SubjectPublicKeyInfo, certificates, SEC 1 and PKCS #8.
//!
//! `asn1-rs` decodes the elements. Only the fields that lead to the key are checked, because `--auth-token` names the
//! algorithm and the signing library validates the key. Parsers for the whole containers would refuse more, such as
//! a certificate with a malformed field that has no bearing on its key.

use x509_parser::asn1_rs::{Any, Class, FromDer, Tag};

/// The number of a certificate's optional version field.
const CERTIFICATE_VERSION: u32 = 0;
/// The number of a SEC 1 key's optional public key field.
const SEC1_PUBLIC_KEY: u32 = 1;
/// Serial number, signature algorithm, issuer, validity and subject.
const CERTIFICATE_FIELDS_BEFORE_KEY: usize = 5;

/// Consecutive elements, up to the first malformed one.
fn elements(mut der: &[u8]) -> impl Iterator<Item = Any<'_>> {
    std::iter::from_fn(move || {
        let (rest, element) = Any::from_der(der).ok()?;
        der = rest;
        Some(element)
    })
}

/// The content of the next element, which must have this universal tag.
fn expect<'d>(fields: &mut impl Iterator<Item = Any<'d>>, tag: Tag) -> Option<&'d [u8]> {
    let field = fields.next()?;
    let has_form = field.header.is_constructed() == (tag == Tag::Sequence);
    (field.class() == Class::Universal && field.tag() == tag && has_form).then_some(field.data)
}

/// The bytes of the next element, which must be a bit string without unused bits.
fn expect_bits<'d>(fields: &mut impl Iterator<Item = Any<'d>>) -> Option<&'d [u8]> {
    expect(fields, Tag::BitString)?.strip_prefix(&[0])
}

/// The content of the sequence with which `der` begins.
fn sequence(der: &[u8]) -> Option<&[u8]> {
    expect(&mut elements(der), Tag::Sequence)
}

fn is_optional_field(field: &Any<'_>, number: u32) -> bool {
    field.class() == Class::ContextSpecific && field.header.is_constructed() && field.tag() == Tag(number)
}

/// Extracts the public key from a SubjectPublicKeyInfo, from a certificate or, for RSA, from a bare key.
pub(super) fn public_key(der: &[u8]) -> Option<Vec<u8>> {
    let outer = sequence(der)?;
    let is_bare = expect(&mut elements(outer), Tag::Integer).is_some();
    let key = if is_bare { der } else { key_of_info(outer).or_else(|| key_of_certificate(outer))? };
    Some(key.to_vec())
}

fn key_of_info(info: &[u8]) -> Option<&[u8]> {
    let mut fields = elements(info);
    let _algorithm = expect(&mut fields, Tag::Sequence)?;
    expect_bits(&mut fields)
}

fn key_of_certificate(certificate: &[u8]) -> Option<&[u8]> {
    let mut fields = elements(sequence(certificate)?).peekable();
    let _version = fields.next_if(|field| is_optional_field(field, CERTIFICATE_VERSION));
    key_of_info(expect(&mut fields.skip(CERTIFICATE_FIELDS_BEFORE_KEY), Tag::Sequence)?)
}

/// The secret of an elliptic-curve key in SEC 1 format, and its public part if the file has that. Some tools pad the
/// secret with zeros and some do not, so it is returned without.
pub(super) fn sec1(der: &[u8]) -> Option<(&[u8], Option<&[u8]>)> {
    let mut fields = elements(sequence(der)?);
    let _version = expect(&mut fields, Tag::Integer)?;
    let secret = expect(&mut fields, Tag::OctetString)?;
    let zeros = secret.iter().take_while(|byte| **byte == 0).count();
    let public = fields.find(|field| is_optional_field(field, SEC1_PUBLIC_KEY));
    Some((&secret[zeros..], public.and_then(|public| expect_bits(&mut elements(public.data)))))
}

/// The key inside a PKCS #8 structure. The caller knows its algorithm.
pub(super) fn pkcs8(der: &[u8]) -> Option<&[u8]> {
    let mut fields = elements(sequence(der)?);
    let _version = expect(&mut fields, Tag::Integer)?;
    let _algorithm = expect(&mut fields, Tag::Sequence)?;
    expect(&mut fields, Tag::OctetString)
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

    #[test]
    fn long_lengths_and_trailing_bytes_are_accepted() {
        let info = [0x30, 0x81, 10, 0x30, 3, 0x06, 1, 9, 0x03, 3, 0, 7, 8, 0xff];
        assert_eq!(public_key(&info), Some(vec![7, 8]));
    }
}
