//! Keeps the response data that a call has not read at its real size.
//!
//! A frame in h2 is a slice of a read buffer, which also has the frames of other calls. The window limits only the
//! slices, so a stalled call with small messages could keep hundreds of times as much. Before the connection reads on,
//! it therefore copies the small frames that are still there.

use std::collections::VecDeque;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Wake, Waker};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use h2::RecvStream;
use http::HeaderMap;

/// A frame of this size fills at least half of h2's smallest read buffer. Copy a smaller one before keeping it.
pub const KEPT_FRAME_BYTES_MIN: usize = 4 << 10;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The calls of a connection for which h2 may have data.
#[derive(Debug, Default)]
pub(super) struct Arrivals(Mutex<Vec<Weak<Mutex<Queue>>>>);

impl Arrivals {
    /// Takes over their data from h2.
    pub(super) fn gather(&self) {
        let queues = std::mem::take(&mut *lock(&self.0));
        for queue in queues.iter().filter_map(Weak::upgrade) {
            lock(&queue).gather();
        }
    }
}

/// The body of a response.
#[derive(Debug)]
pub(super) struct ResponseData(Arc<Mutex<Queue>>);

#[derive(Debug)]
struct Queue {
    body: RecvStream,
    chunks: VecDeque<Bytes>,
    /// Copies of the small frames that follow `chunks`.
    tail: Vec<u8>,
    signal: Arc<Signal>,
}

/// The waker that h2 gets. h2 calls it under its own lock, so it must not lock the queue.
#[derive(Debug)]
struct Signal {
    reader: AtomicWaker,
    is_listed: AtomicBool,
    queue: Weak<Mutex<Queue>>,
    arrivals: Arc<Arrivals>,
}

impl Signal {
    fn list(&self) {
        if !self.is_listed.swap(true, SeqCst) {
            lock(&self.arrivals.0).push(self.queue.clone());
        }
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.list();
        self.reader.wake();
    }
}

impl ResponseData {
    pub(super) fn new(body: RecvStream, arrivals: &Arc<Arrivals>) -> ResponseData {
        let queue = Arc::new_cyclic(|queue| {
            let signal = Arc::new(Signal {
                reader: AtomicWaker::new(),
                is_listed: AtomicBool::new(false),
                queue: queue.clone(),
                arrivals: Arc::clone(arrivals),
            });
            Mutex::new(Queue { body, chunks: VecDeque::new(), tail: Vec::new(), signal })
        });
        lock(&queue).signal.list();
        ResponseData(queue)
    }

    /// Reads a chunk, and returns its bytes to the stream's window.
    pub(super) fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        let queue = &mut *lock(&self.0);
        if queue.chunks.is_empty() {
            queue.close_tail();
        }

        let polled = match queue.chunks.pop_front() {
            Some(chunk) => Poll::Ready(Some(Ok(chunk))),
            None => {
                queue.signal.reader.register(cx.waker());
                queue.poll_body()
            }
        };
        polled.map_ok(|chunk| {
            // h2 reports further data only after a poll that has found none.
            queue.signal.list();
            // Fails only on a closed stream, which the next read reports.
            let _ = queue.body.flow_control().release_capacity(chunk.len());
            chunk
        })
    }

    /// Call this after the last chunk.
    pub(super) fn poll_trailers(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<HeaderMap>, h2::Error>> {
        lock(&self.0).body.poll_trailers(cx)
    }
}

impl Queue {
    fn poll_body(&mut self) -> Poll<Option<Result<Bytes, h2::Error>>> {
        let waker = Waker::from(Arc::clone(&self.signal));
        self.body.poll_data(&mut Context::from_waker(&waker))
    }

    fn gather(&mut self) {
        self.signal.is_listed.store(false, SeqCst);
        // h2 reports an end or an error again when the call reads.
        while let Poll::Ready(Some(Ok(frame))) = self.poll_body() {
            if frame.len() >= KEPT_FRAME_BYTES_MIN {
                self.close_tail();
                self.chunks.push_back(frame);
                continue;
            }

            self.tail.extend_from_slice(&frame);
            if self.tail.len() >= KEPT_FRAME_BYTES_MIN {
                self.close_tail();
            }
        }
    }

    fn close_tail(&mut self) {
        if !self.tail.is_empty() {
            self.chunks.push_back(std::mem::take(&mut self.tail).into_boxed_slice().into());
        }
    }
}

#[cfg(test)]
mod tests {
    use http::Response;

    use super::*;
    use crate::grpc::client::{Connection, Settings};

    #[tokio::test]
    async fn the_small_frames_of_a_stalled_call_are_copied_together() {
        let (ours, theirs) = tokio::io::duplex(1 << 16);
        let connection = Connection::start(ours, None, Settings::default()).await.unwrap();
        let [mut stalled, mut reading] = [(); 2].map(|()| connection.open("/a/b", HeaderMap::new()).unwrap());

        let mut server = h2::server::handshake(theirs).await.unwrap();
        let mut streams = Vec::new();
        for _ in 0..2 {
            let (request, mut respond) = server.accept().await.unwrap().unwrap();
            streams.push((request, respond.send_response(Response::new(()), false).unwrap()));
        }
        tokio::spawn(async move { server.accept().await.map(drop) });
        stalled.1.headers().await.unwrap();

        for byte in 0..100 {
            for (_, stream) in &mut streams {
                stream.send_data(Bytes::from(vec![byte]), false).unwrap();
            }
            assert_eq!(reading.1.next_chunk().await.unwrap().unwrap(), [byte][..]);
        }

        // The last frame may still be in h2.
        let chunk = stalled.1.next_chunk().await.unwrap().unwrap();
        assert_eq!(chunk[..99], Vec::from_iter(0..99));
    }
}
