//! The names of an archive's objects. A name says what its object holds, so a listing describes the whole archive.
//!
//! Only the exact string that `Display` writes is parsed. Any other object is foreign, and is never read or deleted.

use std::fmt;

/// Segments in one folder: what S3 lists with one request.
pub(crate) const SEGMENTS_PER_GROUP: u64 = 1000;

/// Ends the names of encrypted chains and their pieces. Releases without encryption take those for foreign objects.
pub(crate) const ENCRYPTED_SUFFIX: &str = ".age";

/// One history of one cluster. It displays as the name of its folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChainId {
    /// The id of the cluster that wrote the chain.
    pub cluster: u64,
    /// Tells apart histories with the same cluster id, as before and after a restore.
    pub id: u64,
    /// Whether its pieces are encrypted. A chain never has pieces of both kinds.
    pub is_encrypted: bool,
}

/// A state of the live store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Point {
    /// The raft index of the last applied entry.
    pub index: u64,
    /// The store's revision.
    pub revision: i64,
    /// The wall clock after that entry was applied, in microseconds since 1970.
    pub micros: u64,
}

/// The name of a base. It displays as the object's path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BaseName {
    /// The chain in whose folder the piece is stored.
    pub chain: ChainId,
    /// The state that it holds.
    pub point: Point,
    /// The id of the recipients to which it is encrypted; 0 in an unencrypted chain.
    pub recipients: u32,
}

/// The name of a backup segment. It displays as the object's path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentName {
    /// The chain in whose folder the piece is stored.
    pub chain: ChainId,
    /// The index of its first entry.
    pub first: u64,
    /// The index of its last entry.
    pub last: u64,
    /// One more than the number of its predecessor. It only selects the folder, and need not be unique.
    pub number: u64,
    /// The newest sample at or before `last`. It may belong to an earlier piece.
    pub point: Point,
    /// The id of the recipients to which it is encrypted; 0 in an unencrypted chain.
    pub recipients: u32,
}

impl ChainId {
    pub(crate) fn parse(folder: &str) -> Option<ChainId> {
        let stem = folder.strip_suffix(ENCRYPTED_SUFFIX);
        let (cluster, id) = stem.unwrap_or(folder).strip_prefix("chain-")?.split_once('-')?;
        let hex = |text| u64::from_str_radix(text, 16).ok();
        let chain = ChainId { cluster: hex(cluster)?, id: hex(id)?, is_encrypted: stem.is_some() };
        (chain.to_string() == folder).then_some(chain)
    }

    /// The folder of a group of segments.
    pub(crate) fn folder(self, group: u64) -> String {
        format!("{self}/{group:06}")
    }

    pub(crate) fn parse_group(self, path: &str) -> Option<u64> {
        let [group] = numbers(path, "")?;
        (self.folder(group) == path).then_some(group)
    }

    /// What follows the extension of a piece.
    fn piece_suffix(self, recipients: u32) -> String {
        if self.is_encrypted { format!(".{recipients:08x}{ENCRYPTED_SUFFIX}") } else { String::new() }
    }
}

impl BaseName {
    pub(crate) fn parse(chain: ChainId, path: &str) -> Option<BaseName> {
        let (stem, recipients) = split_recipients(path).unwrap_or((path, 0));
        let [index, revision, micros] = numbers(stem, ".base")?;
        let name = BaseName { chain, point: Point { index, revision: revision as i64, micros }, recipients };
        (name.to_string() == path).then_some(name)
    }
}

impl SegmentName {
    /// The number of its folder.
    pub fn group(&self) -> u64 {
        self.number / SEGMENTS_PER_GROUP
    }

    pub(crate) fn parse(chain: ChainId, path: &str) -> Option<SegmentName> {
        let (stem, recipients) = split_recipients(path).unwrap_or((path, 0));
        let [number, first, last, index, revision, micros] = numbers(stem, ".segment")?;
        let point = Point { index, revision: revision as i64, micros };
        let name = SegmentName { chain, first, last, number, point, recipients };
        ((1..=last).contains(&first) && index <= last && name.to_string() == path).then_some(name)
    }
}

/// Splits the suffix off the path of an encrypted piece, and returns the id of its recipients.
fn split_recipients(path: &str) -> Option<(&str, u32)> {
    let (stem, recipients) = path.strip_suffix(ENCRYPTED_SUFFIX)?.rsplit_once('.')?;
    Some((stem, u32::from_str_radix(recipients, 16).ok()?))
}

/// The path that a piece has without encryption. Its checksums cover that path, so a chain that was decrypted file by
/// file is an ordinary one.
pub(crate) fn unencrypted_path(path: &str) -> String {
    split_recipients(path).map_or(path, |(stem, _)| stem).replacen(ENCRYPTED_SUFFIX, "", 1)
}

/// The numbers in the last part of a path. They are below 2^63, so adding to them cannot overflow.
fn numbers<const N: usize>(path: &str, extension: &str) -> Option<[u64; N]> {
    let fields = path.rsplit('/').next()?.strip_suffix(extension)?.split('-');
    let numbers = fields.map(|field| field.parse().ok().map(i64::unsigned_abs));
    numbers.collect::<Option<Vec<u64>>>()?.try_into().ok()
}

impl fmt::Display for ChainId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.is_encrypted { ENCRYPTED_SUFFIX } else { "" };
        write!(f, "chain-{:x}-{:x}{suffix}", self.cluster, self.id)
    }
}

impl fmt::Display for BaseName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Point { index, revision, micros } = self.point;
        write!(
            f,
            "{}/{index:012}-{revision}-{micros}.base{}",
            self.chain,
            self.chain.piece_suffix(self.recipients)
        )
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SegmentName { chain, first, last, number, point: Point { index, revision, micros }, recipients } =
            self;
        let (folder, suffix) = (chain.folder(self.group()), chain.piece_suffix(*recipients));
        write!(f, "{folder}/{number:09}-{first}-{last}-{index}-{revision}-{micros}.segment{suffix}")
    }
}
