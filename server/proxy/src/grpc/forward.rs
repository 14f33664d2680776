//! Passes a call through to the cluster, with its metadata, deadline, cancellation and trailers.
//!
//! Responses pass in chunks as the client reads them, so their size does not matter. Only their response header is
//! decoded. A request is sent at most once.

use std::sync::Arc;

use http::header::{CONTENT_LENGTH, HOST, HeaderMap};
use trilith_net::grpc::server::{Call, Requests, ResponseSender, Responses};
use trilith_rpc::pool::Pool;
use trilith_rpc::status::{self, Status};

use super::messages::Messages;
use super::upstream::Upstream;
use super::watermark::Watermark;
use super::windows::{ReadWindows, charge_observer};

/// The methods of the Auth service that change no permission.
const AUTH_READS: [&str; 6] = ["Authenticate", "AuthStatus", "UserGet", "UserList", "RoleGet", "RoleList"];

/// Starts a task that passes a call with one request through. Watches and keep-alives have their own handlers.
pub(crate) fn forward(
    upstream: &Upstream,
    watermark: &Watermark,
    pool: &Arc<Pool>,
    windows: &ReadWindows,
    path: &str,
    mut call: Call,
) {
    let (upstream, watermark, pool, path) =
        (upstream.clone(), watermark.clone(), Arc::clone(pool), path.to_owned());
    let metadata = take_metadata(&mut call);
    let windows = windows.clone();
    let window_memory = charge_observer(&path, &call);
    call.streaming(async move |requests: &mut Requests, responses: &mut Responses| {
        let request = requests.single().await?;
        let mut client = ResponseSender::new(responses, &pool);
        let _window = windows.reserve(&path, &client).await;
        let (sender, receiver) = upstream.open(&path, &metadata).await?;
        sender.send_only(request)?;
        let change = path.strip_prefix("/etcdserverpb.Auth/").filter(|method| !AUTH_READS.contains(method));

        let mut messages = Messages::new(receiver);
        messages.is_prepaid = window_memory.is_some();
        relay_responses(messages, &watermark, &mut client, change.map(|_| AuthChange(&watermark))).await
    });
}

/// The headers of a call that pass to the cluster.
pub(super) fn take_metadata(call: &mut Call) -> HeaderMap {
    let mut metadata = call.take_headers();
    // These describe the client's own request. A wrong length would be a protocol error on the shared connection.
    metadata.remove(CONTENT_LENGTH);
    metadata.remove(HOST);
    metadata
}

/// Records a change to authentication when dropped, since a canceled call may be applied too.
pub(super) struct AuthChange<'a>(&'a Watermark);

impl Drop for AuthChange<'_> {
    fn drop(&mut self) {
        self.0.auth_changed();
    }
}

/// Passes the cluster's headers, messages and trailers on to the client.
pub(super) async fn relay_responses(
    mut messages: Messages,
    watermark: &Watermark,
    client: &mut ResponseSender<'_>,
    change: Option<AuthChange<'_>>,
) -> Result<(), Status> {
    let headers = messages.receiver.headers().await;
    // The cluster may have applied the change by now. The cache must know before the client does.
    drop(change);
    if let Some(headers) = headers {
        client.replies.open_with(headers).map_err(|_| status::CANCELED)?;
    }

    let outcome =
        relay_messages(&mut messages, watermark, client).await.inspect_err(|_| watermark.observe_error());
    if let Some(trailers) = messages.receiver.take_trailers() {
        client.replies.end_with(trailers);
    }
    outcome
}

/// Holds back the start of each message until its length is checked and its revision recorded.
async fn relay_messages(
    messages: &mut Messages,
    watermark: &Watermark,
    client: &mut ResponseSender<'_>,
) -> Result<(), Status> {
    while let Some(start) = messages.start().await? {
        watermark.observe(start.header.revision);
        messages.relay(client, None).await?;
    }
    Ok(())
}
