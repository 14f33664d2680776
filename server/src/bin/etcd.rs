//! The binary `etcd`. It runs the server, and contains the parts that need unsafe code: signals, the allocator, and
//! samples for profiles.
//!
//! Go programs ignore some signals that end other processes, and scripts rely on that: a common logrotate rule sends
//! SIGUSR1 to etcd. So this process ignores the same signals. After a signal has stopped the member, the process ends
//! by that signal, as etcd does.
//!
//! By default, mimalloc returns freed memory to the system on the thread that allocates next. That was mostly the
//! thread that answers clients, and it took 40 ms to return the hundreds of megabytes that a checkpoint had freed. So
//! a separate thread returns memory once a second.
//!
//! mimalloc also keeps blocks of up to 512 KiB in pages of 4 MiB, for each thread and size. Under many large requests,
//! that doubled the resident set. So close to a small memory limit, each large block is mapped by itself, at the cost
//! of page faults. Close to any limit, memory is measured and returned more often.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout};
use std::convert::Infallible;
use std::ffi::{c_int, c_long, c_void};
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::ptr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use mimalloc::MiMalloc;
use rustix::process::{Signal, getpid, kill_process};
use trilith_process::memory;
use trilith_process::profiles::{self, CallStack, Signals};
use trilith_server::run::End;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// The number of `mi_option_purge_delay`: milliseconds after which an allocating thread returns free memory.
const PURGE_DELAY_OPTION: c_int = 15;
/// A delay so long that only the separate thread returns memory, in milliseconds.
const PURGE_DELAY_MS: c_long = 86_400_000;
/// How often that thread returns memory.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);
/// How many times as often it does so close to the memory limit.
const FREQUENT_PURGES: u32 = 50;
/// The process checks this often between two purges whether it has come close to its limit.
const CHECKS_PER_PURGE: u32 = 10;
/// No burst takes this much memory between two purges, so a process that has it left needs no checks.
const AMPLE_HEADROOM_BYTES: u64 = 4 << 30;
/// The smallest block that is mapped by itself while memory is tight.
const LARGE_BLOCK_BYTES: usize = 64 << 10;
/// mimalloc maps a block by itself if its alignment exceeds `MI_PAGE_MAX_OVERALLOC_ALIGN`, and unmaps it when it is
/// freed.
const OWN_MAPPING_ALIGN: usize = 128 << 10;
/// `prctl` demands zeros for the arguments that an operation does not take.
const UNUSED: c_long = 0;

/// Signals that end a process by default, but not a Go program.
const IGNORED_SIGNALS: [Signal; 9] = [
    Signal::USR1,
    Signal::USR2,
    Signal::ALARM,
    Signal::XCPU,
    Signal::XFSZ,
    Signal::VTALARM,
    Signal::PROF,
    Signal::IO,
    Signal::POWER,
];
/// The real-time signals that a Go program ignores as well.
const IGNORED_REAL_TIME: RangeInclusive<c_int> = 35..=64;

/// Return values for the unwinder: continue, and stop.
const NO_REASON: c_int = 0;
const END_OF_STACK: c_int = 5;

/// An address in the main thread's stack, outside of the frames of all functions that `main` calls.
static MAIN_STACK_END: AtomicUsize = AtomicUsize::new(0);

static IS_TIGHT: AtomicBool = AtomicBool::new(false);

unsafe extern "C" {
    fn mi_option_set(option: c_int, value: c_long);
    fn mi_collect(force: bool);
    fn _Unwind_Backtrace(
        visit: extern "C" fn(*mut c_void, *mut c_void) -> c_int,
        argument: *mut c_void,
    ) -> c_int;
    fn _Unwind_GetIP(frame: *mut c_void) -> usize;
}

fn main() -> ExitCode {
    let stack_marker = 0u64;
    MAIN_STACK_END.store((&raw const stack_marker).addr(), Ordering::Relaxed);

    for number in IGNORED_SIGNALS.map(Signal::as_raw).into_iter().chain(IGNORED_REAL_TIME) {
        // SAFETY: no handler runs, and there are no other threads yet.
        unsafe { libc::signal(number, libc::SIG_IGN) };
    }

    if let Err(error) = trilith_process::signals::exit_on_signals_if_first_process() {
        eprintln!("{error}");
        return ExitCode::FAILURE;
    }

    // SAFETY: it may not be called while other threads allocate, and there are none yet.
    unsafe { mi_option_set(PURGE_DELAY_OPTION, PURGE_DELAY_MS) };
    // Transparent huge pages add 15 to 35 MB to the resident set. A kernel that refuses this only costs memory.
    // SAFETY: the call takes only numbers.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, c_long::from(true), UNUSED, UNUSED, UNUSED) };
    let purger = std::thread::Builder::new().name("memory".to_owned()).spawn(manage_memory);
    if let Err(error) = purger {
        eprintln!("failed to start a thread: {error}");
        return ExitCode::FAILURE;
    }

    profiles::set_signals(Signals { set_timer, interrupt });
    match trilith_server::run::main(std::env::args_os().skip(1), std::env::vars_os()) {
        End::Exit(code) => code,
        End::Signal(cause) => exit_by_signal(cause),
        End::Restart => {
            let Err(error) = restart();
            eprintln!("etcd: cannot restart: {error}; start the member again, and it repairs itself");
            ExitCode::FAILURE
        }
    }
}

