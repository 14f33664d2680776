//! Notifies systemd that the process is ready, for units with `Type=notify`.

use std::env;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Sends the notification. Does nothing if systemd has not asked for it, and logs an error if it fails.
pub fn ready() {
    let Some(name) = env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else { return };
    let notify = || -> io::Result<()> {
        // A leading @ means an abstract socket, whose name begins with a zero byte instead.
        let address = match name.as_encoded_bytes().strip_prefix(b"@") {
            Some(name) => SocketAddr::from_abstract_name(name)?,
            None => SocketAddr::from_pathname(&name)?,
        };
        UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address).map(drop)
    };
    if let Err(error) = notify() {
        log::error!(error:%; "failed to notify systemd for readiness");
    }
}
