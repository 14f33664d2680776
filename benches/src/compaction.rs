//! Compacts a server's history, once or beside a load.

use std::net::SocketAddr;
use std::time::Duration;

use trilith_proto::etcdserverpb::{CompactionRequest, CompactionResponse, StatusRequest, StatusResponse};
use trilith_system::client::{Client, path};
use trilith_system::{Error, Result};

/// Compacts at the current revision. With `physical`, also waits until the old revisions are removed.
pub async fn compact(address: SocketAddr, physical: bool) -> Result<()> {
    let mut client = Client::connect(address).await?;
    let status: StatusResponse = client.call(path::STATUS, &StatusRequest {}).await?;
    let request = CompactionRequest { revision: status.header.map_or(0, |header| header.revision), physical };
    let answer = client.unary(path::COMPACT, &request).await?;
    // Nothing was written since the last compaction.
    if !answer.message.contains("has been compacted") {
        answer.decode::<CompactionResponse>()?;
    }
    Ok(())
}

/// Compacts after each interval, until that fails.
pub async fn compact_regularly(address: SocketAddr, interval: Duration) -> Error {
    loop {
        tokio::time::sleep(interval).await;
        if let Err(error) = compact(address, false).await {
            return error;
        }
    }
}
