//! Delivers revisions that the proxy cannot hold: a temporary watch with the options of one watcher, whose responses
//! pass through in chunks at the client's pace.

use std::ops::Range;

use prost::Message;
use tokio::time::timeout;
use trilith_net::grpc::server::ResponseSender;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchResponse};
use trilith_rpc::allowance::STALLED_BYTES_MIN;
use trilith_rpc::status::Status;

use super::batch::Format;
use super::retries::Retries;
use super::source::{Admission, Context, End, PROGRESS_RETRY_DELAY, Topic, WATCH, send_request};
use crate::grpc::messages::Messages;
use crate::grpc::rewrite::{Rewriter, Shape};

pub(super) struct Relay<'a> {
    context: &'a Context,
    topic: &'a Topic,
    watch_id: i64,
    format: Format,
    /// The revisions that are still to be delivered. The last response may take the start beyond the end.
    pub(super) revisions: Range<i64>,
    /// The revision of the last event that was delivered.
    pub(super) last_event: i64,
    /// The client has a part of a response, or of a series of fragments. No other watch could continue it.
    is_partial: bool,
}

impl<'a> Relay<'a> {
    pub(super) fn new(
        context: &'a Context,
        topic: &'a Topic,
        watch_id: i64,
        format: Format,
        revisions: Range<i64>,
    ) -> Relay<'a> {
        Relay { context, topic, watch_id, format, revisions, last_event: 0, is_partial: false }
    }

    /// Delivers the revisions.
    pub(super) async fn run(&mut self, sender: &mut ResponseSender<'_>) -> Result<(), End> {
        let mut retries = Retries::default();
        loop {
            match self.watch(sender).await {
                Err(end) if !self.is_partial => retries.after(end).await?,
                outcome => return outcome,
            }
        }
    }

    async fn watch(&mut self, sender: &mut ResponseSender<'_>) -> Result<(), End> {
        let Relay { context, topic, format, .. } = *self;
        let switches = context.upstream.switches();
        let (mut requests, receiver) = context.upstream.open(WATCH, &topic.identity.metadata()).await?;

        let create = WatchCreateRequest {
            key: topic.key.clone(),
            range_end: topic.range_end.clone(),
            start_revision: self.revisions.start,
            watch_id: self.watch_id,
            filters: format.filters(),
            prev_kv: format.prev_kv,
            fragment: format.fragment,
            progress_notify: false,
        };
        send_request(&mut requests, RequestUnion::CreateRequest(create)).await?;

        // The shared watch has checked `--max-recv-bytes` against the fragments.
        let mut messages = Messages::unlimited(receiver);
        // The stream's turn covers the window.
        messages.is_prepaid = true;
        while !self.revisions.is_empty() {
            let Ok(start) = timeout(PROGRESS_RETRY_DELAY, messages.start()).await else {
                if !self.is_partial && switches.has_changed().unwrap_or(true) {
                    return Err(End::Interrupted);
                }
                // Only a progress response shows that the watcher's filters leave no event.
                send_request(&mut requests, RequestUnion::ProgressRequest(WatchProgressRequest {})).await?;
                continue;
            };
            let start = start?.ok_or(End::Interrupted)?;
            context.watermark.observe(start.header.revision);

            // Only responses with events are long.
            let mut rewriter = Rewriter::new(&context.namespace, Shape::Watch, start.len);
            if start.len > STALLED_BYTES_MIN {
                self.is_partial = true;
                messages.relay(sender, Some(&mut rewriter)).await?;
            } else {
                let mut reply = messages.whole(&sender.pool).await?;
                let response = WatchResponse::decode(reply.message()).map_err(Status::internal)?;
                if response.events.is_empty() {
                    self.handle_control(response)?;
                    continue;
                }
                self.is_partial = true;
                reply.0 = rewriter.rewrite(&reply.0)?;
                sender.send(reply).await?;
            }

            self.is_partial = rewriter.is_fragment;
            if !rewriter.is_fragment {
                self.last_event = rewriter.last_revision;
                self.advance_past(self.last_event);
            }
        }
        Ok(())
    }

    /// Handles a response without events.
    fn handle_control(&mut self, response: WatchResponse) -> Result<(), End> {
        let header = response.header.unwrap_or_default();
        match (response.created, response.canceled) {
            _ if response.compact_revision != 0 => {
                return Err(End::Compacted(header, response.compact_revision));
            }
            (true, true) => {
                return Err(End::Refused(Admission { header, cancel_reason: Some(response.cancel_reason) }));
            }
            (false, true) => return Err(End::Interrupted),
            (true, false) => {}
            (false, false) => self.advance_past(header.revision),
        }
        Ok(())
    }

    fn advance_past(&mut self, revision: i64) {
        self.revisions.start = self.revisions.start.max(revision.saturating_add(1));
    }
}
