//! Rebuilds the history of a checkpoint, and decides for each key whether its newest revision is known.
//!
//! A revision is known if the history or the index has it. Only one that both have lost can hide a change. A revision
//! never changes, so any undamaged copy of its pair will do: from an outdated page, or from the log.

use super::pages::Pages;
use super::walk::{Gap, walk};
use super::{Gaps, KeyState, LoggedValues, ReportKey};
use crate::error::StoreError;
use crate::file::meta::Meta;
use crate::mvcc::codec::{self, Live, Pair, RevisionKey, inconsistent};
use crate::mvcc::reconstruct::main_revision;
use crate::mvcc::{Indexer, index_record};
use crate::mvcc_state::{Chunks, Revision};
use crate::page::order::Order;
use crate::page::{PageView, Sums};
use crate::scrub::KeySpan;
use crate::store::Store;
use crate::tree::sums;
use crate::tree_id::TreeId;

/// The trees of the working store. The first has an index entry for each known revision.
const KNOWN: TreeId = TreeId::Index;
/// Maps each known put without a proven pair to its key in `KNOWN`.
const MISSING: TreeId = TreeId::Key;
/// Maps a revision to the checksum of its unreadable pair.
const CHECKSUMS: TreeId = TreeId::Meta;

const INDEX_ORDER: Order = Order::KeyThenRevision;
/// The most logged puts of a key that are tried for one lost pair.
const LOGGED_PUTS_MAX: usize = 1000;

pub(super) struct History<'a> {
    pub(super) pages: &'a Pages,
    pub(super) meta: &'a Meta,
    /// Whether `meta` comes from a scan. Its index may then be incomplete or outdated.
    pub(super) is_guessed: bool,
    /// Has a pair for each known revision. That of a missing one is a guess, or has an empty value.
    pub(super) out: &'a mut Store,
    pub(super) work: Store,
    pub(super) logged: LoggedValues<'a>,
}

/// Where revisions may be that neither tree has.
#[derive(Default)]
struct Hidden {
    /// They replace only revisions before this key of the history.
    before: Vec<u8>,
    /// They are in these ascending, disjoint spans of the index.
    spans: Vec<KeySpan>,
}

/// A decoded index entry.
struct Indexed<'k> {
    key: &'k [u8],
    revision: Revision,
    live: Option<Live>,
}

impl<'k> Indexed<'k> {
    fn parse(record: &'k [u8], value: &[u8]) -> Result<Indexed<'k>, StoreError> {
        let parsed = codec::parse_index_key(record).zip(Live::parse(value));
        let ((key, revision), live) = parsed.ok_or_else(|| inconsistent(KNOWN, "malformed entry", record))?;
        Ok(Indexed { key, revision, live })
    }

    fn history_key(&self) -> RevisionKey {
        RevisionKey::new(self.revision, self.live.is_none())
    }

    fn pair(&self, value: &[u8], chunks: &mut Chunks) -> Vec<u8> {
        match self.live {
            // The entry with which a restore raises the revision.
            _ if self.key.is_empty() => Vec::new(),
            Some(live) => {
                Pair { key: self.key, value, modified: self.revision.main, live }.encode(chunks).0.to_vec()
            }
            None => codec::encode_tombstone(chunks, self.key).0.to_vec(),
        }
    }
}

/// Visits the entries that a span has now. `visit` may change the store.
fn each(
    store: &mut Store,
    tree: TreeId,
    span: &KeySpan,
    mut visit: impl FnMut(&mut Store, &[u8], &[u8]) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    store.publish();
    let root = store.reader().root();
    let mut cursor = root.view().scanning().seek(tree, span.start())?;
    while let (Some(key), Some(value)) = (cursor.key(), cursor.value()?)
        && span.contains(Order::of(tree), key)
    {
        visit(store, key, &value)?;
        cursor.next()?;
    }
    Ok(())
}

impl History<'_> {
    /// Fills history, index and lease attachments of `out`.
    pub(super) fn rebuild(mut self, report: ReportKey<'_>) -> Result<Gaps, StoreError> {
        let gaps = walk(self.pages, self.meta, TreeId::Key, &mut |revision, pair| match pair {
            Ok(pair) => self.add_pair(revision, pair, true),
            Err(crc) => self.work.insert_blocking(CHECKSUMS, revision, &crc.to_be_bytes()),
        })?;

        let mut hidden = Hidden::default();
        let last = self.out.view().last(TreeId::Key)?.key().unwrap_or_default().to_vec();
        if !gaps.is_empty() || self.is_guessed {
            let (index_gaps, indexed) = self.add_index(TreeId::Index)?;
            let (delta_gaps, _) = self.add_index(TreeId::IndexDelta)?;
            self.add_from_scan(&gaps, self.is_guessed.then_some(&last))?;
            gaps.iter().try_for_each(|gap| self.add_from_log(gap))?;
            hidden = self.find_hidden(&gaps, index_gaps, indexed, delta_gaps)?;
        }
        self.write_index(&hidden, report)?;

        let is_whole = hidden.spans.is_empty() && self.work.view().last(MISSING)?.key().is_none();
        let ranges = hidden.spans.iter().map(|span| KeySpan {
            from: span.from.as_ref().map(|from| INDEX_ORDER.stem(from).to_vec()),
            to: span.to.as_ref().map(|to| [INDEX_ORDER.stem(to), &[0]].concat()),
        });
        Ok(Gaps {
            has_lost_history: !is_whole || self.is_guessed,
            ranges: ranges.collect(),
            trees: Vec::new(),
            guessed_revision: self.is_guessed.then(|| main_revision(TreeId::Key, &last).unwrap_or(1)),
        })
    }

