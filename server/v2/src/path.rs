//! The paths of nodes, and the v3 keys that store them.
//!
//! ```text
//! /v2/keys/a/b/              the record of the node /a/b, with the lease of its TTL
//! /v2/keys/a/b/\0deletion    for a moment: says how the node was deleted
//! /v2/keys/a/b/\0directory   the node is a directory, or was one until its record expired
//! /v2/keys/a/b/c/            the record of a child
//! ```
//!
//! So the key of a node's record is a prefix of all keys of its subtree, and of no others. A node's own keys sort
//! before those of its children, because no name has a zero byte.

use std::cmp::Ordering;
use std::fmt;

use bytes::Bytes;

const ROOT: &str = "/v2/keys/";
const DELETION_SUFFIX: &[u8] = b"\0deletion";
const DIRECTORY_SUFFIX: &[u8] = b"\0directory";

/// A write may create each ancestor with two operations, and a transaction has at most 128 by default.
const DEPTH_MAX: usize = 50;
/// A transaction names each ancestor four times, which must leave room for a value.
pub(crate) const PATH_BYTES_MAX: usize = 4096;

/// The path of a node. It is kept as the key of the node's record.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Path(Bytes);

/// What a v3 key stores about its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Record,
    Deletion,
    Directory,
}

impl Path {
    /// The directory that always exists. It has no record.
    pub fn root() -> Path {
        Path(Bytes::from_static(ROOT.as_bytes()))
    }

    /// Parses a path such as `/a/b`, and resolves empty names, `.` and `..`. The error names the exceeded limit.
    pub fn parse(text: &[u8]) -> Result<Path, String> {
        let mut names = Vec::new();
        for name in text.split(|byte| *byte == b'/') {
            match name {
                b"" | b"." => {}
                b".." => drop(names.pop()),
                name => names.push(name),
            }
        }

        if names.len() > DEPTH_MAX {
            return Err(format!("a path has at most {DEPTH_MAX} names"));
        }
        if names.iter().map(|name| name.len() + 1).sum::<usize>() > PATH_BYTES_MAX {
            return Err(format!("a path has at most {PATH_BYTES_MAX} bytes"));
        }
        if text.contains(&0) {
            return Err("a path must not contain a zero byte".to_owned());
        }

        let mut key = Vec::from(ROOT);
        for name in names {
            key.extend_from_slice(name);
            key.push(b'/');
        }
        Ok(Path(key.into()))
    }

    /// The node that a v3 key belongs to. None for a key that this layer would not have written.
    pub(crate) fn of_key(key: &Bytes) -> Option<(Path, Part)> {
        let len = key.iter().rposition(|byte| *byte == b'/')? + 1;
        let part = match &key[len..] {
            b"" => Part::Record,
            DELETION_SUFFIX => Part::Deletion,
            DIRECTORY_SUFFIX => Part::Directory,
            _ => return None,
        };
        let path = Path::parse(key[..len].strip_prefix(ROOT.as_bytes())?).ok()?;
        (path.0 == key[..len]).then_some((path, part))
    }

    /// The path as clients see it: `/a/b`, and empty for the root.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0[ROOT.len() - 1..self.0.len() - 1]
    }

    /// The number of names.
    pub fn depth(&self) -> usize {
        self.as_bytes().iter().filter(|byte| **byte == b'/').count()
    }

    pub(crate) fn is_root(&self) -> bool {
        self.0.len() == ROOT.len()
    }

    /// The path of the first `depth` names.
    pub fn ancestor(&self, depth: usize) -> Path {
        let mut slashes = (ROOT.len() - 1..self.0.len()).filter(|at| self.0[*at] == b'/');
        slashes.nth(depth).map_or_else(|| self.clone(), |at| Path(self.0.slice(..=at)))
    }

    pub(crate) fn child(&self, name: &str) -> Result<Path, String> {
        Path::parse(&[self.as_bytes(), b"/", name.as_bytes()].concat())
    }

    /// Whether `other` is this node or lies below it.
    pub fn contains(&self, other: &Path) -> bool {
        other.0.starts_with(&self.0)
    }

    /// Whether a recursive list of this directory includes `other`. A name that begins with `_` hides its subtree.
    pub fn shows(&self, other: &Path) -> bool {
        self.contains(other) && !other.0[self.0.len() - 1..].windows(2).any(|pair| pair == b"/_")
    }

    /// The order of a sorted list: a directory precedes its subtree, and siblings are sorted by name.
    pub(crate) fn list_order(&self, other: &Path) -> Ordering {
        let rank = |byte: &u8| if *byte == b'/' { 0 } else { *byte };
        self.0.iter().map(rank).cmp(other.0.iter().map(rank))
    }

    /// The first v3 key of the subtree, and the first one after it.
    pub fn key_range(&self) -> (Bytes, Bytes) {
        (self.record_key(), self.subtree_end())
    }

    pub(crate) fn record_key(&self) -> Bytes {
        self.0.clone()
    }

    pub(crate) fn deletion_key(&self) -> Bytes {
        [&self.0, DELETION_SUFFIX].concat().into()
    }

    pub(crate) fn directory_key(&self) -> Bytes {
        [&self.0, DIRECTORY_SUFFIX].concat().into()
    }

    /// The bound between the node's own keys and those of its children.
    pub(crate) fn children_start(&self) -> Bytes {
        [&self.0[..], b"\x01"].concat().into()
    }

    /// The first key after the subtree. `0` follows the slash.
    pub(crate) fn subtree_end(&self) -> Bytes {
        [&self.0[..self.0.len() - 1], b"0"].concat().into()
    }
}

/// Shows the path in quotes, with escapes for bytes that are not printable.
impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&trilith_gocompat::quote(if self.is_root() { b"/" } else { self.as_bytes() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(text: &str) -> Path {
        Path::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn paths_are_cleaned_and_limited() {
        assert_eq!(path("a//b/./c/../").record_key(), "/v2/keys/a/b/");
        assert_eq!(path("/../.."), Path::root());
        assert_eq!((path("/a/b").ancestor(1), path("/a/b").ancestor(0)), (path("/a"), Path::root()));
        assert_eq!(path(&"/a".repeat(DEPTH_MAX)).depth(), DEPTH_MAX);
        for bad in ["/a".repeat(DEPTH_MAX + 1), "a".repeat(PATH_BYTES_MAX), "a\0".to_owned()] {
            assert!(Path::parse(bad.as_bytes()).is_err());
        }
    }

    #[test]
    fn only_keys_of_this_layer_belong_to_nodes() {
        let node = path("/a/b");
        assert_eq!(Path::of_key(&node.directory_key()), Some((node.clone(), Part::Directory)));
        assert_eq!(Path::of_key(&node.deletion_key()), Some((node, Part::Deletion)));
        for foreign in ["", "/", "/v2/keys/a", "/v2/keys//", "/v2/keys/../", "/v2/keys/a/\0x", "/v2/keysa/"] {
            assert_eq!(Path::of_key(&foreign.into()), None, "{foreign:?}");
        }
    }

    #[test]
    fn lists_hide_and_sort_by_name() {
        assert!(path("/_a").shows(&path("/_a/b_")) && !path("/a").shows(&path("/ab")));
        assert!(!Path::root().shows(&path("/_a")) && !Path::root().shows(&path("/a/_b/c")));
        let sorted = ["/a", "/a/z", "/a-b", "/a0"].map(path);
        assert!(sorted.is_sorted_by(|one, next| one.list_order(next).is_lt()));
    }
}
