//! Lists a directory at one revision.
//!
//! A recursive list is one range. Any other list reads pages of keys without their values, and skips the rest of a
//! subdirectory after each page. It then fetches the values of the children alone.

use bytes::Bytes;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::mvccpb::KeyValue;
use trilith_rpc::status::Status;

use crate::path::{Part, Path};
use crate::record::Node;
use crate::session::Session;
use crate::txn::{self, Keys};

const PAGE_KEYS: i64 = 500;
/// Stays below the default of `--max-txn-ops`.
const RANGES_PER_TXN: usize = 100;

/// Turns the keys below a directory into its nodes.
#[derive(Debug)]
pub(crate) struct Listing {
    directory: Path,
    depth_max: usize,
    /// The existing nodes down to `depth_max`, hidden ones included.
    nodes: Vec<Node>,
    /// The directories whose keys have outlived their records.
    pub(crate) expired: Vec<Path>,
    /// The deepest directory that is known to exist.
    current: Path,
    /// A file or an expired directory, whose further keys are ignored.
    skipped: Option<Path>,
}

impl Listing {
    pub(crate) fn new(directory: &Path, recursive: bool) -> Listing {
        let depth_max = if recursive { usize::MAX } else { directory.depth() + 1 };
        let (directory, current) = (directory.clone(), directory.clone());
        Listing { directory, depth_max, nodes: Vec::new(), expired: Vec::new(), current, skipped: None }
    }

    pub(crate) async fn read(
        session: &mut Session,
        directory: &Path,
        recursive: bool,
        revision: i64,
    ) -> Result<Listing, Status> {
        let mut listing = Listing::new(directory, recursive);
        if recursive {
            let response = session.range(&Keys::below(directory).read(revision)).await?;
            response.kvs.into_iter().for_each(|kv| listing.add(&kv));
            return Ok(listing);
        }

        let mut pages = Pages::new(directory, revision);
        while let Some(page) = pages.next(session).await? {
            with_values(session, &pages, page).await?.iter().for_each(|kv| listing.add(kv));
        }
        Ok(listing)
    }

    /// Adds the next key. Keys must come in order.
    pub(crate) fn add(&mut self, kv: &KeyValue) {
        let Some((path, part)) = Path::of_key(&kv.key) else { return };
        let is_skipped = self.skipped.as_ref().is_some_and(|skipped| skipped.contains(&path));
        if is_skipped || path.contains(&self.current) || !self.directory.contains(&path) {
            return;
        }

        while !self.current.contains(&path) {
            self.current = self.current.ancestor(self.current.depth() - 1);
        }
        let depth = path.depth();
        for depth in self.current.depth() + 1..depth {
            self.current = path.ancestor(depth);
            if depth <= self.depth_max {
                self.nodes.push(Node::implicit(self.current.clone(), kv.create_revision));
            }
        }

        match part {
            _ if depth > self.depth_max => {}
            Part::Deletion => {}
            Part::Directory => {
                self.expired.push(path.clone());
                self.skipped = Some(path);
            }
            Part::Record => {
                let node = Node::decode(path.clone(), kv);
                if node.is_directory() {
                    self.current = path;
                } else {
                    self.skipped = Some(path);
                }
                self.nodes.push(node);
            }
        }
    }

    /// The nodes that a client sees, sorted.
    pub(crate) fn into_visible(mut self) -> Vec<Node> {
        self.nodes.retain(|node| self.directory.shows(&node.path));
        self.nodes.sort_by(|one, other| one.path.list_order(&other.path));
        self.nodes
    }
}

/// Whether a directory had no children at a revision, not even hidden ones.
pub(crate) async fn is_empty(session: &mut Session, directory: &Path, revision: i64) -> Result<bool, Status> {
    let (mut listing, mut pages) = (Listing::new(directory, false), Pages::new(directory, revision));
    while listing.nodes.is_empty()
        && let Some(page) = pages.next(session).await?
    {
        page.iter().for_each(|kv| listing.add(kv));
    }
    Ok(listing.nodes.is_empty())
}

/// Reads the keys below a directory without their values. Of a subdirectory, it may omit all but the first.
struct Pages {
    directory: Path,
    revision: i64,
    /// Where the next page begins; None after the last one.
    start: Option<Bytes>,
    /// The length of the previous page, which the caller has dropped when it asks for the next one.
    previous_bytes: usize,
}

impl Pages {
    fn new(directory: &Path, revision: i64) -> Pages {
        Pages {
            directory: directory.clone(),
            revision,
            start: Some(directory.children_start()),
            previous_bytes: 0,
        }
    }

    async fn next(&mut self, session: &mut Session) -> Result<Option<Vec<KeyValue>>, Status> {
        session.holding.remove(std::mem::take(&mut self.previous_bytes));
        let Some(start) = self.start.take() else { return Ok(None) };
        let keys = Keys(start, self.directory.subtree_end());
        let request = pb::RangeRequest { limit: PAGE_KEYS, keys_only: true, ..keys.read(self.revision) };

        let held = session.holding.bytes();
        let page = session.range(&request).await?;
        self.previous_bytes = session.holding.bytes() - held;

        self.start = page.kvs.last().filter(|_| page.more).map(|last| match self.child_of(last) {
            Some((child, path)) if child != path => child.subtree_end(),
            _ => successor(&last.key),
        });
        Ok(Some(page.kvs))
    }

    /// The child in whose subtree a key is, and the node that the key belongs to.
    fn child_of(&self, kv: &KeyValue) -> Option<(Path, Path)> {
        let (path, _) = Path::of_key(&kv.key)?;
        Some((path.ancestor(self.directory.depth() + 1), path))
    }
}

/// Adds the values to those keys of a page that belong to the children themselves.
async fn with_values(
    session: &mut Session,
    pages: &Pages,
    page: Vec<KeyValue>,
) -> Result<Vec<KeyValue>, Status> {
    let (mut kvs, mut ranges, mut is_in_range) = (Vec::new(), Vec::<Keys>::new(), false);
    for kv in page {
        let is_own = pages.child_of(&kv).is_some_and(|(child, path)| child == path);
        match ranges.last_mut() {
            _ if !is_own => kvs.push(kv),
            Some(range) if is_in_range => range.1 = successor(&kv.key),
            _ => ranges.push(Keys(kv.key.clone(), successor(&kv.key))),
        }
        is_in_range = is_own;
    }

    for ranges in ranges.chunks(RANGES_PER_TXN) {
        let request = txn::of(ranges.iter().map(|keys| txn::read(keys.clone().read(pages.revision))));
        kvs.extend(txn::results(session.txn(&request).await?).flatten());
    }
    kvs.sort_by(|one, other| one.key.cmp(&other.key));
    Ok(kvs)
}

fn successor(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}
