//! Clients come one after another, open thousands of streams that the member refuses, and then stay idle.

use trilith_system::Result;
use trilith_system::client::Client;

use super::audit::Audit;
use super::serve;
use super::target::Target;

/// Each leaves about 3 MB in h2's tables, so together they take over a third of the limit.
const MIB_PER_CLIENT: u64 = 8;
const BATCHES: usize = 80;
const STREAMS_PER_BATCH: usize = 100;

pub(super) async fn open_streams(target: &Target, memory_mib: u64) -> Result<()> {
    let bystander = target.dialer.connect(false).await?;
    let mut audit = Audit::begin(target)?;
    let mut idle = Vec::new();
    for _ in 0..memory_mib / MIB_PER_CLIENT {
        let mut client = target.dialer.connect(false).await?;
        // The member may close the connection.
        let _ = collect_refusals(&mut client).await;
        idle.push(client);
    }

    audit.check().await?;
    serve(bystander).await
}

async fn collect_refusals(client: &mut Client) -> Result<()> {
    for _ in 0..BATCHES {
        let mut streams = Vec::new();
        for _ in 0..STREAMS_PER_BATCH {
            streams.push(client.stream("/etcdserverpb.KV/Unknown").await?);
        }
        for stream in &mut streams {
            stream.early_status().await?;
        }
    }
    Ok(())
}
