//! Raises the soft limit of open files to the hard limit, as Go does in every program. Child processes get the
//! original limit, because some programs cannot handle descriptors above 1,023.

use std::io;
use std::process::{Child, Command};
use std::sync::OnceLock;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

static ORIGINAL: OnceLock<Rlimit> = OnceLock::new();

pub(crate) fn raise_limit() {
    let original = *ORIGINAL.get_or_init(|| getrlimit(Resource::Nofile));
    // If the limit stays, opening one file too many reports it.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: original.maximum, ..original });
}

/// Starts a program with the original limit. This process has that limit meanwhile: setting it only in the child needs
/// unsafe code, and the commands that start programs have few files open.
pub(crate) fn spawn(command: &mut Command) -> io::Result<Child> {
    let Some(original) = ORIGINAL.get() else { return command.spawn() };
    // If this fails, the child inherits the higher limit.
    let _ = setrlimit(Resource::Nofile, *original);
    let child = command.spawn();
    raise_limit();
    child
}