/// Replaces the process with a new run of its program.
fn restart() -> io::Result<Infallible> {
    let mut args = std::env::args_os();
    Err(Command::new(std::env::current_exe()?).arg0(args.next().unwrap_or_default()).args(args).exec())
}

/// Returns free memory to the system, and follows the memory limit. Its thread keeps the normal priority, because it
/// is needed most while clients use all cores.
fn manage_memory() {
    loop {
        let limit = memory::limit();
        if let Some(is_tight) = measure_tightness(limit) {
            IS_TIGHT.store(is_tight, Ordering::Relaxed);
        }

        let is_hurried = needs_frequent_purges(limit);
        let purges = if is_hurried { FREQUENT_PURGES } else { 1 };
        for _ in 0..purges {
            // Right after a purge, free memory does not count as used.
            if let Some(limit) = limit {
                memory::follow(limit);
            }
            if is_hurried {
                std::thread::sleep(PURGE_INTERVAL / purges);
            } else {
                sleep_unless_near_limit(limit);
            }
            // SAFETY: any thread may call it at any time.
            unsafe { mi_collect(true) };
        }
    }
}

fn measure_tightness(limit: Option<u64>) -> Option<bool> {
    Some(memory::is_tight(memory::resident()?, limit?))
}

/// Whether the process is close to its limit, however large that is.
fn needs_frequent_purges(limit: Option<u64>) -> bool {
    measure_tightness(limit) == Some(true)
        || limit.and_then(memory::headroom).is_some_and(memory::is_near_limit)
}

/// Waits for the next purge, or until the process is close to its limit. A burst can cross that between two purges.
fn sleep_unless_near_limit(limit: Option<u64>) {
    if limit.and_then(memory::headroom).is_none_or(|bytes| bytes > AMPLE_HEADROOM_BYTES) {
        return std::thread::sleep(PURGE_INTERVAL);
    }

    for _ in 0..CHECKS_PER_PURGE {
        std::thread::sleep(PURGE_INTERVAL / CHECKS_PER_PURGE);
        if needs_frequent_purges(limit) {
            return;
        }
    }
}

/// Ends the process by a signal. The first process of a container ignores its own signals, so it exits instead.
fn exit_by_signal(cause: Signal) -> ExitCode {
    if !getpid().is_init() {
        // SAFETY: this restores the default action and installs no handler.
        unsafe { libc::signal(cause.as_raw(), libc::SIG_DFL) };
        // This fails only if the process may not signal itself. Then it exits normally.
        let _ = kill_process(getpid(), cause);
    }
    ExitCode::SUCCESS
}

/// mimalloc, with reports to the heap profiler while that is enabled.
struct Allocator;

// SAFETY: mimalloc upholds the contract of an allocator. The profiler only reads addresses, and does not panic.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `GlobalAlloc`, which is also mimalloc's, here and below.
        let memory = unsafe { MiMalloc.alloc(placed(layout)) };
        if profiles::counts_allocations() {
            profiles::allocated(memory.addr(), layout.size(), capture_stack);
        }
        memory
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        let memory = unsafe { MiMalloc.alloc_zeroed(placed(layout)) };
        if profiles::counts_allocations() {
            profiles::allocated(memory.addr(), layout.size(), capture_stack);
        }
        memory
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        if profiles::counts_allocations() {
            profiles::freed(memory.addr());
        }
        // SAFETY: as above.
        unsafe { MiMalloc.dealloc(memory, layout) };
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if let Ok(resized) = Layout::from_size_align(size, layout.align())
            && placed(resized) != resized
        {
            // SAFETY: as above. The two blocks are distinct, and both have the copied size.
            unsafe {
                let moved = self.alloc(resized);
                if !moved.is_null() {
                    ptr::copy_nonoverlapping(memory, moved, size.min(layout.size()));
                    self.dealloc(memory, layout);
                }
                return moved;
            }
        }

        // Another thread may get the old memory before this returns.
        if profiles::counts_allocations() {
            profiles::freed(memory.addr());
        }
        // SAFETY: as above.
        let memory = unsafe { MiMalloc.realloc(memory, layout, size) };
        if profiles::counts_allocations() {
            profiles::allocated(memory.addr(), size, capture_stack);
        }
        memory
    }
}

/// The layout to request from mimalloc: while memory is tight, a large block gets a mapping of its own. The changed
/// alignment does not matter later, because mimalloc frees a block by its address alone.
fn placed(layout: Layout) -> Layout {
    if layout.size() >= LARGE_BLOCK_BYTES && IS_TIGHT.load(Ordering::Relaxed) {
        return layout.align_to(OWN_MAPPING_ALIGN).unwrap_or(layout);
    }
    layout
}

/// Records the call stack of the current thread.
fn capture_stack(calls: &mut CallStack) {
    // SAFETY: `calls` outlives the call, only `visit` uses it, and the unwinder calls nothing but `visit`.
    unsafe { _Unwind_Backtrace(visit, ptr::from_mut(calls).cast()) };
}

