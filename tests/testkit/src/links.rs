//! A TCP proxy in front of each peer port. It cuts, delays or resets the connections between members.
//!
//! Like a failed network, a cut is silent: connections stay open, and data waits until the cut ends. The header
//! `X-Server-From` of a connection's first request identifies the sender. Without it, the connection counts as one
//! from the receiver to itself.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::grpc::Result;

/// The maximum size of a request's head.
const HEAD_BYTES_MAX: usize = 16 << 10;
const CHUNK_BYTES: usize = 64 << 10;
/// Ethernet's MTU.
const PACKET_BYTES_MAX: usize = 1500;

/// The current faults, by pairs of members.
#[derive(Debug, Default)]
struct Faults {
    cut: HashSet<(u64, u64)>,
    /// The first member cannot open a connection to the second.
    undialable: HashSet<(u64, u64)>,
    /// Chunks above [`PACKET_BYTES_MAX`] do not pass.
    small_packets: HashSet<(u64, u64)>,
    /// The same for the responses from these members' ports.
    small_responses: HashSet<u64>,
    /// The delay of each chunk of data.
    slow: HashMap<(u64, u64), Duration>,
}

/// The links between members. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct Links {
    faults: Arc<watch::Sender<Faults>>,
    /// Each id that is sent resets the connections from and to that member.
    reset: Arc<watch::Sender<u64>>,
    connections_reset: Arc<watch::Sender<usize>>,
}

fn pair(a: u64, b: u64) -> (u64, u64) {
    (a.min(b), a.max(b))
}

impl Links {
    /// Blocks all data between two members.
    pub fn cut(&self, a: u64, b: u64) {
        self.faults.send_modify(|faults| {
            faults.cut.insert(pair(a, b));
        });
    }

    /// Blocks the new connections from one member to another. Those in the other direction still work.
    pub fn block_dialing(&self, from: u64, to: u64) {
        self.faults.send_modify(|faults| {
            faults.undialable.insert((from, to));
        });
    }

    /// Like a wrong MTU, blocks the large chunks between two members, and the rest of their connections.
    pub fn block_large_packets(&self, a: u64, b: u64) {
        self.faults.send_modify(|faults| {
            faults.small_packets.insert(pair(a, b));
        });
    }

    /// Like [`Links::block_large_packets`], only for what a member sends on the connections that others open.
    pub fn block_large_responses(&self, id: u64) {
        self.faults.send_modify(|faults| {
            faults.small_responses.insert(id);
        });
    }

    /// Delays each chunk of data between two members.
    pub fn slow_down(&self, a: u64, b: u64, delay: Duration) {
        self.faults.send_modify(|faults| {
            faults.slow.insert(pair(a, b), delay);
        });
    }

    /// Ends all faults, and delivers the data that has waited.
    pub fn heal(&self) {
        self.faults.send_modify(|faults| *faults = Faults::default());
    }

    /// Closes the open connections from and to a member.
    pub fn reset(&self, id: u64) {
        self.reset.send_replace(id);
    }

    /// The number of connections that [`Links::reset`] has closed.
    pub fn connections_reset(&self) -> usize {
        *self.connections_reset.borrow()
    }

    /// Waits until a chunk of this length may pass.
    async fn wait_for_link(&self, a: u64, b: u64, len: usize) -> Result<()> {
        let link = pair(a, b);
        let is_blocked = |faults: &Faults| {
            faults.cut.contains(&link) || (len > PACKET_BYTES_MAX && faults.small_packets.contains(&link))
        };
        self.faults.subscribe().wait_for(|faults| !is_blocked(faults)).await?;
        let delay = self.faults.borrow().slow.get(&link).copied();
        if let Some(delay) = delay {
            tokio::time::sleep(delay).await;
        }
        Ok(())
    }

    /// Forwards connections from `listener` to the member `id` at `target`, until the runtime ends.
    pub async fn relay(self, listener: TcpListener, target: SocketAddr, id: u64) {
        while let Ok((from, _)) = listener.accept().await {
            let links = self.clone();
            // Both ends notice a broken connection themselves.
            tokio::task::spawn_local(async move { drop(links.connection(from, target, id).await) });
        }
    }

    async fn connection(&self, from: TcpStream, target: SocketAddr, id: u64) -> Result<()> {
        from.set_nodelay(true)?;
        let (mut from_read, from_write) = from.into_split();
        let head = read_head(&mut from_read).await?;
        let sender = sender_of(&head).unwrap_or(id);
        self.faults.subscribe().wait_for(|faults| !faults.undialable.contains(&(sender, id))).await?;
        self.wait_for_link(sender, id, head.len()).await?;
        let to = TcpStream::connect(target).await?;
        to.set_nodelay(true)?;
        let (to_read, mut to_write) = to.into_split();
        to_write.write_all(&head).await?;

        let mut reset = self.reset.subscribe();
        let is_reset =
            async { while reset.changed().await.is_ok() && ![sender, id].contains(&reset.borrow()) {} };
        tokio::select! {
            () = is_reset => {
                self.connections_reset.send_modify(|count| *count += 1);
                Ok(())
            }
            ended = self.forward(from_read, to_write, sender, id, false) => ended,
            ended = self.forward(to_read, from_write, sender, id, true) => ended,
        }
    }

    /// Forwards one direction of a connection from `a` to `b`.
    async fn forward(
        &self,
        mut from: OwnedReadHalf,
        mut to: OwnedWriteHalf,
        a: u64,
        b: u64,
        is_response: bool,
    ) -> Result<()> {
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let len = from.read(&mut chunk).await?;
            if len == 0 {
                return Ok(());
            }
            self.wait_for_link(a, b, len).await?;
            if is_response && len > PACKET_BYTES_MAX {
                self.faults.subscribe().wait_for(|faults| !faults.small_responses.contains(&b)).await?;
            }
            to.write_all(&chunk[..len]).await?;
        }
    }
}

/// Reads up to the end of the first request's head, possibly further.
async fn read_head(from: &mut OwnedReadHalf) -> Result<Vec<u8>> {
    let mut head = Vec::new();
    while !head.windows(4).any(|four| four == b"\r\n\r\n") {
        if head.len() > HEAD_BYTES_MAX || from.read_buf(&mut head).await? == 0 {
            return Err("the connection sent no complete request head".into());
        }
    }
    Ok(head)
}

fn sender_of(head: &[u8]) -> Option<u64> {
    let head = String::from_utf8_lossy(head);
    let named = head.lines().filter_map(|line| line.split_once(':'));
    let mut values = named.filter(|(name, _)| name.eq_ignore_ascii_case("x-server-from"));
    values.next().and_then(|(_, value)| u64::from_str_radix(value.trim(), 16).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sender_header_is_case_insensitive() {
        let head =
            b"GET /raft/stream/message/1 HTTP/1.1\r\nhost: a\r\nx-server-from: 8e9e05c52164694d\r\n\r\n";
        assert_eq!(sender_of(head), Some(0x8e9e_05c5_2164_694d));
        assert_eq!(sender_of(b"GET /version HTTP/1.1\r\nX-Server-From: zz\r\n\r\n"), None);
        assert_eq!(sender_of(b"GET /version HTTP/1.1\r\n\r\n"), None);
    }
}
