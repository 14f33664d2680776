//! Test support: the members of this crate's binary, and shorthands for calling them.
#![allow(unreachable_pub, reason = "a module of test binaries")]

mod client;
pub mod cluster;
pub mod io_threads;
pub mod peers;

use std::path::{Path, PathBuf};
use std::pin::{Pin, pin};
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use trilith_testkit::{Launcher, TempDir, free_address, real_etcd};

#[allow(unused_imports, reason = "some test binaries do not name them")]
pub use {
    client::{Client, Stream},
    trilith_testkit::grpc::frame,
    trilith_testkit::member::{Member, TERMINATED, spawn_command},
};

/// The limit on any wait. Generous, because the machine may be busy.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit on a whole test, which only ends one that hangs. Some take half a minute of CPU time.
const TEST_TIMEOUT: Duration = Duration::from_secs(400);

/// The server under test: cargo's build for this test, unless `TRILITH_PROFILE` names another profile. Only
/// cargo's build can have failpoints, so their tests always use it.
pub fn etcd_binary() -> PathBuf {
    let built = Path::new(env!("CARGO_BIN_EXE_etcd"));
    match std::env::var_os("TRILITH_PROFILE") {
        Some(profile) if env!("CARGO_CRATE_NAME") != "failpoints" => {
            built.parent().unwrap().with_file_name(profile).join("etcd")
        }
        _ => built.to_owned(),
    }
}

/// A temporary path that does not exist yet, so that the member creates the directory with its own permissions.
pub fn new_data_dir(name: &str) -> TempDir {
    let dir = TempDir::new(name);
    std::fs::remove_dir(&dir).unwrap();
    dir
}

/// Starts a member on a data directory, without waiting until it is ready.
pub fn spawn(dir: &Path, flags: &[&str]) -> Member {
    spawn_with(dir, flags, &[])
}

/// Like [`spawn`], with environment variables.
pub fn spawn_with(dir: &Path, flags: &[&str], env: &[(&str, &str)]) -> Member {
    let address = free_address();
    let mut command = Launcher::new(etcd_binary(), dir, address).without_peers();
    command.envs(env.iter().copied()).arg(io_threads::flag()).args(flags);
    spawn_command(command, address)
}

/// Starts a real etcd as a single member and waits until it serves.
pub fn start_real_etcd(dir: &Path, flags: &[String]) -> Member {
    let client = free_address();
    let mut command = Launcher::new(real_etcd("etcd").unwrap(), dir, client).alone(free_address());
    command.args(flags);
    let member = spawn_command(command, client);
    member.wait_until_ready();
    member
}

/// Starts a member and waits until it serves.
pub fn start(dir: &Path, flags: &[&str]) -> Member {
    let member = spawn(dir, flags);
    member.wait_until_ready();
    member
}

/// Raises this process's limit on open files. Several tests hold hundreds of sockets each, and together they would
/// exceed the usual soft limit of 1024.
pub fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
}

/// Runs a test's client side.
pub fn block_on<T>(test: impl Future<Output = T>) -> T {
    block_on_dyn(pin!(test))
}

/// With a trait object, the runtime is compiled once for each kind of result, and not for each of hundreds of tests.
fn block_on_dyn<T>(test: Pin<&mut dyn Future<Output = T>>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::LocalSet::new()
        .block_on(&runtime, async { tokio::time::timeout(TEST_TIMEOUT, test).await.expect("the test ends") })
}
