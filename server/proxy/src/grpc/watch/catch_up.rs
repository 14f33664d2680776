//! A catch-up is a feed that reads history for one group. It reads only as fast as the client does, so flow control
//! leaves the backlog in the cluster's store.
//!
//! Thousands of watchers may resume at once, and each open watch takes several windows of memory. So catch-ups take
//! turns, for which connections queue fairly. None keeps its turn for a client that does not read.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use trilith_net::feed::{Feed, Reader, Registry};
use trilith_net::overload;
use trilith_proto::etcdserverpb::WatchProgressRequest;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::pool::Pool;
use trilith_rpc::{allowance, scope};

use super::batch::Batch;
use super::feed::publish;
use super::retries::Retries;
use super::source::{Context, End, PROGRESS_RETRY_DELAY, Source, Topic, Update, WATCH, send_request};

/// The id of a catch-up's watch, which is alone on its stream.
const WATCH_ID: i64 = 1;
/// A catch-up closes its watch, and so frees its window, when the client has not taken a batch for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The same while all turns are taken, since each of thousands of stalled streams delays the others by this time.
const BUSY_STALL_TIMEOUT: Duration = Duration::from_millis(20);
/// There is one turn for this much of the budget. A catch-up holds its window, two batches, and the output for them.
/// Fewer turns would be slow in front of etcd, which serves a new watcher's history only after up to 100 ms.
const BUDGET_BYTES_PER_TURN: usize = 512 << 10;
/// While memory is scarce, a catch-up lets the clients read earlier batches first. They may have stalled, so the wait
/// has this limit.
const MEMORY_WAIT_MAX: Duration = Duration::from_millis(200);
/// While all turns are taken, a long catch-up passes its own on after this time.
const TURN_TIME: Duration = Duration::from_secs(1);
/// The silence before the first progress request. It doubles up to [`PROGRESS_RETRY_DELAY`]. Most catch-ups are short
/// and end with such a request, so a long first wait would take most of their turn.
const FIRST_PROGRESS_DELAY: Duration = Duration::from_millis(2);

/// The turns of a proxy with this budget.
pub(in crate::grpc) fn turns(budget: &Pool) -> Arc<Pool> {
    Pool::new(budget.limit().div_ceil(BUDGET_BYTES_PER_TURN))
}

fn are_all_turns_taken(context: &Context) -> bool {
    context.catch_up_turns.used() >= context.catch_up_turns.limit()
}

/// Starts a catch-up at a revision. It is not shared, because only a new watch proves that the history still exists.
pub(super) fn catch_up(
    context: Arc<Context>,
    client: LastingHolder,
    topic: &Arc<Topic>,
    next: i64,
) -> Reader<Topic> {
    let retries = Retries::for_client(client);
    let spawn =
        |feed| tokio::spawn(scope::for_current_connection(run(context, feed, retries))).abort_handle();
    Registry::new().subscribe(topic, (), next, next, spawn)
}

async fn run(context: Arc<Context>, feed: Arc<Feed<Topic>>, mut retries: Retries) {
    loop {
        // Open no watch while the group has not taken the last batch.
        feed.demand().await;
        let turn = context.catch_up_turns.reserve(1).await;
        let _ = timeout(MEMORY_WAIT_MAX, overload::until(|| !allowance::needs_turns(&context.budget))).await;

        let mut switches = context.upstream.switches();
        let outcome = tokio::select! {
            // Boxed, so that the waiting catch-ups stay small.
            outcome = Box::pin(read_history(&context, &feed)) => outcome,
            _ = switches.changed() => Err(End::Interrupted),
        };
        drop(turn);

        let Err(end) = outcome else { break };
        if let Err(end) = retries.after(end).await {
            break feed.close(end);
        }
    }
}

/// Reads until a batch is dropped. The group starts another catch-up where the relay of that batch ends.
async fn read_history(context: &Context, feed: &Feed<Topic>) -> Result<(), End> {
    let turn_end = Instant::now() + TURN_TIME;
    let (mut sender, receiver) = context.upstream.open(WATCH, &feed.topic.identity.metadata()).await?;
    send_request(&mut sender, feed.topic.create_request(WATCH_ID, feed.position())).await?;
    let mut source = Source::new(context, receiver);
    source.continues_after_drop = false;
    source.next().await?.into_created()?;

    let mut progress_delay = FIRST_PROGRESS_DELAY;
    loop {
        let stall_timeout = if are_all_turns_taken(context) { BUSY_STALL_TIMEOUT } else { STALL_TIMEOUT };
        if timeout(stall_timeout, feed.demand()).await.is_err() {
            if !are_all_turns_taken(context) {
                send_request(&mut sender, RequestUnion::ProgressRequest(WatchProgressRequest {})).await?;
                let _ = timeout(STALL_TIMEOUT, publish_progress(context, feed, &mut source)).await;
            }
            return Err(End::Interrupted);
        }
        let Ok(received) = timeout(progress_delay, source.next()).await else {
            // Only a progress response shows that the history has no more events.
            send_request(&mut sender, RequestUnion::ProgressRequest(WatchProgressRequest {})).await?;
            progress_delay = PROGRESS_RETRY_DELAY.min(2 * progress_delay);
            continue;
        };
        let Some(Update::Batch(batch)) = received?.into_update(feed.position())? else { continue };

        let is_dropped = batch.is_dropped;
        publish(context, feed, batch);
        if is_dropped {
            return Ok(());
        }
        // A turn ends only after a batch, so that each makes progress.
        if Instant::now() >= turn_end && are_all_turns_taken(context) {
            return Err(End::Interrupted);
        }
    }
}

/// Publishes the revisions before the next event. Otherwise the position of a stalled client would stay at its last
/// event, and a compaction would end its watchers although they have missed nothing.
async fn publish_progress(context: &Context, feed: &Feed<Topic>, source: &mut Source<'_>) -> Result<(), End> {
    if let Some(Update::Batch(batch)) = source.next().await?.into_update(feed.position())?
        && batch.events_from > batch.revisions.start
    {
        let quiet = batch.revisions.start..batch.events_from;
        publish(context, feed, Batch::new(batch.header, quiet, Vec::new(), context.budget.charge(0)));
    }
    Ok(())
}
