//! Thousands of operators' calls with large responses, which their clients leave unread.

use std::time::Duration;

use prost::Message;
use tokio::io::AsyncWriteExt;
use tokio::time::sleep;
use trilith_proto::etcdserverpb::*;
use trilith_proto::trilithpb::{ActivityRequest, DiagnoseRequest, WatchersRequest};
use trilith_system::Result;
use trilith_system::client::{Client, Stream, frame, path};

use super::groups::watch;
use super::serve;
use super::target::Target;

/// Their list takes about 2 MB.
const WATCHERS: u32 = 10_000;
/// Their list takes about 1 MB.
const ROLES: usize = 32;
const ROLE_NAME_BYTES: usize = 30_000;
const CALLS_PER_MIB: u64 = 8;
const SCRAPERS: u64 = 20;
/// Far more pages than the kernel buffers.
const PIPELINED_SCRAPES: usize = 100;
/// The charge for a connection whose socket is full, besides its page.
const FULL_SOCKET_BYTES: u64 = 64 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn leave_unread(target: &Target, memory_mib: u64) -> Result<()> {
    let mut owner = target.dialer.connect(false).await?;
    let mut watches = [owner.stream(path::WATCH).await?];
    watch(&mut watches, &Vec::from_iter((0..WATCHERS).map(|number| format!("{number:0200}")))).await?;
    for number in 0..ROLES {
        let role = AuthRoleAddRequest { name: format!("{number:0ROLE_NAME_BYTES$}") };
        owner.call::<_, ()>("/etcdserverpb.Auth/RoleAdd", &role).await?;
    }

    let calls = memory_mib * CALLS_PER_MIB;
    let watchers = WatchersRequest { limit: WATCHERS };
    flood(target, calls, "/trilithpb.Inspect/Watchers", &watchers).await?;
    flood(target, calls, "/trilithpb.Inspect/Activity", &ActivityRequest {}).await?;
    flood(target, calls, "/trilithpb.Inspect/Diagnose", &DiagnoseRequest { reports: true }).await?;

    // Each connection may build one response.
    let mut unread = Vec::new();
    for _ in 0..calls {
        let mut client = target.connect_with_small_window().await?;
        let list = begin(&mut client, "/etcdserverpb.Auth/RoleList", &AuthRoleListRequest {}).await?;
        unread.push((client, list));
    }
    for (_, list) in &mut unread {
        // The member may refuse the call, or end it.
        let _ = list.early_status().await;
    }
    drop(unread);
    serve(owner).await
}

/// Scrapers that do not read must be charged for the pages that wait for them.
pub(super) async fn leave_metrics_unread(target: &Target) -> Result<()> {
    let page_bytes = target.metrics_page_bytes().await?;
    let mut scrapers = Vec::new();
    for _ in 0..SCRAPERS {
        let (mut socket, _) = target.dialer.socket_and_token().await?;
        let scrapes = "GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n".repeat(PIPELINED_SCRAPES);
        socket.write_all(scrapes.as_bytes()).await?;
        scrapers.push(socket);
    }

    // The round's time limit ends this wait.
    while target.charged_bytes().await? < SCRAPERS * (FULL_SOCKET_BYTES + page_bytes) {
        sleep(POLL_INTERVAL).await;
    }
    serve(target.dialer.connect(false).await?).await
}

/// Makes all calls on one connection. Meanwhile, a bystander must be served.
async fn flood(target: &Target, calls: u64, method: &str, request: &impl Message) -> Result<()> {
    let mut client = target.connect_with_small_window().await?;
    let mut unread = Vec::new();
    for _ in 0..calls {
        unread.push(begin(&mut client, method, request).await?);
    }

    // The bystander's turn at the same method comes after the member has begun those calls.
    let mut bystander = target.dialer.connect(false).await?;
    bystander.call::<_, ()>(method, request).await?;
    serve(bystander).await
}

async fn begin(client: &mut Client, method: &str, request: &impl Message) -> Result<Stream> {
    let mut call = client.stream(method).await?;
    call.send_bytes(frame(request), true)?;
    Ok(call)
}
