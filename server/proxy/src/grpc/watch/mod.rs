//! The Watch service: watchers with the same range and credentials share one watch on the cluster.
//!
//! A [`source`] is one watch on the cluster. It yields [`batch`]es, each of which holds all events of an interval of
//! revisions. A [`feed`] keeps the batches of a source in a bounded log. A client's [`stream`] has one reader for
//! each [`group`] of watchers with the same range.
//!
//! A watcher accepts a batch only if the interval contains its next revision, so no event is skipped or repeated. Any
//! gap, whether from an early start revision, a full log or a compaction, is filled by a feed of the group's own.
//!
//! A source drops events that do not fit in the proxy's memory, and yields only their interval. Each watcher then
//! receives that interval through a [`relay`].

mod batch;
mod feed;
mod group;
mod relay;
mod source;
mod stream;

use std::sync::Arc;

use trilith_net::feed::Registry;
use trilith_net::grpc::server::{Call, Requests, Responses};

pub(super) use source::Context;
use source::Topic;

use super::identity::Identity;

/// State shared by all watch streams.
#[derive(Debug, Clone)]
pub(super) struct Watches(Arc<Context>, Arc<Registry<Topic>>);

impl Watches {
    pub(super) fn new(context: Context) -> Watches {
        Watches(Arc::new(context), Registry::new())
    }

    /// Starts the handler of a Watch call.
    pub(super) fn serve(&self, call: Call) {
        let (Watches(context, feeds), metadata) = (self.clone(), call.headers().clone());
        call.streaming(async move |requests: &mut Requests, replies: &mut Responses| {
            let serve =
                Box::pin(stream::serve(context.clone(), feeds, Identity::of(&metadata), requests, replies));
            context.leader.guard(&metadata, serve).await
        });
    }
}
