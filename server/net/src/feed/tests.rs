//! Sharing, eviction and the end of feeds. A batch is its revision, and takes one byte.

use std::future::pending;
use std::pin::pin;
use std::task::Context;

use super::*;

const LOSSY: Limits = Limits { read_bytes: 0, unread_bytes: Some(2) };
const LOSSLESS: Limits = Limits { read_bytes: 2, unread_bytes: None };

#[derive(Debug, PartialEq, Eq, Hash)]
struct User(u8);

impl Topic for User {
    type Batch = i64;
    type Filter = ();
    type State = ();
    type End = ();
    const LINGERING_FEEDS_MAX: usize = 1;
}

fn subscribe(registry: &Arc<Registry<User>>, user: u8, since: i64) -> Reader<User> {
    registry
        .subscribe(&Arc::new(User(user)), (), since, since, |_| tokio::spawn(pending::<()>()).abort_handle())
}

fn publish(reader: &Reader<User>, revisions: Range<i64>, limits: Limits) {
    revisions.for_each(|revision| reader.feed().publish(revision + 1, Some((revision, 1, limits))));
}

fn drain(reader: &mut Reader<User>) -> Vec<i64> {
    let mut batches = Vec::new();
    while let Poll::Ready(Ok(batch)) = reader.peek(Waker::noop()) {
        batches.push(*batch);
        reader.advance();
    }
    batches
}

fn has_demand(reader: &Reader<User>) -> bool {
    pin!(reader.feed().demand()).poll(&mut Context::from_waker(Waker::noop())).is_ready()
}

#[tokio::test]
async fn a_slow_reader_skips_only_evicted_batches_and_another_user_gets_none() {
    let registry = Registry::new();
    let [mut fast, mut slow, mut other] = [1, 1, 2].map(|user| subscribe(&registry, user, 1));
    publish(&fast, 1..3, LOSSY);
    assert_eq!(drain(&mut fast), [1, 2]);
    assert_eq!(slow.peek(Waker::noop()), Poll::Ready(Ok(Arc::new(1))));

    publish(&fast, 3..5, LOSSY);
    slow.advance();
    assert_eq!([&mut fast, &mut slow, &mut other].map(drain), [vec![3, 4], vec![3, 4], vec![]]);
    assert_eq!(lock(&fast.feed.log).bytes, 0);

    fast.feed().publish(6, Some((5, 100, LOSSY)));
    assert_eq!(drain(&mut slow), [5]);
}

#[tokio::test]
async fn a_lossless_feed_waits_for_its_readers_and_keeps_recent_batches() {
    let registry = Registry::new();
    let [mut fast, mut slow] = [1, 1].map(|user| subscribe(&registry, user, 1));
    assert!(!has_demand(&fast));

    publish(&fast, 1..6, LOSSLESS);
    assert_eq!((drain(&mut fast), has_demand(&fast)), (vec![1, 2, 3, 4, 5], false));
    assert_eq!((drain(&mut slow), has_demand(&fast)), (vec![1, 2, 3, 4, 5], true));
    assert_eq!(
        [3, 4, 5].map(|since| drain(&mut subscribe(&registry, 1, since))),
        [vec![], vec![4, 5], vec![5]]
    );
}

#[tokio::test]
async fn a_feed_closes_when_it_has_caught_up_and_its_log_stays_readable() {
    let registry = Registry::new();
    let [live, mut history] = [3, 1].map(|since| subscribe(&registry, 1, since));
    for revision in 1..4 {
        publish(&history, revision..revision + 1, LOSSLESS);
        history.feed().close_if_caught_up(());
        live.feed().close_if_caught_up(());
    }

    assert_eq!(drain(&mut history), [1, 2]);
    assert_eq!((history.peek(Waker::noop()), live.feed().end()), (Poll::Ready(Err(())), None));
}

#[tokio::test]
async fn only_a_few_feeds_outlive_their_readers() {
    let registry = Registry::new();
    let readers = [1, 2].map(|user| subscribe(&registry, user, 1));
    let lingering = Arc::clone(&readers[1].feed);
    drop(readers);
    assert!(!registry.has(&User(1)));

    for is_open in [true, false] {
        lingering.close_if_unused();
        assert_eq!(registry.has(&User(2)), is_open);
    }
}
