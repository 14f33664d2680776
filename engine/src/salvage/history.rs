//! Rebuilds the history of a checkpoint, and decides for each key whether its newest revision is known.
//!
//! A revision is known if the history or the index has it. Only one that both have lost can hide a change. A revision
//! never changes, so any undamaged copy of its pair will do: from an outdated page, or from the log.
//!
//! But a lost write can expose the blocks of a deleted store, in which the revisions after a restore were others. So
//! a leaf from a scan proves its pairs only if the meta page lists its writer.

use super::candidates::{Candidates, LOGGED_PUTS_MAX};
use super::pages::Pages;
use super::walk::{Gap, walk};
use super::{Gaps, KeyState, LoggedValues, ReportKey};
use crate::error::StoreError;
use crate::file::meta::Meta;
use crate::legacy;
use crate::legacy::index::UNKNOWN_LEN;
use crate::load::sort::Sorter;
use crate::mvcc::codec::{self, Pair, RevisionKey, inconsistent};
use crate::mvcc::index::{malformed_list, parse_list_key};
use crate::mvcc::reconstruct::{covering, main_revision};
use crate::mvcc::{Indexer, Record, version_of};
use crate::mvcc_state::{Chunks, Revision};
use crate::page::order::Order;
use crate::page::{PageView, Sums};
use crate::root::Root;
use crate::scrub::KeySpan;
use crate::store::Store;
use crate::tree::sums;
use crate::tree::versions::{self, ListKey, Live, Version};
use crate::tree_id::TreeId;

/// The trees of the working store. The first has a [`Record`] for each known revision.
const KNOWN: TreeId = TreeId::Index;
/// Maps each known put without a proven pair to its key in `KNOWN`.
const MISSING: TreeId = TreeId::Key;
/// Maps a revision to the checksum of its unreadable pair.
const CHECKSUMS: TreeId = TreeId::Meta;
/// The revisions whose pairs are intact, but may not belong to the checkpoint.
const UNPROVEN: TreeId = TreeId::Lease;

const INDEX_ORDER: Order = Order::KeyThenRevision;

pub(super) struct History<'a> {
    pub(super) pages: &'a Pages,
    pub(super) meta: &'a Meta,
    /// Whether `meta` comes from a scan. Its index may then be incomplete or outdated.
    pub(super) is_guessed: bool,
    /// An intact copy of the history, to read instead of the file's.
    pub(super) proven: Option<&'a Root>,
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
    /// Those that may be the newest of their keys are in these ascending, disjoint spans of records.
    spans: Vec<KeySpan>,
    /// Whether there may be any, old or new.
    is_possible: bool,
}

impl Hidden {
    /// The last span that can have records of a user key.
    fn span_of(&self, key: &[u8]) -> Option<&KeySpan> {
        let ends_before = |span: &KeySpan| span.to.as_ref().is_some_and(|to| INDEX_ORDER.stem(to) < key);
        let later = self.spans[self.spans.partition_point(ends_before)..].iter();
        later.take_while(|span| INDEX_ORDER.stem(span.start()) <= key).last()
    }
}

/// A decoded [`Record`].
struct Indexed<'k> {
    key: &'k [u8],
    revision: Revision,
    live: Option<Live>,
}

