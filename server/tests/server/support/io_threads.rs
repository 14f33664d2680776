//! Chooses the number of I/O threads of a test's members.
//!
//! The server's default depends on the machine's cores. Here it depends on the test's name, so about half of the tests
//! run with each value, the same ones on every machine. `TRILITH_IO_THREADS` sets it for all tests. A test that passes
//! the flag itself overrides both.

use trilith_testkit::IO_THREADS;

/// The number for a member of the running test. Prints it, so that the output of a failed test has it.
pub fn count() -> usize {
    // The test harness names each thread after its test.
    let sum: usize = std::thread::current().name().unwrap_or_default().bytes().map(usize::from).sum();
    let count = match std::env::var("TRILITH_IO_THREADS") {
        Ok(count) => count.parse().expect("TRILITH_IO_THREADS is a number"),
        Err(_) => IO_THREADS[sum % IO_THREADS.len()],
    };
    println!("a member gets --trilith-io-threads={count}");
    count
}

/// [`count`] as a flag.
pub fn flag() -> String {
    format!("--trilith-io-threads={}", count())
}
