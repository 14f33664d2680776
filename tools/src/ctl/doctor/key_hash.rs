//! Has a member serve a linearizable read and hash its keys. etcd's status shows no fault of either.

use trilith_doctor::Metrics;
use trilith_proto::etcdserverpb::{HashKvRequest, RangeRequest, ResponseHeader};
use trilith_proto::trilithpb::Report;
use trilith_proto::trilithpb::report::KeyHash;

use super::endpoint::DIAGNOSIS_TIME;
use super::write_probe::{is_denial, is_failed_login};
use crate::client::{Client, Config};

/// Completes the report of the only endpoint of `config`. Some member has reached `known_revision` before this call.
pub(super) async fn add(report: &mut Report, config: &Config, known_revision: i64) {
    let mut key_hash = KeyHash { known_revision, ..KeyHash::default() };
    let outcome = async {
        let client = config.connect(config.deadline()).await.map_err(|failure| failure.text)?;

        let read = read(&client).await;
        match &read {
            Err(error) if is_failed_login(error) => report.failure.clone_from(error),
            Err(error) if !is_denial(error) => {
                if report.refusal.is_empty() {
                    report.refusal = format!("a linearizable read fails: {error}");
                }
            }
            _ => report.proves_quorum = true,
        }
        key_hash.read_revision = revision_at(report.id, read?)?;

        // At the revision of its last compaction, etcd refuses a hash or returns a remembered one. That revision is
        // then the latest, and 0 asks for a new hash of it.
        let is_compacted = Metrics(&report.metrics).compact_revision() >= known_revision.unsigned_abs();
        let revision = if is_compacted { 0 } else { known_revision };
        let client = client.with_deadline(config.deadline() + DIAGNOSIS_TIME);
        let response = client.call(client.maintenance().hash_kv(HashKvRequest { revision })).await?;

        let latest = revision_at(report.id, response.header)?;
        key_hash.revision = if is_compacted { latest } else { revision };
        key_hash.compact_revision = response.compact_revision;
        key_hash.hash = response.hash;
        Ok::<(), String>(())
    };

    if let Err(error) = outcome.await {
        key_hash.failure = error;
    }
    report.key_hash = Some(key_hash);
}

async fn read(client: &Client) -> Result<Option<ResponseHeader>, String> {
    let request = RangeRequest { key: "health".into(), count_only: true, ..RangeRequest::default() };
    Ok(client.call(client.kv().range(request)).await?.header)
}

/// The revision in a response, if it comes from this member.
fn revision_at(member_id: u64, header: Option<ResponseHeader>) -> Result<i64, String> {
    match header {
        Some(header) if header.member_id == member_id => Ok(header.revision),
        _ => Err("another member has answered at its address, as behind a load balancer".to_owned()),
    }
}
