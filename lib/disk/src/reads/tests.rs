//! Both readers return the same bytes and errors.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, LazyLock, mpsc};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{OFlags, fcntl_setfl};
use trilith_testkit::{Rng, TempDir};

use super::backlog::Backlog;
use super::request::{APPLY_CONNECTION, MAX_IN_FLIGHT_BYTES};
use super::{ReadRequest, RingReader, ThreadReader};
use crate::aligned::ALIGNMENT;

static THREADS: LazyLock<ThreadReader<Request>> = LazyLock::new(ThreadReader::default);

struct Request {
    file: Arc<File>,
    range: (u64, usize),
    done: mpsc::Sender<Result<Vec<u8>, io::ErrorKind>>,
}

impl ReadRequest for Request {
    fn fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    fn range(&self) -> (u64, usize) {
        self.range
    }

    fn complete(self, result: io::Result<&[u8]>) {
        self.done.send(result.map(<[u8]>::to_vec).map_err(|error| error.kind())).unwrap();
    }
}

/// Passes more reads and bytes to `run` than may be in flight, and checks each result. `run` is also told whether
/// any request is unfinished.
fn check(run: impl FnOnce(Vec<Request>, &dyn Fn() -> bool)) {
    let dir = TempDir::new("reads");
    let content = Rng::new(1).bytes(512 * ALIGNMENT + 100);
    std::fs::write(dir.join("file"), &content).unwrap();
    let [file, directory] = ["file", "."].map(|name| Arc::new(File::open(dir.join(name)).unwrap()));
    // Not every file system has direct I/O.
    let _ = fcntl_setfl(&file, OFlags::DIRECT);
    let mut cases = vec![
        (&directory, 0, 1, Err(io::ErrorKind::IsADirectory)),
        (&file, 510, 3, Err(io::ErrorKind::UnexpectedEof)),
        (&file, 600, 1, Err(io::ErrorKind::UnexpectedEof)),
    ];
    for first in 0..250 {
        let blocks = if first < 8 { 256 } else { 1 + first % 11 };
        cases.push((&file, first, blocks, Ok(content[first * ALIGNMENT..][..blocks * ALIGNMENT].to_vec())));
    }
    let (mut requests, mut results) = (Vec::new(), Vec::new());
    for (file, first, blocks, expected) in cases {
        let ((done, result), range) = (mpsc::channel(), ((first * ALIGNMENT) as u64, blocks * ALIGNMENT));
        requests.push(Request { file: Arc::clone(file), range, done });
        results.push((range, result, expected));
    }
    run(requests, &|| Arc::strong_count(&file) > 1);
    for (range, result, expected) in results {
        assert!(result.recv_timeout(Duration::from_secs(60)).unwrap() == expected, "{range:?}");
    }
}

fn ring() -> Option<RingReader<Request>> {
    RingReader::new(&THREADS).inspect_err(|error| trilith_testkit::skip(format!("no io_uring: {error}"))).ok()
}

#[test]
fn threads_return_bytes_and_errors() {
    check(|requests, _| requests.into_iter().for_each(|request| THREADS.push(request)));
}

#[test]
fn a_ring_returns_bytes_and_errors() {
    let Some(mut ring) = ring() else { return };
    check(|requests, is_unfinished| {
        requests.into_iter().for_each(|request| ring.push(request));
        while is_unfinished() {
            ring.poll().unwrap();
            // Reads that end on the threads do not signal the descriptor.
            let limit = Timespec { tv_sec: 0, tv_nsec: 10_000_000 };
            let _ = poll(&mut [PollFd::new(&ring.event_fd(), PollFlags::IN)], Some(&limit));
        }
    });
}

#[test]
fn a_dropped_ring_loses_no_read() {
    let Some(mut ring) = ring() else { return };
    check(move |requests, _| {
        requests.into_iter().for_each(|request| ring.push(request));
        ring.poll().unwrap();
    });
}

/// A read of one block that reports its name when it completes.
struct Named {
    file: Arc<File>,
    name: char,
    done: mpsc::Sender<char>,
}

impl ReadRequest for Named {
    fn fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    fn range(&self) -> (u64, usize) {
        (0, ALIGNMENT)
    }

    fn complete(self, _: io::Result<&[u8]>) {
        self.done.send(self.name).unwrap();
    }

    fn connection(&self) -> u64 {
        if self.name.is_numeric() { APPLY_CONNECTION } else { u64::from(self.name.is_uppercase()) }
    }

    fn is_awaited(&self) -> bool {
        self.name != 'x'
    }
}

#[test]
fn connections_take_turns_and_abandoned_reads_are_dropped() {
    let file = Arc::new(File::open("/dev/zero").unwrap());
    let (done, completed) = mpsc::channel();
    let mut backlog = Backlog::new();
    for name in "abcxxdxAB123".chars() {
        backlog.push(Named { file: Arc::clone(&file), name, done: done.clone() });
    }

    while let Some(request) = backlog.pop() {
        request.complete(Ok(&[]));
    }
    assert_eq!(String::from_iter(completed.try_iter()), "123aAbBcd");
    assert_eq!(backlog.len(), 0);
}

/// A request that does its own reading. It reports its beginning, and ends when its gate is dropped.
struct Gated {
    len: usize,
    began: mpsc::Sender<mpsc::Sender<()>>,
}

impl ReadRequest for Gated {
    fn fd(&self) -> BorrowedFd<'_> {
        unreachable!("it is no plain read")
    }

    fn range(&self) -> (u64, usize) {
        (0, self.len)
    }

    fn complete(self, _: io::Result<&[u8]>) {
        unreachable!("it is no plain read")
    }

    fn read_unless_plain(self) -> Option<Gated> {
        let (gate, opened) = mpsc::channel();
        self.began.send(gate).unwrap();
        opened.recv().unwrap_err();
        None
    }
}

#[test]
fn threads_bound_the_bytes_in_flight() {
    static GATED: LazyLock<ThreadReader<Gated>> = LazyLock::new(ThreadReader::default);
    let (began, gates) = mpsc::channel();
    for _ in 0..20 {
        GATED.push(Gated { len: MAX_IN_FLIGHT_BYTES / 2, began: began.clone() });
    }

    for _ in 0..10 {
        let in_flight = [gates.recv().unwrap(), gates.recv().unwrap()];
        assert!(gates.try_recv().is_err(), "a third read has begun");
        drop(in_flight);
    }
}
