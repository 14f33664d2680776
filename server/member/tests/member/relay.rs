//! The relay of an I/O thread: requests and responses cross in batches, and changes reach watchers through it.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use trilith_member::service::kv;
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::status;
use trilith_watch::{Payload, Stream};

use crate::harness::TestNode;
use crate::messages::{bytes, decode, put};

/// A task that counts its wake-ups.
#[derive(Default)]
struct Task(AtomicUsize);

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

impl Task {
    fn poll<F: Future>(self: &Arc<Self>, future: Pin<&mut F>) -> Poll<F::Output> {
        future.poll(&mut Context::from_waker(&Waker::from(Arc::clone(self))))
    }

    fn take_wakeups(&self) -> usize {
        self.0.swap(0, Ordering::Relaxed)
    }
}

fn step_until(node: &mut TestNode, revision: i64) {
    (0..100).for_each(|_| node.step().unwrap());
    assert_eq!(node.revision(), revision);
}

/// The revisions of a stream's next deliveries. Those of progress responses are negative.
fn revisions(stream: &mut Stream) -> Vec<i64> {
    let Poll::Ready(deliveries) = stream.poll_deliveries(&mut Context::from_waker(Waker::noop())) else {
        return Vec::new();
    };
    let revision = |payload| match payload {
        Payload::Changes { revision, .. } => revision,
        Payload::Progress { revision } => -revision,
        other => panic!("{other:?}"),
    };
    deliveries.unwrap().into_iter().map(|delivery| revision(delivery.payload)).collect()
}

#[test]
fn a_batch_costs_one_wakeup_in_each_direction() {
    let mut node = TestNode::new();
    let (relay_task, handlers) = (Arc::new(Task::default()), Arc::new(Task::default()));
    let mut relay = pin!(node.handle.relay());
    assert!(relay_task.poll(relay.as_mut()).is_pending());

    let mut puts: Vec<_> = (0..50).map(|_| Box::pin(kv::put(&node.handle, put("key", "value")))).collect();
    assert!(puts.iter_mut().all(|put| handlers.poll(put.as_mut()).is_pending()));
    assert_eq!(relay_task.take_wakeups(), 1);
    step_until(&mut node, 1);

    assert!(relay_task.poll(relay.as_mut()).is_pending());
    step_until(&mut node, 51);
    assert_eq!((relay_task.take_wakeups(), handlers.take_wakeups()), (1, 0), "the core wakes no handler");

    assert!(relay_task.poll(relay.as_mut()).is_pending());
    assert_eq!(handlers.take_wakeups(), 50);
    for (revision, put) in (2..).zip(&mut puts) {
        let Poll::Ready(reply) = handlers.poll(put.as_mut()) else { panic!("no response") };
        assert_eq!(decode::<pb::PutResponse>(reply.unwrap()).header.unwrap().revision, revision);
    }
}

#[test]
fn changes_reach_watchers_through_the_relay_and_before_progress() {
    let mut node = TestNode::new();
    let mut stream = node.handle.hub().open();
    stream.create(&pb::WatchCreateRequest { key: bytes("key"), ..Default::default() }).unwrap();
    // The writes come from another thread, so no response wakes this thread's relay.
    let write = |node: &mut TestNode, value: &str| {
        std::thread::scope(|scope| drop(scope.spawn(|| node.put("key", value))));
    };

    let task = Arc::new(Task::default());
    let mut relay = pin!(node.handle.relay());
    assert!(task.poll(relay.as_mut()).is_pending());
    write(&mut node, "a");
    assert_eq!((revisions(&mut stream), task.take_wakeups()), (vec![], 1));
    assert!(task.poll(relay.as_mut()).is_pending());
    assert_eq!(revisions(&mut stream), [2]);

    write(&mut node, "b");
    stream.request_progress();
    assert_eq!(revisions(&mut stream), [3, -3]);

    // A relay that is stuck lets only a few megabytes pile up.
    (0..5).for_each(|_| write(&mut node, &"x".repeat(1 << 20)));
    assert_eq!(revisions(&mut stream).first(), Some(&4));
}

#[test]
fn requests_outlive_their_relay_but_not_the_core() {
    let mut node = TestNode::new();
    let task = Arc::new(Task::default());
    let mut relay = Box::pin(node.handle.relay());
    assert!(task.poll(relay.as_mut()).is_pending());
    let in_outbox = kv::put(&node.handle, put("key", "value"));
    drop(relay);
    assert_eq!(decode::<pb::PutResponse>(node.run(in_outbox).unwrap()).header.unwrap().revision, 2);

    let mut relay = pin!(node.handle.relay());
    assert!(task.poll(relay.as_mut()).is_pending());
    let handle = node.handle.clone();
    drop(node);
    let (mut write, mut read) = (pin!(kv::put(&handle, put("key", "late"))), pin!(handle.read_point()));
    assert!(task.poll(read.as_mut()).is_pending() && task.poll(relay.as_mut()).is_pending());
    assert_eq!(task.poll(write.as_mut()).map(Result::err), Poll::Ready(Some(status::STOPPED)));
    assert_eq!(task.poll(read.as_mut()), Poll::Ready(Err(status::STOPPED)));
}

#[test]
fn writes_wait_for_the_stream_that_is_furthest_behind_but_never_time_out() {
    let mut node = TestNode::new();
    let (first, second) = (node.handle.limit_writes(3), node.handle.limit_writes(6));
    // A large write counts three times, but does not delay the small ones behind it.
    let _puts =
        [20_000, 20_000, 20_000, 1, 1, 1, 1].map(|len| kv::put(&node.handle, put("key", &"x".repeat(len))));
    step_until(&mut node, 5);

    let (handle, driver) = (node.handle.clone(), Arc::new(Task::default()));
    while driver.poll(pin!(handle.woken())).is_ready() {}
    drop(first);
    assert!(driver.poll(pin!(handle.woken())).is_ready());
    step_until(&mut node, 7);

    node.advance(std::time::Duration::from_secs(2));
    step_until(&mut node, 8);
    drop(second);
}
