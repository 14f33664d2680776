//! Reads the pairs of listed keys from the history.
//!
//! Keys that were written together have neighbouring revisions, so a list looks into its last leaf before it descends
//! again. The pairs of other keys are scattered. So when a scan has to wait for one, it requests those of the
//! following keys, too.

use super::codec::{RevisionKey, inconsistent};
use super::{KeyMeta, KeyRange};
use crate::error::StoreError;
use crate::file::access::ReadMode;
use crate::file::window::Window;
use crate::mvcc_state::Revision;
use crate::page::value::Value;
use crate::root::View;
use crate::tree::node::NodeRef;
use crate::tree::search::Tree;
use crate::tree_id::TreeId;

/// A list requests the pairs of this many keys at once, up to [`LOOKAHEAD_BYTES`].
const LOOKAHEAD_KEYS: usize = 128;
const LOOKAHEAD_BYTES: usize = 1 << 20;
/// The search for those keys takes at most this many steps.
const LOOKAHEAD_STEPS: usize = 16 * LOOKAHEAD_KEYS;
/// A pair may need a branch, a leaf and a value, each of which names the next.
const LOOKAHEAD_ROUNDS: usize = 3;

/// Reads the pairs of the keys that [`View::keys`] returns.
#[derive(Debug)]
pub struct Pairs<'a> {
    view: View<'a>,
    /// The leaf and the cell of the last pair.
    last: Option<(NodeRef<'a>, usize)>,
    window: Window,
}

/// Reads something from a cell of the history.
trait ReadCell<'a, T>: Fn(&Tree<'a>, &NodeRef<'a>, usize, &mut Window) -> Result<T, StoreError> {}

impl<'a, T, F: Fn(&Tree<'a>, &NodeRef<'a>, usize, &mut Window) -> Result<T, StoreError>> ReadCell<'a, T>
    for F
{
}

impl<'a> Pairs<'a> {
    /// The stored mvccpb.KeyValue of a key.
    pub fn get(&mut self, meta: &KeyMeta<'a>) -> Result<Value<'a>, StoreError> {
        match meta.pair.clone() {
            Some(pair) => Ok(pair),
            None if meta.in_range => {
                self.read(meta, &Tree::value_in_list, &|tree, leaf, i, _| tree.load_cell(leaf, i))
            }
            None => self.read_at(self.view.mode, meta.modified, &Tree::value_in_run),
        }
    }

    /// Like [`View::kv`], for a list that is not in key order.
    pub fn at(&mut self, revision: Revision) -> Result<Value<'a>, StoreError> {
        self.read_at(self.view.mode, revision, &Tree::value_in_list)
    }

    /// The length of [`Pairs::get`] in bytes.
    pub fn len_of(&mut self, meta: &KeyMeta<'_>) -> Result<usize, StoreError> {
        meta.pair_len().map_or_else(|| self.view.kv_len(meta.modified), Ok)
    }

    /// `load` brings what `read` needs into the cache, for the following keys.
    #[inline]
    fn read<T>(
        &mut self,
        meta: &KeyMeta<'_>,
        read: &impl ReadCell<'a, T>,
        load: &impl ReadCell<'a, ()>,
    ) -> Result<T, StoreError> {
        let view = self.view;
        if view.mode == ReadMode::Scan && meta.in_range {
            match self.read_at(ReadMode::Lookahead, meta.modified, read) {
                Err(StoreError::NotCached(_)) => {
                    view.look_ahead(meta, &mut |at| self.read_at(ReadMode::Lookahead, at, load))
                }
                done => return done,
            }
        }
        self.read_at(view.mode, meta.modified, read)
    }

    #[inline]
    fn read_at<T>(
        &mut self,
        mode: ReadMode,
        at: Revision,
        read: &impl ReadCell<'a, T>,
    ) -> Result<T, StoreError> {
        let ((tree, root), key) = (self.view.with_mode(mode).tree(TreeId::Key), RevisionKey::new(at, false));
        self.last = tree.find_near(root, &key, self.last.take())?;
        let missing = || inconsistent(TreeId::Key, "no entry for an index entry", &key);
        let (leaf, i) = self.last.as_ref().ok_or_else(missing)?;
        read(&tree, leaf, *i, &mut self.window)
    }
}

impl<'a> View<'a> {
    /// A reader for the pairs of one list.
    pub fn pairs(&self) -> Pairs<'a> {
        Pairs { view: *self, last: None, window: Window::default() }
    }

    /// The stored mvccpb.KeyValue of a single key returned by `keys`.
    pub fn pair(&self, meta: &KeyMeta<'a>) -> Result<Value<'a>, StoreError> {
        self.pairs().get(meta)
    }

    /// Loads the pairs of the keys from `first` on. Ignores errors: the list meets them again if it gets that far.
    #[cold]
    fn look_ahead(&self, first: &KeyMeta<'_>, request: &mut dyn FnMut(Revision) -> Result<(), StoreError>) {
        let keys = match first.descending {
            true => self.keys_descending(KeyRange { start: b"", end: Some(&first.key) }, 0),
            false => self.keys(KeyRange { start: &first.key, end: Some(b"") }, 0),
        };
        let Ok(mut keys) = keys else { return };
        let mut steps = LOOKAHEAD_STEPS;
        let next = std::iter::from_fn(|| keys.next_within(&mut steps).ok()?);
        let mut wanted: Vec<_> = next.take(LOOKAHEAD_KEYS).map(|key| key.modified).collect();

        for _ in 0..LOOKAHEAD_ROUNDS {
            let (mut misses, mut bytes) = (Vec::new(), 0);
            for revision in std::mem::take(&mut wanted) {
                if bytes < LOOKAHEAD_BYTES
                    && let Err(StoreError::NotCached(miss)) = request(revision)
                {
                    bytes += miss.len();
                    misses.push(miss);
                    wanted.push(revision);
                }
            }
            misses.dedup_by_key(|miss| (miss.offset(), miss.len()));
            misses.into_iter().for_each(|miss| drop(miss.read()));
        }
    }
}
