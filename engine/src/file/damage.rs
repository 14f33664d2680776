//! Collects the damage that readers and the scrub find in the file, until the writer reports it.
//!
//! During a scrub pass, a page is reported at most once for readers and once for the scrub. The number of recorded
//! pages is bounded. Polling an empty log costs one atomic operation.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};

use crate::error::{PageHint, StoreError};
use crate::tree_id::TreeId;

/// The most damaged pages that are recorded. Each repair makes room, and the next scrub pass finds the rest.
const PAGES_MAX: usize = 16 << 10;

/// A page or an extent that does not hold what was written there, or cannot be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// The tree that refers to the page.
    pub tree: TreeId,
    /// The page number; for an extent, that of its first page.
    pub page: u64,
    /// The error text, which names file, page and field.
    pub message: String,
    pub(crate) hint: PageHint,
}

impl Damage {
    /// None if the error does not mean damage.
    pub(crate) fn of(tree: TreeId, error: &StoreError, hint: PageHint) -> Option<Damage> {
        Some(Damage { tree, page: error.damaged_page()?, message: error.to_string(), hint })
    }
}

#[derive(Debug, Default)]
struct DamagedPages {
    /// The known pages, each with whether the scrub has found it.
    pages: BTreeMap<u64, bool>,
    unreported: Vec<Damage>,
}

/// The damage found in one file.
#[derive(Debug, Default)]
pub(crate) struct DamageLog {
    any: AtomicBool,
    found: Mutex<DamagedPages>,
}

impl DamageLog {
    fn found(&self) -> MutexGuard<'_, DamagedPages> {
        self.found.lock().expect("no holder of this lock panics")
    }

    /// Records an error if it means corruption. Readers have no other way to notify the writer.
    #[cold]
    pub(crate) fn record(&self, tree: TreeId, error: &StoreError, hint: PageHint) {
        if let Some(damage) = Damage::of(tree, error, hint) {
            self.add(damage, false);
        }
    }

    /// Records damage, unless the page is already known. The scrub overrides an earlier report of a reader or the
    /// writer, whose hint may describe a batch that was rolled back.
    pub(crate) fn add(&self, damage: Damage, by_scrub: bool) {
        let mut found = self.found();
        match found.pages.get(&damage.page) {
            None if found.pages.len() < PAGES_MAX => {}
            Some(false) if by_scrub => found.unreported.retain(|earlier| earlier.page != damage.page),
            _ => return,
        }

        found.pages.insert(damage.page, by_scrub);
        found.unreported.push(damage);
        self.any.store(true, Ordering::Release);
    }

    /// Forgets a page that a repair has dealt with, so that new damage there is reported.
    pub(crate) fn forget_page(&self, page: u64) {
        self.found().pages.remove(&page);
    }

    /// Returns the damage that was recorded since the last call.
    pub(crate) fn take(&self) -> Vec<Damage> {
        match self.any.swap(false, Ordering::Acquire) {
            true => std::mem::take(&mut self.found().unreported),
            false => Vec::new(),
        }
    }

    /// Forgets the pages that were reported, so that remaining damage is reported again.
    pub(crate) fn forget(&self) {
        let mut found = self.found();
        found.pages = found.unreported.iter().map(|damage| (damage.page, false)).collect();
    }
}
