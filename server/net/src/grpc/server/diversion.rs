//! Sends the clients of a port to other servers, while the port stays open for probes and operators.
//!
//! All clients leave a server whose connections fail, but few leave one that returns errors. So a diversion ends the
//! open connections, as an exit would, and new gRPC connections never become ready: gRPC libraries wait for the
//! server's settings before they send a call, and the port withholds these until it has a request. HTTP clients such
//! as curl and Prometheus do not wait, so they get through.
//!
//! None of this needs the thread that serves gRPC, which may be blocked.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::cork::WeakCorked;
use crate::tls::Stream;

/// How long the first request may follow the client's preface. That takes no round trip.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_millis(250);
/// Limits the frames before the first request.
const OPENING_BYTES_MAX: usize = 4 << 10;
const PREFACE_BYTES: usize = 24;
const FRAME_HEAD_BYTES: usize = 9;
const HEADERS_FRAME: u8 = 1;

/// The switch that diverts clients. Clones share it, and any thread may use it.
#[derive(Debug, Clone, Default)]
pub struct Diversion(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    reason: watch::Sender<Option<&'static str>>,
    /// The HTTP/2 connections, including some that have ended.
    connections: Mutex<Vec<WeakCorked<Stream>>>,
}

impl Diversion {
    /// Why clients are diverted. None while they are served.
    pub fn reason(&self) -> Option<&'static str> {
        *self.0.reason.borrow()
    }

    /// Begins a diversion or changes its reason. None ends it.
    pub fn set(&self, reason: Option<&'static str>) {
        // Only a beginning wakes the connections.
        let begins = |old: &mut Option<_>| std::mem::replace(old, reason).is_none() && reason.is_some();
        if self.0.reason.send_if_modified(begins) {
            let connections = std::mem::take(&mut *self.connections());
            connections.iter().for_each(|connection| connection.with_socket(Stream::sever));
        }
    }

    /// Completes when the next diversion begins.
    pub(super) async fn begins(&self) {
        // This cannot fail: `self` keeps the sender alive.
        let _ = self.0.reason.subscribe().changed().await;
    }

    /// Ends a connection as soon as clients are diverted, which may be now.
    pub(super) fn register(&self, connection: WeakCorked<Stream>) {
        let mut connections = self.connections();
        if self.reason().is_some() {
            return connection.with_socket(Stream::sever);
        }

        if connections.len() == connections.capacity() {
            connections.retain(WeakCorked::is_open);
            // Keeps the next pruning far enough away.
            let open = connections.len();
            connections.reserve(open);
        }
        connections.push(connection);
    }

    fn connections(&self) -> MutexGuard<'_, Vec<WeakCorked<Stream>>> {
        self.0.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether an HTTP/2 client sends a request without waiting for the server. If so, its input is left unread.
pub(super) async fn asks_first(stream: &mut Stream) -> bool {
    let read_opening = async {
        let (mut bytes, mut end) = (Vec::new(), PREFACE_BYTES + FRAME_HEAD_BYTES);
        while end <= OPENING_BYTES_MAX {
            let start = bytes.len();
            bytes.resize(end, 0);
            stream.read_exact(&mut bytes[start..]).await.ok()?;

            let head = &bytes[end - FRAME_HEAD_BYTES..];
            if head[3] == HEADERS_FRAME {
                return Some(bytes);
            }
            end += u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize + FRAME_HEAD_BYTES;
        }
        None
    };

    let Ok(Some(opening)) = timeout(FIRST_REQUEST_TIMEOUT, read_opening).await else { return false };
    stream.put_back(opening.into());
    true
}
