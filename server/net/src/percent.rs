//! Percent encoding for gRPC status messages and URLs.

use percent_encoding::{AsciiSet, CONTROLS, percent_decode, utf8_percent_encode};

/// The ASCII characters that gRPC escapes in `grpc-message`. Bytes outside ASCII are always escaped.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// Escapes `%` and all bytes outside printable ASCII.
pub(crate) fn encode(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// Decodes escapes, leaving invalid ones unchanged.
pub(crate) fn decode(text: &[u8]) -> String {
    percent_decode(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_encoded_and_decoded() {
        assert_eq!(encode("etcdserver: no leader"), "etcdserver: no leader");
        assert_eq!(encode("100% \u{e9}\n"), "100%25 %C3%A9%0A");
        assert_eq!(encode("~\x7f"), "~%7F");
        for (text, decoded) in [
            ("a b", "a b"),
            ("100%25 %C3%A9%0A", "100% \u{e9}\n"),
            ("%", "%"),
            ("%zz%4", "%zz%4"),
            ("%+1", "%+1"),
        ] {
            assert_eq!(decode(text.as_bytes()), decoded);
        }
    }
}
