//! Free ports on the loopback interface for servers that tests start.
//!
//! Each address is handed out once per process. Ports that the operating system picks (port 0) are unsuitable: it also
//! gives them to outgoing connections, so another process may take one before the server binds it.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicU32, Ordering};

/// Above the well-known ports, and below those that Linux gives to outgoing connections (from 32,768).
const FIRST: u32 = 10_000;
const COUNT: u32 = 10_000;

static TAKEN: AtomicU32 = AtomicU32::new(0);

/// An address on 127.0.0.1 that no process listens on. Panics if all are in use.
pub fn free_address() -> SocketAddr {
    // Concurrent test processes start at different ports.
    let begin = std::process::id().wrapping_mul(617);
    for _ in 0..COUNT {
        let at = begin.wrapping_add(TAKEN.fetch_add(1, Ordering::Relaxed)) % COUNT;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, (FIRST + at) as u16));
        // Probes with a connection, not a listener: a child process that another thread is just starting would inherit
        // the listener and keep the port busy.
        if TcpStream::connect(address).is_err() {
            return address;
        }
    }
    panic!("ports {FIRST} to {} are all taken", FIRST + COUNT - 1);
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn no_address_comes_twice_or_from_the_ports_of_connections() {
        let listener = TcpListener::bind(free_address()).unwrap();
        let many: HashSet<SocketAddr> = (0..500).map(|_| free_address()).collect();
        assert_eq!(many.len(), 500);
        assert!(!many.contains(&listener.local_addr().unwrap()));
        assert!(many.iter().all(|address| (10_000..20_000).contains(&address.port())));
    }
}
