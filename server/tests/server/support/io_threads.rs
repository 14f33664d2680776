//! Chooses the number of I/O threads of a test's members.
//!
//! The server's default depends on the machine's cores. Here it depends on the test's name, so about half of the tests
//! run with each value, the same ones on every machine. `TRILITH_IO_THREADS` sets it for all tests. A test that passes
//! the flag itself overrides both.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use trilith_testkit::IO_THREADS;

use super::WAIT_TIMEOUT;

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

/// Opens and closes one HTTP/2 connection. A new member serves its first connection on the core's thread, so a test
/// with one connection would never reach another thread.
pub fn pass_over_main_thread(address: SocketAddr) {
    if count() == 1 {
        return;
    }
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    // The client's preface, and an empty SETTINGS frame.
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").unwrap();
    // The server's first frame shows that a thread has taken the connection.
    socket.read_exact(&mut [0; 9]).unwrap();
}
