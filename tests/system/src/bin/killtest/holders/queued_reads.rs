//! A client asks for sorted lists faster than the member can answer them. Each waits for its turn with a root of its
//! own, and so pins the changes that were unwritten at that time. The writer must never be refused.

use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::interval;
use trilith_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_proto::etcdserverpb::*;
use trilith_system::Result;
use trilith_system::client::{Client, path};

use super::serve;
use super::target::Target;

const LISTED_KEYS: usize = 100_000;
const KEYS_PER_TXN: usize = 100;
/// Together, the lists of one transaction take far longer than [`STEP_INTERVAL`].
const LISTS_PER_TXN: usize = 100;
const VALUE_BYTES: usize = 100_000;
/// A step writes about 1 MiB.
const PUTS_PER_STEP: usize = 10;
const STEPS_PER_COMPACTION: u64 = 20;
const STEP_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn pin_while_queued(target: &Target, memory_mib: u64) -> Result<()> {
    let mut writer = target.dialer.connect(false).await?;
    let reader = target.dialer.connect(false).await?;
    create_listed_keys(&mut writer).await?;

    let mut reads = JoinSet::new();
    let mut ticks = interval(STEP_INTERVAL);
    for step in 0..memory_mib * 3 / 2 {
        ticks.tick().await;
        reads.spawn(list(reader.clone(), step % 2 == 0));

        let revision = overwrite(&mut writer).await?;
        if step % STEPS_PER_COMPACTION == 0 {
            let compaction = CompactionRequest { revision, physical: false };
            let _: CompactionResponse = writer.call(path::COMPACT, &compaction).await?;
        }
    }

    drop(reads);
    serve(writer).await
}

pub(super) async fn create_listed_keys(writer: &mut Client) -> Result<()> {
    for first in (0..LISTED_KEYS).step_by(KEYS_PER_TXN) {
        let puts = (first..first + KEYS_PER_TXN).map(|number| empty_put(format!("a{number}")));
        let txn = TxnRequest { success: puts.collect(), ..Default::default() };
        let _: TxnResponse = writer.call(path::TXN, &txn).await?;
    }
    Ok(())
}

fn empty_put(key: String) -> RequestOp {
    let put = PutRequest { key: key.into(), ..Default::default() };
    RequestOp { request: Some(Request::RequestPut(put)) }
}

/// Lists the newest key many times. The response of a transaction that also writes takes another path to its turn.
async fn list(mut reader: Client, also_writes: bool) {
    let range = RangeRequest {
        key: "a".into(),
        range_end: "b".into(),
        limit: 1,
        sort_order: SortOrder::Descend.into(),
        sort_target: SortTarget::Mod.into(),
        ..Default::default()
    };
    let mut success = vec![RequestOp { request: Some(Request::RequestRange(range)) }; LISTS_PER_TXN];
    if also_writes {
        success.push(empty_put("written".into()));
    }

    // The member may refuse or evict the call.
    let _: Result<TxnResponse> = reader.call(path::TXN, &TxnRequest { success, ..Default::default() }).await;
}

/// Returns the last revision.
pub(super) async fn overwrite(writer: &mut Client) -> Result<i64> {
    let value = Bytes::from(vec![0; VALUE_BYTES]);
    let mut revision = 0;
    for number in 0..PUTS_PER_STEP {
        let put = PutRequest { key: format!("v{number}").into(), value: value.clone(), ..Default::default() };
        let response: PutResponse = writer.call(path::PUT, &put).await?;
        revision = response.header.unwrap_or_default().revision;
    }
    Ok(revision)
}
