//! Finds out which optional system calls the process survives. This file contains unsafe code.
//!
//! A seccomp filter may answer a call by killing the process, as systemd's `SystemCallFilter=` does by default. A
//! process can neither read its filters nor catch that signal. So a child, which inherits them, makes the call first.
#![allow(unsafe_code)]

use std::ffi::c_long;
use std::io;
use std::sync::LazyLock;

/// Every argument of a probe. With zeros, each call fails or affects only the child.
const ZERO: c_long = 0;

/// A system call that etcd does not make, and that Trilith can do without.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OptionalCall {
    /// The three calls of io_uring(7).
    IoUring,
    /// setpriority(2).
    SetPriority,
    /// posix_fadvise(2).
    Fadvise,
    /// preadv2(2).
    Preadv2,
    /// memfd_create(2).
    MemfdCreate,
}

/// All calls are probed at the first use of any, while the process is small and cheap to copy.
static FATAL_CALLS: LazyLock<Vec<OptionalCall>> = LazyLock::new(|| {
    let may_be_filtered = may_be_filtered();
    OptionalCall::ALL.into_iter().filter(|call| may_be_filtered && !child_survives(call.numbers())).collect()
});

impl OptionalCall {
    const ALL: [OptionalCall; 5] =
        [Self::IoUring, Self::SetPriority, Self::Fadvise, Self::Preadv2, Self::MemfdCreate];

    /// Succeeds if the call does not end the process. It may still fail.
    pub fn check(self) -> io::Result<()> {
        match FATAL_CALLS.contains(&self) {
            true => Err(io::Error::new(io::ErrorKind::PermissionDenied, "a seccomp filter forbids it")),
            false => Ok(()),
        }
    }

    fn numbers(self) -> &'static [c_long] {
        match self {
            Self::IoUring => {
                &[libc::SYS_io_uring_setup, libc::SYS_io_uring_register, libc::SYS_io_uring_enter]
            }
            Self::SetPriority => &[libc::SYS_setpriority],
            Self::Fadvise => &[libc::SYS_fadvise64],
            Self::Preadv2 => &[libc::SYS_preadv2],
            Self::MemfdCreate => &[libc::SYS_memfd_create],
        }
    }
}

fn may_be_filtered() -> bool {
    let Ok(status) = std::fs::read_to_string("/proc/self/status") else { return true };
    status.lines().filter_map(|line| line.strip_prefix("Seccomp:")).any(|mode| mode.trim() != "0")
}

/// Whether a child process makes these calls and exits normally. False if there can be no child.
fn child_survives(calls: &[c_long]) -> bool {
    // Unlike the child of fork(2), this one sends no SIGCHLD. So its status is kept even if that signal is ignored.
    // SAFETY: without flags, the child gets a copy of the memory. It makes only raw system calls and never returns,
    // so it needs no lock that another thread held.
    let child = unsafe { libc::syscall(libc::SYS_clone, ZERO, ZERO, ZERO, ZERO, ZERO) } as libc::pid_t;
    if child == 0 {
        // SAFETY: the calls get no pointers other than null.
        unsafe {
            // A killed child must leave no core dump.
            libc::prctl(libc::PR_SET_DUMPABLE, ZERO, ZERO, ZERO, ZERO);
            for call in calls {
                libc::syscall(*call, ZERO, ZERO, ZERO, ZERO, ZERO, ZERO);
            }
            libc::_exit(0);
        }
    }
    if child < 0 {
        return false;
    }

    let mut status = 0;
    // SAFETY: the pointer is valid during the call.
    while unsafe { libc::waitpid(child, &raw mut status, libc::__WALL) } < 0 {
        if io::Error::last_os_error().kind() != io::ErrorKind::Interrupted {
            return false;
        }
    }
    libc::WIFEXITED(status)
}
