//! Interrupts threads with a signal, and copies their registers and stacks.
//!
//! The signal handler may run between any two instructions, also inside the allocator or the system's unwinder. So it
//! takes no lock and allocates nothing: it only copies. The call stacks are computed from the copies later.

use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use super::unwind::{REGISTERS, Thread};

/// Number of copies that can wait to be collected. Kernel clocks tick at most 1000 times per second, so these last for
/// 32 ms.
const SLOTS_MAX: usize = 32;
/// Words of a stack that are copied: 256 KiB. Calls further out are missing from profiles.
const STACK_WORDS_MAX: usize = 32_768;

/// States of a slot: free, being written by a signal handler, and ready to be collected.
const FREE: usize = 0;
const WRITING: usize = 1;
const READY: usize = 2;

/// A copy of a thread.
struct Slot {
    state: AtomicUsize,
    thread: AtomicU64,
    instruction: AtomicU64,
    registers: [AtomicU64; REGISTERS],
    words: AtomicUsize,
    stack: [AtomicU64; STACK_WORDS_MAX],
}

static SLOTS: [Slot; SLOTS_MAX] = [const {
    Slot {
        state: AtomicUsize::new(FREE),
        thread: AtomicU64::new(0),
        instruction: AtomicU64::new(0),
        registers: [const { AtomicU64::new(0) }; REGISTERS],
        words: AtomicUsize::new(0),
        stack: [const { AtomicU64::new(0) }; STACK_WORDS_MAX],
    }
}; SLOTS_MAX];
static SLOTS_USED: AtomicUsize = AtomicUsize::new(0);

/// Functions that interrupt threads. They need unsafe code, so the binary provides them. The signal handler must call
/// [`interrupted`].
#[derive(Debug, Clone, Copy)]
pub struct Signals {
    /// Starts a timer that interrupts a running thread each time the process has used this much CPU time. Zero stops
    /// it.
    pub set_timer: fn(Duration) -> io::Result<()>,
    /// Interrupts the thread with this id once.
    pub interrupt: fn(u32) -> io::Result<()>,
}

static SIGNALS: OnceLock<Signals> = OnceLock::new();
static IN_USE: AtomicBool = AtomicBool::new(false);

/// Provides the functions that interrupt threads. Must be called once.
pub fn set_signals(signals: Signals) {
    // A second call would provide the same functions.
    let _ = SIGNALS.set(signals);
}

/// Copies an interrupted thread: its id, the address of its next instruction, its registers by DWARF number, and the
/// words of its stack from the stack pointer on. The signal handler calls this.
pub fn interrupted(
    thread: u32,
    instruction: u64,
    registers: [u64; REGISTERS],
    stack: impl Iterator<Item = u64>,
) {
    let slot = &SLOTS[SLOTS_USED.fetch_add(1, Ordering::Relaxed) % SLOTS_MAX];
    // If no slot is free, the copy is lost.
    if slot.state.compare_exchange(FREE, WRITING, Ordering::Acquire, Ordering::Relaxed).is_err() {
        return;
    }

    slot.thread.store(thread.into(), Ordering::Relaxed);
    slot.instruction.store(instruction, Ordering::Relaxed);
    slot.registers.iter().zip(registers).for_each(|(to, register)| to.store(register, Ordering::Relaxed));
    let copied = slot.stack.iter().zip(stack).map(|(to, word)| to.store(word, Ordering::Relaxed));
    slot.words.store(copied.count(), Ordering::Relaxed);
    slot.state.store(READY, Ordering::Release);
}

/// The exclusive right to interrupt threads, until it is dropped.
pub(super) struct Interrupter(&'static Signals);

impl Interrupter {
    /// None while another profile is running.
    pub(super) fn take() -> Option<Interrupter> {
        let signals = SIGNALS.get()?;
        if IN_USE.swap(true, Ordering::Acquire) {
            return None;
        }
        let interrupter = Interrupter(signals);
        // Discards samples that arrived after the previous profile had ended.
        interrupter.threads().for_each(drop);
        Some(interrupter)
    }

    pub(super) fn set_timer(&self, time: Duration) -> io::Result<()> {
        (self.0.set_timer)(time)
    }

    pub(super) fn interrupt(&self, thread: u32) -> io::Result<()> {
        (self.0.interrupt)(thread)
    }

    /// Collects the copies of threads.
    pub(super) fn threads(&self) -> impl Iterator<Item = Thread> {
        SLOTS.iter().filter(|slot| slot.state.load(Ordering::Acquire) == READY).map(|slot| {
            let load = |word: &AtomicU64| word.load(Ordering::Relaxed);
            let thread = Thread {
                id: load(&slot.thread) as u32,
                instruction: load(&slot.instruction),
                registers: std::array::from_fn(|number| load(&slot.registers[number])),
                stack: slot.stack[..slot.words.load(Ordering::Relaxed)].iter().map(load).collect(),
            };
            slot.state.store(FREE, Ordering::Release);
            thread
        })
    }
}

impl Drop for Interrupter {
    fn drop(&mut self) {
        // Stopping a timer does not fail.
        let _ = self.set_timer(Duration::ZERO);
        IN_USE.store(false, Ordering::Release);
    }
}
