//! Checks that all members of a cluster have every acknowledged write, and equal hashes.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use trilith_proto::etcdserverpb::{HashKvRequest, HashKvResponse, RangeRequest, RangeResponse};

use crate::Result;
use crate::client::{Client, path};
use crate::cluster::Cluster;
use crate::cluster_load::{History, KEY_PREFIX, key};

/// How long the members may take to agree after all faults have ended.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of keys per read.
const KEYS_PER_PAGE: i64 = 5_000;

/// Starts all members that are down, and compares them: each must have every acknowledged write from number `checked`
/// on, and all must have the same HashKV.
pub async fn check(cluster: &mut Cluster, history: &History, checked: &mut usize) -> Result<()> {
    timeout(RECOVERY_TIMEOUT, cluster.ready())
        .await
        .map_err(|_| "some members did not become ready in time")??;
    history.violation()?;
    let written = history.written();
    // A snapshot: a write that is acknowledged during the check need not be in what a member returned before.
    let expected: Vec<_> =
        (*checked..written).filter_map(|number| Some((number, history.revision_of(number)?))).collect();
    let mut hashes = Vec::new();
    let mut revision = 0;
    for (index, launch) in cluster.launches.iter().enumerate().take(cluster.members.len()) {
        let mut client = Client::connect(launch.client).await?;
        let current = timeout(RECOVERY_TIMEOUT, current_revision(&mut client))
            .await
            .map_err(|_| format!("m{index} did not catch up in time"))??;
        if index == 0 {
            revision = current;
        }
        verify_writes(&mut client, &expected, *checked..written)
            .await
            .map_err(|e| format!("m{index}: {e}"))?;
        let answer: HashKvResponse = client.call(path::HASH_KV, &HashKvRequest { revision }).await?;
        hashes.push((answer.hash, answer.compact_revision));
    }
    *checked = written;
    if hashes.windows(2).any(|two| two[0] != two[1]) {
        return Err(format!("hashes at revision {revision} differ: {hashes:x?}").into());
    }
    history.violation()
}

/// The current revision, by a linearizable read. Retries while the leader changes.
async fn current_revision(client: &mut Client) -> Result<i64> {
    loop {
        let request = RangeRequest { key: "probe".into(), ..RangeRequest::default() };
        if let Ok(answer) = client.call::<_, RangeResponse>(path::RANGE, &request).await {
            return Ok(answer.header.unwrap_or_default().revision);
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Checks that a member's local state contains these writes (number and revision) with their values.
async fn verify_writes(
    client: &mut Client,
    expected: &[(usize, i64)],
    writes: std::ops::Range<usize>,
) -> Result<()> {
    let mut found = std::collections::HashMap::new();
    let mut from = key(writes.start);
    loop {
        let request = RangeRequest {
            key: from,
            range_end: key(writes.end),
            limit: KEYS_PER_PAGE,
            serializable: true,
            ..RangeRequest::default()
        };
        let answer: RangeResponse = client.call(path::RANGE, &request).await?;
        for kv in &answer.kvs {
            found.insert(kv.key.clone(), kv.mod_revision);
            if kv.value != kv.key {
                return Err(format!("{:?} has the value {:?}", kv.key, kv.value).into());
            }
        }
        match answer.kvs.last() {
            Some(last) if answer.more => from = [&last.key[..], b"\0"].concat().into(),
            _ => break,
        }
    }
    for &(number, revision) in expected {
        match found.get(&key(number)) {
            None => {
                return Err(
                    format!("{KEY_PREFIX}{number}, acknowledged at revision {revision}, is lost").into()
                );
            }
            // A write that was repeated after a lost answer may have been executed twice.
            Some(stored) if *stored < revision => {
                return Err(format!(
                    "{KEY_PREFIX}{number} has revision {stored}, but was acknowledged at {revision}"
                )
                .into());
            }
            Some(_) => {}
        }
    }
    Ok(())
}