    fn add_pair(&mut self, revision: &[u8], pair: &[u8], is_proven: bool) -> Result<(), StoreError> {
        let (mut record, mut value) = (Vec::new(), Vec::new());
        index_record(revision, pair, &mut record, &mut value)
            .map_err(|what| inconsistent(TreeId::Key, what, revision))?;
        match is_proven {
            true => _ = self.work.remove(MISSING, revision)?,
            false => self.work.insert(MISSING, revision, &record)?,
        }
        self.work.insert_blocking(KNOWN, &record, &value)?;
        self.out.insert_blocking(TreeId::Key, revision, pair)
    }

    /// Adds the revisions that only the index or its delta has. Returns that tree's gaps and its highest revision.
    fn add_index(&mut self, tree: TreeId) -> Result<(Vec<Gap>, i64), StoreError> {
        let (mut newest, mut chunks) = (0, Chunks::default());
        let gaps = walk(self.pages, self.meta, tree, &mut |key, value| {
            let record = key.get(usize::from(tree == TreeId::IndexDelta)..).unwrap_or_default();
            let value = value.unwrap_or_default();
            let entry = Indexed::parse(record, value)?;
            newest = newest.max(entry.revision.main);
            if self.work.view().get(KNOWN, record)?.is_some() {
                return Ok(());
            }

            if entry.live.is_some() && !entry.key.is_empty() {
                self.work.insert(MISSING, &entry.history_key(), record)?;
            }
            self.work.insert_blocking(KNOWN, record, value)?;
            self.out.insert_blocking(TreeId::Key, &entry.history_key(), &entry.pair(b"", &mut chunks))
        })?;
        Ok((gaps, newest))
    }

    /// Takes pairs from any leaf in the file. If the root is a guess, `last` is its last key.
    fn add_from_scan(&mut self, gaps: &[Gap], last: Option<&[u8]>) -> Result<(), StoreError> {
        let (pages, mut record, mut value) = (self.pages, Vec::new(), Vec::new());
        let checksums = pages.checksums(TreeId::Key);
        // An older pair that the index does not list may be that of a deleted key.
        let uncompacted = self.out.view().compact_revision() + 1..=self.out.view().revision();

        for (link, bytes) in pages.scan(TreeId::Key).filter(|(_, bytes)| PageView(bytes).is_leaf()) {
            let (page, is_intact) = (PageView(&bytes), checksums.contains(&(link.page, link.check)));
            for i in 0..page.count() {
                let revision = page.key(i).0;
                let missing = self.work.view().get(MISSING, revision)?.map(|record| record.to_vec());
                if missing.is_none() && self.out.view().value_len(TreeId::Key, revision)?.is_some() {
                    continue;
                }
                let Some(pair) = pages.value(page, i) else { continue };
                let Ok(main) = index_record(revision, &pair, &mut record, &mut value) else { continue };

                // A guessed index may be older than the history, and list keys that were deleted since.
                let belongs =
                    last.is_none() || gaps.iter().any(|gap| gap.span.contains(Order::Bytes, revision));
                match missing {
                    Some(missing) if missing != record || !belongs => {}
                    Some(_) if is_intact || page.has_large_value(i) => {
                        self.add_pair(revision, &pair, true)?
                    }
                    Some(_) => self.out.insert_blocking(TreeId::Key, revision, &pair)?,
                    None if last.is_some_and(|last| revision > last) => {
                        self.add_pair(revision, &pair, false)?
                    }
                    None if is_intact && uncompacted.contains(&main) => {
                        self.add_pair(revision, &pair, true)?
                    }
                    None => {}
                }
            }
        }
        Ok(())
    }

