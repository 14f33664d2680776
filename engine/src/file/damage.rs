//! Collects the damage that readers and the scrub find in the file, until the writer reports it.
//!
//! Each page is reported once per scrub pass, and the number of findings is bounded. Polling an empty log costs one
//! atomic operation.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};

use crate::error::StoreError;
use crate::tree_id::TreeId;

/// The most damaged pages that are recorded. More would tell an operator nothing new.
const PAGES_MAX: usize = 1000;

/// A page or an extent that does not hold what was written there, or cannot be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// The tree that it belongs to.
    pub tree: TreeId,
    /// The page number; for an extent, that of its first page.
    pub page: u64,
    /// The error text, which names file, page and field.
    pub message: String,
}

#[derive(Debug, Default)]
struct Findings {
    pages: BTreeSet<u64>,
    unreported: Vec<Damage>,
}

/// The damage found in one file.
#[derive(Debug, Default)]
pub(crate) struct DamageLog {
    any: AtomicBool,
    found: Mutex<Findings>,
}

impl DamageLog {
    fn found(&self) -> MutexGuard<'_, Findings> {
        self.found.lock().expect("no holder of this lock panics")
    }

    /// Records an error if it means corruption. Readers have no other way to notify the writer.
    #[cold]
    pub(crate) fn record(&self, tree: TreeId, error: &StoreError) {
        if let Some(page) = error.damaged_page() {
            self.add(tree, page, error);
        }
    }

    /// Records damage, unless the page is already known.
    pub(crate) fn add(&self, tree: TreeId, page: u64, error: &StoreError) {
        let mut found = self.found();
        if found.pages.len() < PAGES_MAX && found.pages.insert(page) {
            found.unreported.push(Damage { tree, page, message: error.to_string() });
            self.any.store(true, Ordering::Release);
        }
    }

    /// Returns the findings since the last call.
    pub(crate) fn take(&self) -> Vec<Damage> {
        match self.any.swap(false, Ordering::Acquire) {
            true => std::mem::take(&mut self.found().unreported),
            false => Vec::new(),
        }
    }

    /// Forgets the pages that were reported, so that remaining damage is reported again.
    pub(crate) fn forget(&self) {
        let mut found = self.found();
        let unreported: BTreeSet<u64> = found.unreported.iter().map(|damage| damage.page).collect();
        found.pages = unreported;
    }
}