impl<'k> Indexed<'k> {
    fn parse(record: &'k [u8], value: &[u8]) -> Indexed<'k> {
        let (key, (revision, live)) = Record::parse(record, value);
        Indexed { key, revision, live }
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
        let gaps = self.copy_history()?;

        let mut hidden = Hidden::default();
        let last = self.out.view().last(TreeId::Key)?.key().unwrap_or_default().to_vec();
        if !gaps.is_empty() || self.is_guessed {
            let (index_gaps, indexed) = self.add_index(TreeId::Index, &gaps)?;
            let (delta_gaps, _) = self.add_index(TreeId::IndexDelta, &gaps)?;
            let has_index = !self.is_guessed && index_gaps.is_empty() && delta_gaps.is_empty();
            self.add_from_scan(&gaps, self.is_guessed.then_some(&last), has_index)?;
            for gap in &gaps {
                self.add_from_log(gap)?;
            }
            hidden = self.find_hidden(&gaps, index_gaps, indexed, delta_gaps)?;
        }
        if !hidden.spans.is_empty() {
            self.add_unlisted(&gaps, &hidden)?;
        }
        self.write_index(&hidden, report)?;

        let all = KeySpan::default();
        let is_whole =
            !hidden.is_possible && !self.has_any(MISSING, &all)? && !self.has_any(UNPROVEN, &all)?;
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

    /// Copies the proven entries of the history, and returns its gaps.
    fn copy_history(&mut self) -> Result<Vec<Gap>, StoreError> {
        let mut known = sorter_beside(&self.work, INDEX_ORDER);
        let mut copy = |revision: &[u8], pair: Result<&[u8], u32>| match pair {
            Ok(pair) => {
                let record = record_of(revision, pair)?;
                known.push(&record.key, &record.value)?;
                self.out.insert_blocking(TreeId::Key, revision, pair)
            }
            Err(crc) => self.work.insert_blocking(CHECKSUMS, revision, &crc.to_be_bytes()),
        };
        let gaps = match self.proven {
            None => walk(self.pages, self.meta, TreeId::Key, &mut copy)?,
            Some(root) => {
                let mut cursor = root.view().scanning().seek(TreeId::Key, b"")?;
                while let (Some(revision), Some(pair)) = (cursor.key(), cursor.value()?) {
                    copy(revision, Ok(&pair))?;
                    cursor.next()?;
                }
                Vec::new()
            }
        };
        known.drain(|key, value| self.work.insert_blocking(KNOWN, key, value)).map(|()| gaps)
    }

    fn add_pair(&mut self, revision: &[u8], pair: &[u8], is_proven: bool) -> Result<(), StoreError> {
        let record = record_of(revision, pair)?;
        match is_proven {
            true => _ = self.work.remove(MISSING, revision)?,
            false => self.work.insert(MISSING, revision, &record.key)?,
        }
        if self.work.view().get(KNOWN, &record.key)?.as_deref() != Some(&record.value) {
            self.work.insert(KNOWN, &record.key, &record.value)?;
        }
        self.work.checkpoint_if_due()?;
        self.out.insert_blocking(TreeId::Key, revision, pair)
    }

    /// Adds the revisions that only the index or its delta has. Returns that tree's gaps and its highest revision.
    fn add_index(&mut self, tree: TreeId, lost: &[Gap]) -> Result<(Vec<Gap>, i64), StoreError> {
        let compacted = self.out.view().compact_revision();
        let mut lost: Vec<&KeySpan> = lost.iter().map(|gap| &gap.span).collect();
        lost.sort_by_key(|span| span.start());

        let mut newest = 0;
        let mut record = Record::default();
        let mut added = sorter_beside(&self.work, Order::Bytes);

        let gaps = walk(self.pages, self.meta, tree, &mut |entry, value| {
            let entry = entry.get(usize::from(tree == TreeId::IndexDelta)..).unwrap_or_default();
            let (name, versions) = versions_in(self.meta, entry, value.unwrap_or_default())?;
            for (i, &version) in versions.iter().enumerate() {
                newest = newest.max(version.0.main);

                // A compaction reaches the index last. A put that it has removed would revive its key, if the
                // tombstone is lost.
                let next = versions.get(i + 1).map(|next| next.0).or(name.closed_by);
                let put = RevisionKey::new(version.0, false);
                let may_be_lost =
                    self.is_guessed || covering(&mut lost, |span| span, Order::Bytes, &put).is_some();
                if version.1.is_some() && (!may_be_lost || versions::is_obsolete(version, next, compacted)) {
                    continue;
                }

                record.set(name.key, version);
                if self.work.view().get(KNOWN, &record.key)?.is_none() {
                    self.work.insert_blocking(KNOWN, &record.key, &record.value)?;
                    added.push(&RevisionKey::new(version.0, version.1.is_none()), &record.key)?;
                }
            }
            Ok(())
        })?;

        let mut chunks = Chunks::default();
        added.drain(|revision, record| {
            let entry = Indexed::parse(record, &self.work.view().get(KNOWN, record)?.unwrap_or_default());
            if entry.live.is_some() && !entry.key.is_empty() {
                self.work.insert_blocking(MISSING, revision, record)?;
            }
            self.out.insert_blocking(TreeId::Key, revision, &entry.pair(b"", &mut chunks))
        })?;
        Ok((gaps, newest))
    }

    /// Takes pairs from any leaf in the file. If the root is a guess, `last` is its last key. `has_index` says
    /// that every revision is listed.
    fn add_from_scan(
        &mut self,
        gaps: &[Gap],
        last: Option<&[u8]>,
        has_index: bool,
    ) -> Result<(), StoreError> {
        let pages = self.pages;
        let checksums = pages.checksums(TreeId::Key);
        // An older pair that the index does not list may be that of a deleted key.
        let uncompacted = self.out.view().compact_revision() + 1..=self.out.view().revision();

        for (link, bytes) in pages.scan(TreeId::Key).filter(|(_, bytes)| PageView(bytes).is_leaf()) {
            let page = PageView(&bytes);
            if self.meta.writers.rule_out(page) {
                continue;
            }

            let is_intact = link.is_encoded() || checksums.contains(&(link.page, link.check));
            let is_own = self.is_own(page);
            for i in 0..page.count() {
                let revision = page.key(i).0;
                let missing = self.work.view().get(MISSING, revision)?.map(|record| record.to_vec());
                if missing.is_none() && self.out.view().value_len(TreeId::Key, revision)?.is_some() {
                    continue;
                }
                let Some(pair) = pages.value(page, i) else { continue };
                let Ok(record) = record_of(revision, &pair) else { continue };
                let main = Indexed::parse(&record.key, &record.value).revision.main;

                // A guessed index may be older than the history, and list keys that were deleted since.
                let belongs =
                    last.is_none() || gaps.iter().any(|gap| gap.span.contains(Order::Bytes, revision));
                match missing {
                    Some(missing) if missing != record.key || self.contradicts_index(&record)? => {}
                    Some(_) if !belongs => {}
                    Some(_) if is_own && (is_intact || page.has_large_value(i)) => {
                        self.add_pair(revision, &pair, true)?
                    }
                    Some(_) => self.out.insert_blocking(TreeId::Key, revision, &pair)?,
                    None if last.is_some_and(|last| revision > last) => {
                        self.add_pair(revision, &pair, false)?
                    }
                    None if has_index || !is_own || !is_intact || !uncompacted.contains(&main) => {}
                    None => self.add_pair(revision, &pair, true)?,
                }
            }
        }
        Ok(())
    }

    /// Whether a leaf from a scan is this store's. That is assumed in older formats, and without a meta page.
    fn is_own(&self, leaf: PageView<'_>) -> bool {
        self.meta.is_legacy() || self.is_guessed || self.meta.writers.have_written(leaf)
    }

    /// Whether the index gives a revision another length, lease or version.
    fn contradicts_index(&self, record: &Record) -> Result<bool, StoreError> {
        let Some(listed) = self.work.view().get(KNOWN, &record.key)? else { return Ok(false) };
        let has_len =
            Indexed::parse(&record.key, &listed).live.is_some_and(|live| live.value_len != UNKNOWN_LEN);
        Ok(has_len && *listed != *record.value)
    }

    /// Whether a tree of the working store has a revision of a span.
    fn has_any(&self, tree: TreeId, span: &KeySpan) -> Result<bool, StoreError> {
        let cursor = self.work.view().seek(tree, span.start())?;
        Ok(cursor.key().is_some_and(|revision| span.contains(Order::Bytes, revision)))
    }

    /// Takes the compacted pairs of lost ranges from any intact leaf. Only the index says whether they are current,
    /// so their keys count as unknown.
    fn add_unlisted(&mut self, gaps: &[Gap], hidden: &Hidden) -> Result<(), StoreError> {
        let pages = self.pages;
        let checksums = pages.checksums(TreeId::Key);
        let compacted = self.out.view().compact_revision();
        let mut lost: Vec<&KeySpan> = gaps.iter().map(|gap| &gap.span).collect();
        lost.sort_by_key(|span| span.start());

        let mut found = sorter_beside(&self.work, Order::Bytes);
        for (link, bytes) in pages.scan(TreeId::Key).filter(|(_, bytes)| PageView(bytes).is_leaf()) {
            let page = PageView(&bytes);
            let is_intact = link.is_encoded() || checksums.contains(&(link.page, link.check));
            for i in
                (0..page.count()).filter(|i| self.is_own(page) && (is_intact || page.has_large_value(*i)))
            {
                let revision = page.key(i).0;
                if main_revision(TreeId::Key, revision).is_some_and(|main| main <= compacted)
                    && covering(&mut lost, |span| span, Order::Bytes, revision).is_some()
                    && let Some(pair) = pages.value(page, i)
                {
                    found.push(revision, &pair)?;
                }
            }
        }

        let mut known = sorter_beside(&self.work, INDEX_ORDER);
        found.drain(|revision, pair| {
            let Ok(record) = record_of(revision, pair) else { return Ok(()) };
            if hidden.span_of(INDEX_ORDER.stem(&record.key)).is_none()
                || self.out.view().value_len(TreeId::Key, revision)?.is_some()
            {
                return Ok(());
            }
            known.push(&record.key, &record.value)?;
            self.work.insert_blocking(UNPROVEN, revision, b"")?;
            self.out.insert_blocking(TreeId::Key, revision, pair)
        })?;
        known.drain(|key, value| self.work.insert_blocking(KNOWN, key, value))
    }

    /// Proves missing pairs with the values in the log: singly, or else all of a gap by its sums.
    fn add_from_log(&mut self, gap: &Gap) -> Result<(), StoreError> {
        self.prove_by_sums(gap)?;
        let (out, logged, mut chunks) = (&mut *self.out, self.logged, Chunks::default());
        let mut sums_decide = true;
        each(&mut self.work, MISSING, &gap.span, |work, revision, record| {
            let entry =
                Indexed::parse(record, work.view().get(KNOWN, record)?.as_deref().unwrap_or_default());
            let checksum = work.view().get(CHECKSUMS, revision)?.map(|crc| crc.to_vec());
            let mut best =
                out.view().get(TreeId::Key, revision)?.map(|pair| pair.to_vec()).unwrap_or_default();
            let scanned = (best != entry.pair(b"", &mut chunks)).then(|| best.clone());

            let later = later_puts(work, record)?;
            let mut tried = 0;
            let mut has_checksum = false;
            let mut equals_scanned = false;
            let mut candidates = Candidates::default();
            logged(entry.key, &mut |value| {
                if entry.live.is_some_and(|live| ![UNKNOWN_LEN, value.len() as u32].contains(&live.value_len))
                {
                    return true;
                }
                candidates.add(value);
                if !has_checksum && !equals_scanned {
                    let pair = entry.pair(value, &mut chunks);
                    has_checksum = checksum.as_deref() == Some(&crc32c::crc32c(&pair).to_be_bytes());
                    // Unless requests have failed, the puts of a key have the same order in the log and in the index.
                    if has_checksum || tried == later {
                        equals_scanned = scanned.as_ref() == Some(&pair);
                        best = pair;
                    }
                }
                tried += 1;
                !equals_scanned && tried < LOGGED_PUTS_MAX
            })?;

            if equals_scanned || (has_checksum && !candidates.are_ambiguous) {
                work.remove(MISSING, revision)?;
            } else if candidates.are_ambiguous {
                sums_decide = false;
            }
            out.insert_blocking(TreeId::Key, revision, &best)
        })?;
        if sums_decide { self.prove_by_sums(gap) } else { Ok(()) }
    }

    /// The sums of the pairs that are known or guessed in a gap.
    fn sums_in(&mut self, gap: &Gap) -> Result<Sums, StoreError> {
        let mut found = Sums::default();
        each(self.out, TreeId::Key, &gap.span, |_, revision, pair| {
            found = found.then(sums::of_entry(TreeId::Key, revision, pair));
            Ok(())
        })?;
        Ok(found)
    }

    /// Accepts the guessed pairs of a gap if they give its sums.
    fn prove_by_sums(&mut self, gap: &Gap) -> Result<(), StoreError> {
        if self.sums_in(gap)? == gap.sums {
            each(&mut self.work, MISSING, &gap.span, |work, revision, _| {
                work.remove(MISSING, revision).map(drop)
            })?;
        }
        Ok(())
    }

    /// A gap of the history hides nothing if as many revisions are known in it as it had. The index without its delta
    /// reaches at least the revision `indexed`.
    fn find_hidden(
        &mut self,
        gaps: &[Gap],
        index: Vec<Gap>,
        indexed: i64,
        delta: Vec<Gap>,
    ) -> Result<Hidden, StoreError> {
        // During a compaction, the index still lists revisions that the history has dropped.
        let compacted = self.out.view().compact_revision();
        let first = if self.out.view().finished_compaction()? < compacted { compacted + 1 } else { 0 };
        let mut before = Vec::new();
        for gap in gaps {
            let mut count = 0;
            each(self.out, TreeId::Key, &gap.span, |_, key, _| {
                count += u64::from(main_revision(TreeId::Key, key) >= Some(first));
                Ok(())
            })?;
            if count != gap.sums.count {
                before = before.max(gap.span.to.clone().unwrap_or(vec![u8::MAX]));
            }
        }

        let (mut spans, last) = (Vec::new(), if self.meta.delta.is_some() { indexed } else { i64::MAX });
        for gap in index {
            if !before.is_empty() && !self.explains(&gap, last)? {
                spans.extend(gap.unread);
            }
        }
        // The history may lack a change of the delta because of a gap, or because a running compaction has removed it.
        let after_index = indexed.saturating_add(1);
        if before[..] > after_index.to_be_bytes()[..] || (first > after_index && !before.is_empty()) {
            spans.extend(delta.iter().flat_map(|gap| &gap.unread).map(without_run));
        }

        if self.is_guessed && !before.is_empty() {
            spans.push(KeySpan::default());
        }
        let is_possible = !spans.is_empty();
        if !self.meta.is_legacy() {
            spans = spans.iter().filter_map(records_of_open_lists).collect();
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
        Ok(Hidden { before, spans, is_possible })
    }

    /// Whether the known revisions up to `last` are all that a gap of the index had.
    fn explains(&mut self, gap: &Gap, last: i64) -> Result<bool, StoreError> {
        let is_legacy = self.meta.is_legacy();
        let keys = gap.span.user_keys();
        let records = KeySpan {
            from: keys.from.map(first_record),
            to: keys.to.map(|to| first_record([to, vec![0]].concat())),
        };

        let mut closed = Sums::default();
        let mut open = Sums::default();
        let emit = &mut |tree, entry: &[u8], list: &[u8]| {
            if tree == TreeId::Index && gap.span.contains(INDEX_ORDER, entry) {
                let sums = if parse_list_key(entry)?.closed_by.is_some() { &mut closed } else { &mut open };
                *sums = sums.then(sums::of_entry(tree, entry, list));
            }
            Ok(())
        };

        let mut indexer = Indexer::default();
        let mut versions = 0;
        each(&mut self.work, KNOWN, if is_legacy { &gap.span } else { &records }, |_, record, value| {
            let (key, version) = Record::parse(record, value);
            if version.0.main > last {
                return Ok(());
            }
            versions += 1;
            indexer.add(key, version, emit)
        })?;
        indexer.end(emit)?;
        Ok(if is_legacy { versions == gap.sums.count } else { closed.then(open) == gap.sums })
    }

    /// Fills the index and the lease attachments, and reports the keys that damage has come near.
    fn write_index(&mut self, hidden: &Hidden, report: ReportKey<'_>) -> Result<(), StoreError> {
        let (work, mut indexer) = (self.work.view().scanning(), Indexer::default());
        let mut attached = sorter_beside(&self.work, Order::Bytes);
        let emit = &mut |tree, key: &[u8], value: &[u8]| match tree {
            TreeId::LeaseKey => attached.push(key, value),
            _ => self.out.insert_blocking(tree, key, value),
        };

        let mut cursor = work.seek(KNOWN, b"")?;
        while let Some(record) = cursor.key_value()? {
            let value = cursor.value()?.map(|value| value.to_vec()).unwrap_or_default();
            let entry = Indexed::parse(&record, &value);
            let known_len = |len| if len == UNKNOWN_LEN { 0 } else { len };
            let live = entry.live.map(|live| Live { value_len: known_len(live.value_len), ..live });
            indexer.add(entry.key, (entry.revision, live), emit)?;
            cursor.next()?;
            if cursor.key().is_some_and(|next| INDEX_ORDER.stem(next) == entry.key) {
                continue;
            }
            indexer.end(emit)?;

            let near = hidden.span_of(entry.key);
            let precedes_hidden = entry.history_key()[..] < hidden.before[..]
                && near.is_some_and(|span| {
                    span.to.as_ref().is_none_or(|to| INDEX_ORDER.compare(&record, to).is_lt())
                });
            let may_be_replaced = precedes_hidden || work.get(UNPROVEN, &entry.history_key())?.is_some();

            if entry.key.is_empty() || (may_be_replaced && entry.live.is_none()) {
                continue;
            }
            let is_missing = work.get(MISSING, &entry.history_key())?.is_some();
            if is_missing {
                report(entry.key, KeyState::ValueLost)?;
            }
            if may_be_replaced {
                report(entry.key, KeyState::Unknown)?;
            } else if !is_missing && near.is_some() {
                report(entry.key, KeyState::Known)?;
            }
        }
        attached.drain(|key, value| self.out.insert_blocking(TreeId::LeaseKey, key, value))
    }
}

/// Inserts in random order would rewrite a tree at each checkpoint.
pub(super) fn sorter_beside(store: &Store, order: Order) -> Sorter {
    let source = &store.state.source;
    Sorter::new(source.disk.clone(), source.path().to_owned(), order, store.dirty.limit)
}

fn record_of(revision: &[u8], pair: &[u8]) -> Result<Record, StoreError> {
    let (key, version) =
        version_of(revision, pair).map_err(|what| inconsistent(TreeId::Key, what, revision))?;
    let mut record = Record::default();
    record.set(key, version);
    Ok(record)
}

/// The name and the versions of an entry of a checkpoint's index.
fn versions_in<'k>(
    meta: &Meta,
    entry: &'k [u8],
    value: &[u8],
) -> Result<(ListKey<'k>, Vec<Version>), StoreError> {
    if meta.is_legacy() {
        return legacy::index::parse(entry, value).map(|(key, version)| (ListKey::open(key), vec![version]));
    }
    let mut all = Vec::new();
    versions::decode(value, &mut all).ok_or_else(|| malformed_list(entry))?;
    Ok((parse_list_key(entry)?, all))
}

/// The bound before all records of a user key.
fn first_record(mut key: Vec<u8>) -> Vec<u8> {
    versions::put_revision(Revision::default(), &mut key);
    key
}

/// The records of the keys whose open lists are in a span of the index. None if it has only closed lists.
fn records_of_open_lists(span: &KeySpan) -> Option<KeySpan> {
    let from = span.from.as_deref().and_then(ListKey::parse).filter(|from| from.closed_by.is_none());
    let to = span.to.as_deref().and_then(ListKey::parse);
    let bound = |name: ListKey<'_>| first_record(name.key.to_vec());
    to.is_none_or(|to| to.closed_by.is_none()).then(|| KeySpan { from: from.map(bound), to: to.map(bound) })
}

/// Counts the later puts of an entry's key whose values have the same length.
fn later_puts(work: &Store, record: &[u8]) -> Result<usize, StoreError> {
    let (mut cursor, mut lengths) = (work.view().seek(KNOWN, record)?, Vec::new());
    while lengths.len() <= LOGGED_PUTS_MAX
        && cursor.key().is_some_and(|key| INDEX_ORDER.stem(key) == INDEX_ORDER.stem(record))
    {
        lengths
            .push(cursor.value()?.and_then(|value| versions::newest(&value)?.1).map(|live| live.value_len));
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
