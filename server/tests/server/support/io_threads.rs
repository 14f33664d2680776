//! Chooses the number of I/O threads of a test's members.
//!
//! The server's default depends on the machine's cores. Here it depends on the test's name, so about half of the tests
//! run with each value, the same ones on every machine. `TRILITH_IO_THREADS` sets it for all tests. A test that passes
//! the flag itself overrides both.

use trilith_testkit::IO_THREADS;

/// The number of I/O threads of the running test.
fn count() -> usize {
    if let Ok(count) = std::env::var("TRILITH_IO_THREADS") {
        return count.parse().expect("TRILITH_IO_THREADS is a number");
    }
    // The test harness names each thread after its test.
    let sum: usize = std::thread::current().name().unwrap_or_default().bytes().map(usize::from).sum();
    IO_THREADS[sum % IO_THREADS.len()]
}

/// The flag for a member of the running test. Prints it, so that the output of a failed test has it.
pub fn flag() -> String {
    let flag = format!("--trilith-io-threads={}", count());
    println!("starting a member with {flag}");
    flag
}