    /// Proves missing pairs with the values in the log: singly, or else all of a gap by its sums.
    fn add_from_log(&mut self, gap: &Gap) -> Result<(), StoreError> {
        self.prove_by_sums(gap)?;
        let (out, logged, mut chunks) = (&mut *self.out, self.logged, Chunks::default());
        each(&mut self.work, MISSING, &gap.span, |work, revision, record| {
            let entry =
                Indexed::parse(record, work.view().get(KNOWN, record)?.as_deref().unwrap_or_default())?;
            let checksum = work.view().get(CHECKSUMS, revision)?.map(|crc| crc.to_vec());
            let mut best =
                out.view().get(TreeId::Key, revision)?.map(|pair| pair.to_vec()).unwrap_or_default();
            let scanned = (best != entry.pair(b"", &mut chunks)).then(|| best.clone());

            let (later, mut tried, mut is_proven) = (later_puts(work, record)?, 0, false);
            logged(entry.key, &mut |value| {
                if entry.live.and_then(|live| live.value_len).is_some_and(|len| len as usize != value.len()) {
                    return true;
                }
                let pair = entry.pair(value, &mut chunks);
                is_proven = checksum.as_deref() == Some(&crc32c::crc32c(&pair).to_be_bytes());
                // Unless requests have failed, the puts of a key have the same order in the log and in the index.
                if is_proven || tried == later {
                    is_proven |= scanned.as_ref() == Some(&pair);
                    best = pair;
                }
                tried += 1;
                !is_proven && tried < LOGGED_PUTS_MAX
            })?;

            if is_proven {
                work.remove(MISSING, revision)?;
            }
            out.insert_blocking(TreeId::Key, revision, &best)
        })?;
        self.prove_by_sums(gap)
    }

    /// Accepts the guessed pairs of a gap if they give its sums.
    fn prove_by_sums(&mut self, gap: &Gap) -> Result<(), StoreError> {
        let mut found = Sums::default();
        each(self.out, TreeId::Key, &gap.span, |_, revision, pair| {
            found = found.then(sums::of_entry(TreeId::Key, revision, pair));
            Ok(())
        })?;
        if found.of_content() == gap.sums.of_content() {
            each(&mut self.work, MISSING, &gap.span, |work, revision, _| {
                work.remove(MISSING, revision).map(drop)
            })?;
        }
        Ok(())
    }

