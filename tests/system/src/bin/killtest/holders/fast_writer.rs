//! Readers pin old roots while the store is written as fast as the member can.

use tokio::task::JoinSet;
use trilith_proto::etcdserverpb::*;
use trilith_system::Result;
use trilith_system::client::{frame, path};

use super::queued_reads::{create_listed_keys, overwrite};
use super::serve;
use super::target::Target;

const SWAPPED_BYTES: usize = 2_500_000;
/// Two hashes begin this many MiB of writes apart, so that their roots share little.
const MIB_PER_HASH: u64 = 4;

/// A client sends short puts that each write a large value again, and reads none of the previous values. It may lose
/// the responses.
pub(super) async fn leave_swaps_unread(target: &Target, memory_mib: u64) -> Result<()> {
    let mut bystander = target.dialer.connect(false).await?;
    let put =
        PutRequest { key: "swapped".into(), value: vec![0; SWAPPED_BYTES].into(), ..Default::default() };
    let _: PutResponse = bystander.call(path::PUT, &put).await?;

    let swap = frame(&PutRequest { key: put.key, ignore_value: true, prev_kv: true, ..Default::default() });
    let mut client = target.connect_with_small_window().await?;
    let mut calls = Vec::new();
    for _ in 0..memory_mib {
        let mut call = client.stream(path::PUT).await?;
        call.send_bytes(swap.clone(), true)?;
        calls.push(call);
    }

    for call in &mut calls {
        call.early_status().await?;
    }
    serve(bystander).await
}

/// Clients ask for hashes faster than the member can compute them. All must be served.
pub(super) async fn hash_often(target: &Target, memory_mib: u64) -> Result<()> {
    // A hash is slow if many keys have changed both before and after the last compaction.
    let mut writer = target.dialer.connect(false).await?;
    create_listed_keys(&mut writer).await?;
    let compaction = CompactionRequest { revision: overwrite(&mut writer).await?, physical: true };
    let _: CompactionResponse = writer.call(path::COMPACT, &compaction).await?;
    create_listed_keys(&mut writer).await?;

    let mut hashes = JoinSet::new();
    for _ in 0..memory_mib / MIB_PER_HASH {
        let mut client = target.dialer.connect(false).await?;
        hashes.spawn(async move { client.call::<_, ()>(path::HASH_KV, &HashKvRequest::default()).await });
        for _ in 0..MIB_PER_HASH {
            overwrite(&mut writer).await?;
        }
    }

    hashes.join_all().await.into_iter().collect::<Result<()>>()?;
    serve(writer).await
}
