//! Divides a long read into slices, between which its scheduler may pause or cancel it.
//!
//! The store reports its work here, and so needs to know no scheduler. A reader must hold no lock when it does.

use std::cell::{Cell, RefCell};

/// The work of a slice, in bytes of pages and values. It takes a few milliseconds.
pub const SLICE_BYTES: usize = 4 << 20;

type Scheduler = Box<dyn FnMut() -> bool>;

thread_local! {
    static LEFT_BYTES: Cell<usize> = const { Cell::new(SLICE_BYTES) };
    static SCHEDULER: RefCell<Option<Scheduler>> = const { RefCell::new(None) };
}

/// Runs a read, and calls `may_continue` after each of its slices.
pub fn run<T>(may_continue: impl FnMut() -> bool + 'static, read: impl FnOnce() -> T) -> T {
    /// Keeps the scheduler from canceling the thread's later work, even after a panic.
    struct Restore(Option<Scheduler>);

    impl Drop for Restore {
        fn drop(&mut self) {
            SCHEDULER.set(self.0.take());
        }
    }

    let _restore = Restore(SCHEDULER.replace(Some(Box::new(may_continue))));
    LEFT_BYTES.set(SLICE_BYTES);
    read()
}

/// Runs a short part of a read without a pause, because it holds memory that is not charged. Its work still counts.
pub fn without_pause<T>(part: impl FnOnce() -> T) -> T {
    let left = LEFT_BYTES.replace(usize::MAX);
    let output = part();
    LEFT_BYTES.set(left.saturating_sub(usize::MAX - LEFT_BYTES.get()));
    output
}

/// Counts work, and may wait for the next slice. Returns false if the read is canceled, which it never is outside of
/// [`run`]. A caller that cannot stop may ignore that: the next call asks the scheduler again.
#[inline]
pub fn spend(bytes: usize) -> bool {
    let left = LEFT_BYTES.get().saturating_sub(bytes);
    LEFT_BYTES.set(left);
    left > 0 || begin_next()
}

#[cold]
fn begin_next() -> bool {
    let continues = SCHEDULER.with_borrow_mut(|scheduler| scheduler.as_mut().is_none_or(|ask| ask()));
    if continues {
        LEFT_BYTES.set(SLICE_BYTES);
    }
    continues
}
