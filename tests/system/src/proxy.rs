//! A TCP proxy in front of each peer port. It can disconnect any two members from each other, or delay their messages.
//!
//! Like a failed network, a cut is silent: connections stay open, and data waits until the cut ends. The header
//! `X-Server-From` of a connection's first request identifies the sender. Connections without it are never cut.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::Result;

/// The maximum size of a request's head.
const HEAD_BYTES_MAX: usize = 16 << 10;
const CHUNK_BYTES: usize = 64 << 10;

/// The current faults, by pairs of members.
#[derive(Debug, Default)]
struct Faults {
    cut: HashSet<(u64, u64)>,
    /// The delay of each chunk of data.
    slow: HashMap<(u64, u64), Duration>,
}

/// The links between members. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct Links(Rc<watch::Sender<Faults>>);

fn pair(a: u64, b: u64) -> (u64, u64) {
    (a.min(b), a.max(b))
}

impl Links {
    /// Blocks all data between two members.
    pub fn cut(&self, a: u64, b: u64) {
        self.0.send_modify(|faults| {
            faults.cut.insert(pair(a, b));
        });
    }

    /// Delays each chunk of data between two members.
    pub fn slow_down(&self, a: u64, b: u64, delay: Duration) {
        self.0.send_modify(|faults| {
            faults.slow.insert(pair(a, b), delay);
        });
    }

    /// Ends all faults, and delivers the data that has waited.
    pub fn heal(&self) {
        self.0.send_modify(|faults| *faults = Faults::default());
    }

    async fn wait_for_link(&self, a: u64, b: u64) -> Result<()> {
        self.0.subscribe().wait_for(|faults| !faults.cut.contains(&pair(a, b))).await?;
        let delay = self.0.borrow().slow.get(&pair(a, b)).copied();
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
        let (mut from_read, from_write) = from.into_split();
        let head = read_head(&mut from_read).await?;
        let sender = sender_of(&head).unwrap_or(id);
        self.wait_for_link(sender, id).await?;
        let to = TcpStream::connect(target).await?;
        to.set_nodelay(true)?;
        let (to_read, mut to_write) = to.into_split();
        to_write.write_all(&head).await?;
        tokio::select! {
            ended = self.forward(from_read, to_write, sender, id) => ended,
            ended = self.forward(to_read, from_write, sender, id) => ended,
        }
    }

    async fn forward(&self, mut from: OwnedReadHalf, mut to: OwnedWriteHalf, a: u64, b: u64) -> Result<()> {
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let len = from.read(&mut chunk).await?;
            if len == 0 {
                return Ok(());
            }
            self.wait_for_link(a, b).await?;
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
