//! Lets the gateway's calls find the holder of their HTTP/2 connection, beyond the pipe that they pass through.
//!
//! One such connection can have any number of calls. If each had a holder of its own, the connection would look like
//! many small clients, and others would pay for it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use trilith_rpc::lasting::LastingHolder;

fn holders() -> MutexGuard<'static, BTreeMap<u64, LastingHolder>> {
    static HOLDERS: Mutex<BTreeMap<u64, LastingHolder>> = Mutex::new(BTreeMap::new());
    HOLDERS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// [`find`] returns the holder for `id` until this is dropped.
#[derive(Debug)]
pub(super) struct SharedHolder {
    pub(super) id: u64,
}

impl SharedHolder {
    pub(super) fn new(holder: LastingHolder) -> SharedHolder {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        holders().insert(id, holder);
        SharedHolder { id }
    }
}

impl Drop for SharedHolder {
    fn drop(&mut self) {
        holders().remove(&self.id);
    }
}

pub(super) fn find(id: u64) -> Option<LastingHolder> {
    holders().get(&id).cloned()
}
