//! Describes the content of a lost subtree in the terms of users: revisions and keys.

use std::fmt;

use super::lost_subtree::LostSubtree;
use crate::mvcc::current_revisions;
use crate::mvcc::reconstruct::covering;
use crate::page::order::Order;
use crate::root::State;
use crate::tree_id::TreeId;

/// The number of keys that a report names. The others are only counted.
const NAMED_KEYS_MAX: usize = 10;
const SHOWN_KEY_BYTES_MAX: usize = 200;

/// What a damaged page held. It displays as one line.
#[derive(Debug)]
pub struct LossReport {
    lost: LostSubtree,
    /// The store's revision.
    revision: u64,
    /// The number of user keys whose current value is lost, and the first of them.
    key_count: usize,
    keys: Vec<String>,
    index_is_readable: bool,
}

/// Describes lost subtrees. Scans the index once if any of them is in the history.
pub(super) fn describe<'h>(
    state: &State,
    subtrees: impl Iterator<Item = &'h LostSubtree>,
) -> Vec<LossReport> {
    let revision = state.view().revision() as u64;
    let report = |lost: &LostSubtree| LossReport {
        lost: lost.clone(),
        revision,
        key_count: 0,
        keys: Vec::new(),
        index_is_readable: true,
    };
    let (mut history, others): (Vec<_>, Vec<_>) =
        subtrees.map(report).partition(|report| report.lost.damage.tree == TreeId::Key);

    if !history.is_empty() {
        history.sort_by(|a, b| a.lost.span.from.cmp(&b.lost.span.from));
        let scanned =
            current_revisions(&state.source, &state.trees[TreeId::Index as usize], &mut |key, revision| {
                if let Some(report) =
                    covering(&mut history, |report| &report.lost.span, Order::Bytes, revision)
                {
                    report.key_count += 1;
                    report.keys.extend((report.key_count <= NAMED_KEYS_MAX).then(|| quote(key)));
                }
            });
        history.iter_mut().for_each(|report| report.index_is_readable = scanned.is_ok());
    }

    history.extend(others);
    history
}

fn quote(key: &[u8]) -> String {
    let (shown, rest) = key.split_at(key.len().min(SHOWN_KEY_BYTES_MAX));
    format!("\"{}\"{}", shown.escape_ascii(), if rest.is_empty() { "" } else { "..." })
}

/// The main revision at a bound of the history, which may be cut short.
fn main_at(bound: &[u8]) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|i| bound.get(i).copied().unwrap_or(0)))
}

impl fmt::Display for LossReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LostSubtree { damage, span, sums, .. } = &self.lost;
        write!(f, "page {} of tree {}: ", damage.page, damage.tree.name())?;
        write!(f, "{} {}", sums.count, if sums.count == 1 { "entry" } else { "entries" })?;

        if damage.tree != TreeId::Key {
            let span = if damage.tree == TreeId::Index { &span.user_keys() } else { span };
            for (word, bound) in [("from", &span.from), ("up to", &span.to)] {
                if let Some(bound) = bound {
                    write!(f, " {word} key {}", quote(bound))?;
                }
            }
            return Ok(());
        }

        // A bound without a sub revision excludes all of its main revision.
        let last =
            span.to.as_ref().map(|to| main_at(to).saturating_sub(u64::from(to.len() <= size_of::<u64>())));
        write!(f, " in revisions {} to {}", main_at(span.start()).max(1), last.unwrap_or(self.revision))?;

        let at_least = if self.index_is_readable { "" } else { "at least " };
        write!(f, "; keys that lose their current value: {at_least}{}", self.key_count)?;
        if self.keys.is_empty() {
            return Ok(());
        }
        write!(
            f,
            " ({}{})",
            self.keys.join(", "),
            if self.key_count > self.keys.len() { ", ..." } else { "" }
        )
    }
}
