//! A client leaves large watch responses unread, and a compaction follows each. So each pins a root of its own, with
//! the changes that were unwritten at that time. The writer must never be refused.

use bytes::Bytes;
use trilith_proto::etcdserverpb::request_op::Request;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::*;
use trilith_system::Result;
use trilith_system::client::{Client, path};

use super::serve;
use super::target::Target;

/// Each root pins more than this, so without evictions the streams would exceed the limit.
const MIB_PER_STREAM: u64 = 2;
/// The deletion of these keys is too large for a round of catching up, and for the client's window.
const DELETED_KEYS: usize = 2100;
const KEYS_PER_TXN: usize = 100;
const VALUE_BYTES: usize = 100_000;
const PUTS_PER_COMPACTION: usize = 40;

pub(super) async fn pin_across_compactions(target: &Target, memory_mib: u64) -> Result<()> {
    let mut writer = target.dialer.connect(false).await?;
    let mut leaking = target.connect_with_small_window().await?;
    let value = Bytes::from(vec![0; VALUE_BYTES]);

    let mut streams = Vec::new();
    for _ in 0..memory_mib / MIB_PER_STREAM {
        let start_revision = delete_many_keys(&mut writer).await?;
        let create = WatchCreateRequest {
            key: "a".into(),
            range_end: "b".into(),
            start_revision,
            ..Default::default()
        };
        let mut stream = leaking.stream(path::WATCH).await?;
        stream.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })?;
        streams.push(stream);

        let mut revision = 0;
        for number in 0..PUTS_PER_COMPACTION {
            let put =
                PutRequest { key: format!("v{number}").into(), value: value.clone(), ..Default::default() };
            let response: PutResponse = writer.call(path::PUT, &put).await?;
            revision = response.header.unwrap_or_default().revision;
        }
        let _: CompactionResponse =
            writer.call(path::COMPACT, &CompactionRequest { revision, physical: false }).await?;
    }
    serve(writer).await
}

/// Creates keys from `a` on, and deletes them in one revision, which it returns.
async fn delete_many_keys(writer: &mut Client) -> Result<i64> {
    let put = |number: usize| {
        let put = PutRequest { key: format!("a{number:040}").into(), ..Default::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    };
    for first in (0..DELETED_KEYS).step_by(KEYS_PER_TXN) {
        let txn =
            TxnRequest { success: (first..first + KEYS_PER_TXN).map(put).collect(), ..Default::default() };
        let _: TxnResponse = writer.call(path::TXN, &txn).await?;
    }

    let delete = DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: false };
    let response: DeleteRangeResponse = writer.call(path::DELETE_RANGE, &delete).await?;
    Ok(response.header.unwrap_or_default().revision)
}
