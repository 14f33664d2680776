//! Finds content in the bytes of a store's file, so that a test can damage it, or see that it is erased.
//!
//! A plain search misses what is in encoded leaves. This decodes them as `docs/format.md` says, outdated ones too.

use std::ops::Range;

const MAGIC: [u8; 2] = [0xf5, 0x4c];
const HEAD_BYTES: usize = 16;
const SEAL_BYTES: usize = 4;

/// An encoded leaf.
#[derive(Debug)]
pub struct Leaf {
    /// The number of its tree.
    pub tree: u8,
    /// The position of its body in the file.
    pub body: Range<usize>,
    /// Its keys and values.
    strings: Vec<Vec<u8>>,
}

/// All leaves that can be decoded.
pub fn leaves(file: &[u8]) -> Vec<Leaf> {
    (0..file.len()).filter(|at| file[*at..].starts_with(&MAGIC)).filter_map(|at| leaf_at(file, at)).collect()
}

/// One offset for each place that has these bytes: their own, or that of the body of their leaf.
pub fn find(file: &[u8], needle: &[u8]) -> Vec<usize> {
    let leaves = leaves(file);
    let has_needle = |string: &Vec<u8>| string.windows(needle.len()).any(|window| window == needle);
    let encoded =
        leaves.iter().filter(|leaf| leaf.strings.iter().any(has_needle)).map(|leaf| leaf.body.start);
    let plain = (0..file.len()).filter(|at| file[*at..].starts_with(needle));
    encoded.chain(plain.filter(|at| !leaves.iter().any(|leaf| leaf.body.contains(at)))).collect()
}

fn leaf_at(file: &[u8], at: usize) -> Option<Leaf> {
    let &[_, _, low, high, tree, flags] = file[at..].first_chunk()?;
    let body =
        at + HEAD_BYTES..(at + usize::from(u16::from_le_bytes([low, high]))).checked_sub(SEAL_BYTES)?;
    let stored = file.get(body.clone())?;
    let plain = if flags == 0 { stored.to_vec() } else { zstd::decode_all(stored).ok()? };

    let mut rest = &plain[..];
    let mut strings = vec![Vec::new(), Vec::new()];
    while !rest.is_empty() {
        let [prefix, suffix, middle] = [(); 3].map(|()| take_varint(&mut rest));
        let previous = &strings[strings.len() - 2];
        let suffix = &previous[previous.len().checked_sub(suffix? / 2)?..];
        strings.push([previous.get(..prefix?)?, rest.split_off(..middle?)?, suffix].concat());
    }
    Some(Leaf { tree, body, strings })
}

/// The numbers in a leaf have at most two bytes.
fn take_varint(bytes: &mut &[u8]) -> Option<usize> {
    let low = usize::from(*bytes.split_off_first()?);
    Some(if low < 0x80 { low } else { low - 0x80 + (usize::from(*bytes.split_off_first()?) << 7) })
}