extern "C" fn visit(frame: *mut c_void, calls: *mut c_void) -> c_int {
    // SAFETY: the unwinder passes its own frame, and what `capture_stack` gave it.
    let (calls, instruction) = unsafe { (&mut *calls.cast::<CallStack>(), _Unwind_GetIP(frame)) };
    if calls.push(instruction) { NO_REASON } else { END_OF_STACK }
}

/// Starts a timer that sends SIGPROF to a running thread each time the process has used this much CPU time. Zero stops
/// it.
fn set_timer(time: Duration) -> io::Result<()> {
    handle_interrupts()?;
    let time = libc::timeval { tv_sec: time.as_secs() as _, tv_usec: time.subsec_micros().into() };
    let timer = libc::itimerval { it_interval: time, it_value: time };
    // SAFETY: the call only reads `timer`. With a null pointer, it does not write the old timer.
    check(unsafe { libc::setitimer(libc::ITIMER_PROF, &timer, ptr::null_mut()) })
}

/// Sends SIGPROF to a thread.
fn interrupt(thread: u32) -> io::Result<()> {
    handle_interrupts()?;
    let process = getpid().as_raw_nonzero().get();
    // SAFETY: the handler is installed, and a thread that no longer exists is an error.
    check(unsafe { libc::syscall(libc::SYS_tgkill, process, thread, libc::SIGPROF) } as c_int)
}

fn check(result: c_int) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Installs the handler of SIGPROF. System calls that it interrupts are restarted if the kernel supports that.
fn handle_interrupts() -> io::Result<()> {
    // SAFETY: zero is a valid value for each field of the structure.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    action.sa_sigaction = on_interrupt as extern "C" fn(_, _, _) as usize;
    action.sa_flags = libc::SA_SIGINFO | libc::SA_RESTART;
    // SAFETY: the handler has the signature that belongs to SA_SIGINFO, and may run between any two instructions: it
    // takes no lock, allocates nothing and leaves `errno` as it is.
    check(unsafe { libc::sigaction(libc::SIGPROF, &action, ptr::null_mut()) })
}

extern "C" fn on_interrupt(_signal: c_int, _info: *mut libc::siginfo_t, context: *mut c_void) {
    // SAFETY: the kernel passes the thread's context, which lives as long as the handler runs.
    let (instruction, registers) = registers(unsafe { &*context.cast() });
    // SAFETY: both only return the identity of the current thread.
    let (thread, descriptor) = unsafe { (libc::gettid(), libc::pthread_self() as usize) };
    // C libraries store a thread's descriptor at the outer end of its stack, except for the main thread.
    let begin = registers[profiles::STACK_POINTER] as usize;
    let end = if descriptor > begin { descriptor } else { MAIN_STACK_END.load(Ordering::Relaxed) };
    let stack = (begin..end).step_by(size_of::<u64>()).map(|address| {
        // SAFETY: a stack is readable from the stack pointer to its end, and its thread is in this handler.
        unsafe { ptr::with_exposed_provenance::<u64>(address).read_volatile() }
    });
    profiles::interrupted(thread as u32, instruction, registers, stack);
}

/// The address of the next instruction, and registers by their numbers in DWARF.
#[cfg(target_arch = "x86_64")]
fn registers(context: &libc::ucontext_t) -> (u64, [u64; profiles::REGISTERS]) {
    use libc::{REG_R8, REG_R9, REG_R10, REG_R11, REG_R12, REG_R13, REG_R14, REG_R15};
    use libc::{REG_RAX, REG_RBP, REG_RBX, REG_RCX, REG_RDI, REG_RDX, REG_RIP, REG_RSI, REG_RSP};
    const NUMBERS: [c_int; 16] = [
        REG_RAX, REG_RDX, REG_RCX, REG_RBX, REG_RSI, REG_RDI, REG_RBP, REG_RSP, REG_R8, REG_R9, REG_R10,
        REG_R11, REG_R12, REG_R13, REG_R14, REG_R15,
    ];
    let all = &context.uc_mcontext.gregs;
    let register = |number| NUMBERS.get(number).map_or(0, |at: &c_int| all[*at as usize] as u64);
    (all[REG_RIP as usize] as u64, std::array::from_fn(register))
}

/// The address of the next instruction, and registers by their numbers in DWARF.
#[cfg(target_arch = "aarch64")]
fn registers(context: &libc::ucontext_t) -> (u64, [u64; profiles::REGISTERS]) {
    let machine = &context.uc_mcontext;
    let register = |number| machine.regs.get(number).copied().unwrap_or(machine.sp);
    (machine.pc, std::array::from_fn(register))
}

/// On other architectures the register numbers are not known, so profiles show no functions.
#[cfg(not(any(target_arch = "aarch64", target_arch = "x86_64")))]
fn registers(_context: &libc::ucontext_t) -> (u64, [u64; profiles::REGISTERS]) {
    // This stack pointer is above all stacks, so no stack is copied.
    (0, [u64::MAX; profiles::REGISTERS])
}
