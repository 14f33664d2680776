//! Key ranges in etcd's encoding: a first key and an exclusive end.

use bytes::Bytes;

/// As the end of a range, this stands for an unlimited range. It is also the smallest possible key.
pub(crate) const ZERO_KEY: &[u8] = b"\0";

/// The range of all keys with a prefix.
pub(crate) fn prefix_range(prefix: Bytes) -> (Bytes, Bytes) {
    if prefix.is_empty() {
        return (Bytes::from_static(ZERO_KEY), Bytes::from_static(ZERO_KEY));
    }
    let end = match prefix.iter().rposition(|byte| *byte < 0xff) {
        Some(at) => {
            let mut end = prefix[..=at].to_vec();
            end[at] += 1;
            Bytes::from(end)
        }
        None => Bytes::from_static(ZERO_KEY),
    };
    (prefix, end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_end_after_their_last_key() {
        for (prefix, start, end) in [
            (&b"foo"[..], &b"foo"[..], &b"fop"[..]),
            (b"a\xff", b"a\xff", b"b"),
            (b"\xff\xff", b"\xff\xff", b"\0"),
            (b"", b"\0", b"\0"),
        ] {
            assert_eq!(
                prefix_range(Bytes::from_static(prefix)),
                (Bytes::from_static(start), Bytes::from_static(end))
            );
        }
    }
}