    /// A gap hides nothing if as many revisions are known in it as it had. The index without its delta reaches at
    /// least the revision `indexed`.
    fn find_hidden(
        &mut self,
        gaps: &[Gap],
        index: Vec<Gap>,
        indexed: i64,
        delta: Vec<Gap>,
    ) -> Result<Hidden, StoreError> {
        let is_explained = |store: &mut Store, tree, gap: &Gap, mains: std::ops::RangeInclusive<i64>| {
            let mut count = 0;
            let counted = each(store, tree, &gap.span, |_, key, _| {
                count += u64::from(main_revision(tree, key).is_some_and(|main| mains.contains(&main)));
                Ok(())
            });
            counted.map(|()| count == gap.sums.count)
        };

        // During a compaction, the index still lists revisions that the history has dropped.
        let compacted = self.out.view().compact_revision();
        let first = if self.out.view().finished_compaction()? < compacted { compacted + 1 } else { 0 };
        let mut before = Vec::new();
        for gap in gaps {
            if !is_explained(self.out, TreeId::Key, gap, first..=i64::MAX)? {
                before = before.max(gap.span.to.clone().unwrap_or(vec![u8::MAX]));
            }
        }

        let (mut spans, last) = (Vec::new(), if self.meta.delta.is_some() { indexed } else { i64::MAX });
        for gap in index {
            if !before.is_empty() && !is_explained(&mut self.work, KNOWN, &gap, 0..=last)? {
                spans.extend(gap.unread);
            }
        }
        if before[..] > indexed.saturating_add(1).to_be_bytes()[..] {
            spans.extend(delta.iter().flat_map(|gap| &gap.unread).map(without_run));
        }

        if self.is_guessed && !before.is_empty() {
            spans.push(KeySpan::default());
        }
        // A finished compaction leaves one revision of each key, so those that it covers replace no other.
        if first == 0 && before[..] <= (compacted + 1).to_be_bytes()[..] {
            before.clear();
        }

        spans.sort_by(|a, b| INDEX_ORDER.compare(a.start(), b.start()));
        spans.dedup_by(|next, span| {
            let touches = span.to.as_ref().is_none_or(|to| INDEX_ORDER.compare(next.start(), to).is_le());
            if touches && span.to.as_ref().is_some_and(|to| next.contains(INDEX_ORDER, to)) {
                span.to = next.to.take();
            }
            touches
        });
        Ok(Hidden { before, spans })
    }

    /// Fills the index and the lease attachments, and reports the keys that damage has come near.
    fn write_index(&mut self, hidden: &Hidden, report: ReportKey<'_>) -> Result<(), StoreError> {
        let (work, mut indexer) = (self.work.view().scanning(), Indexer::default());
        let mut cursor = work.seek(KNOWN, b"")?;
        while let Some(record) = cursor.key_value()? {
            let value = cursor.value()?.map(|value| value.to_vec()).unwrap_or_default();
            let entry = Indexed::parse(&record, &value)?;
            indexer.add(self.out, &record, &value, |_| Ok::<_, StoreError>(()))?;
            self.out.checkpoint_if_due()?;
            cursor.next()?;
            if cursor.key().is_some_and(|next| INDEX_ORDER.stem(next) == entry.key) {
                continue;
            }
            indexer.end(|attachment| self.out.insert(TreeId::LeaseKey, attachment, b""))?;

            let ends_before =
                |span: &KeySpan| span.to.as_ref().is_some_and(|to| INDEX_ORDER.stem(to) < entry.key);
            let later = hidden.spans[hidden.spans.partition_point(ends_before)..].iter();
            let near = later.take_while(|span| INDEX_ORDER.stem(span.start()) <= entry.key).last();
            let may_be_replaced = entry.history_key()[..] < hidden.before[..]
                && near.is_some_and(|span| {
                    span.to.as_ref().is_none_or(|to| INDEX_ORDER.compare(&record, to).is_lt())
                });

            match work.get(MISSING, &entry.history_key())? {
                _ if entry.key.is_empty() || may_be_replaced && entry.live.is_none() => {}
                _ if may_be_replaced => report(entry.key, KeyState::Unknown)?,
                Some(_) => report(entry.key, KeyState::ValueLost)?,
                None if near.is_some() => report(entry.key, KeyState::Known)?,
                None => {}
            }
        }
        Ok(())
    }
}

/// Counts the later puts of an entry's key whose values have the same length.
fn later_puts(work: &Store, record: &[u8]) -> Result<usize, StoreError> {
    let (mut cursor, mut lengths) = (work.view().seek(KNOWN, record)?, Vec::new());
    while lengths.len() <= LOGGED_PUTS_MAX
        && cursor.key().is_some_and(|key| INDEX_ORDER.stem(key) == INDEX_ORDER.stem(record))
    {
        lengths.push(cursor.value()?.and_then(|value| Live::parse(&value)?).map(|live| live.value_len));
        cursor.next()?;
    }
    Ok(lengths.iter().skip(1).filter(|len| **len == lengths[0]).count())
}

/// The index keys that a span of the index delta can hold.
fn without_run(span: &KeySpan) -> KeySpan {
    match (span.start().split_first().unwrap_or((&0, &[])), span.to.as_deref().and_then(<[u8]>::split_first))
    {
        ((run, from), Some((last_run, to))) if run == last_run => {
            KeySpan { from: Some(from.to_vec()), to: Some(to.to_vec()) }
        }
        _ => KeySpan::default(),
    }
}
