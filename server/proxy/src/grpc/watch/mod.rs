//! The Watch service: watchers with the same range and credentials share one watch on the cluster.
//!
//! A [`source`] is one watch on the cluster. It yields [`batch`]es, each of which holds all events of an interval of
//! revisions. A [`feed`] broadcasts the batches of a source to bounded [`queue`]s. A client's [`stream`] has one queue
//! for each [`group`] of watchers with the same range.
//!
//! A watcher accepts a batch only if the interval contains its next revision, so no event is skipped or repeated. Any
//! gap, whether from an early start revision, a full queue or a compaction, is filled by a [`catch_up`].
//!
//! A source drops events that do not fit in the proxy's memory, and yields only their interval. Each watcher then
//! receives that interval through a [`relay`].

mod batch;
mod catch_up;
mod feed;
mod group;
mod queue;
mod relay;
mod source;
mod stream;

use std::sync::Arc;

use trilith_net::grpc::server::{Call, Replies, Requests};

use feed::Feeds;
pub(super) use source::Context;

use super::identity::Identity;

/// State shared by all watch streams.
#[derive(Debug, Clone)]
pub(super) struct Watches(Arc<Feeds>);

impl Watches {
    pub(super) fn new(context: Context) -> Watches {
        Watches(Arc::new(Feeds::new(context)))
    }

    /// Starts the handler of a Watch call.
    pub(super) fn serve(&self, call: Call) {
        let (feeds, metadata) = (self.0.clone(), call.headers().clone());
        call.streaming(async move |requests: &mut Requests, replies: &mut Replies| {
            let serve = Box::pin(stream::serve(feeds.clone(), Identity::of(&metadata), requests, replies));
            feeds.context.leader.guard(&metadata, serve).await
        });
    }
}
