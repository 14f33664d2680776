//! The Watch service: watchers with the same range and credentials share one watch on the cluster.
//!
//! A [`source`] reads a stream from the cluster, which [`multiplex`] shares among watches. A watch yields [`batch`]es,
//! each of which holds all events of an interval of revisions. A [`feed`] keeps the batches of a watch in a bounded
//! log. A client's [`stream`] has one reader for each [`group`] of watchers with the same range.
//!
//! A watcher accepts a batch only if the interval contains its next revision, so no event is skipped or repeated. Any
//! gap, whether from an early start revision, a full log or a compaction, is filled by the group's [`catch_up`].
//!
//! A source drops events that do not fit in the proxy's memory, and yields only their interval. Each watcher then
//! receives that interval through a [`relay`].

mod batch;
mod catch_up;
mod feed;
mod group;
mod multiplex;
mod relay;
mod retries;
mod source;
mod stream;

use std::sync::Arc;

use trilith_net::grpc::server::{Call, Requests, Responses};

pub(super) use catch_up::turns as catch_up_turns;
use feed::Feeds;
pub(super) use source::Context;

use super::identity::Identity;

/// State shared by all watch streams.
#[derive(Debug, Clone)]
pub(super) struct Watches(Arc<Context>, Feeds);

impl Watches {
    pub(super) fn new(context: Context) -> Watches {
        let context = Arc::new(context);
        Watches(Arc::clone(&context), Feeds::new(context))
    }

    /// Starts the handler of a Watch call.
    pub(super) fn serve(&self, call: Call) {
        let Watches(context, feeds) = self.clone();
        let metadata = call.headers().clone();
        let holder = call.lasting_holder();
        call.streaming(async move |requests: &mut Requests, replies: &mut Responses| {
            let serve = Box::pin(stream::serve(
                context.clone(),
                feeds,
                Identity::of(&metadata),
                holder,
                requests,
                replies,
            ));
            context.leader.guard(&metadata, serve).await
        });
    }
}
