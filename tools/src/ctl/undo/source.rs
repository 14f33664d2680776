//! The earlier state that `undo` copies from: the cluster's own history, a continuous backup, or a snapshot.

use bytes::Bytes;
use prost::Message;
use tonic::Status;
use trilith_engine::{KeyRange, Root};
use trilith_gocompat::pflag::FlagSet;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::mvccpb::KeyValue;
use trilith_state::apply::members;

use super::cluster::{Cluster, malformed};
use crate::client::status_failure;
use crate::exit::Failure;
use crate::key_range::ZERO_KEY;
use crate::utl::for_undo::{Provenance, load_backup, load_snapshot};

/// How many keys are listed at once, without their values.
const KEYS_PER_PAGE: usize = 4096;

/// Refuses flags that select no source, or several.
pub(super) fn check_flags(flags: &FlagSet) -> Result<(), Failure> {
    let [backup, snapshot, revision, time] =
        ["backup", "snapshot", "to-revision", "to-time"].map(|name| flags.changed(name));
    let problem = if backup && snapshot {
        "give either --backup or --snapshot, not both"
    } else if time && !backup {
        "--to-time needs --backup, because only a continuous backup records times; without one, \
         find the revision with 'etcdctl history KEY', and give --to-revision"
    } else if flags.changed("chain") && !backup {
        "--chain needs --backup"
    } else if !(revision || time || snapshot) {
        "say which state to copy: --to-revision N, --backup URL with --to-revision or --to-time, or --snapshot FILE"
    } else if revision && flags.int("to-revision") < 1 {
        "--to-revision must be at least 1"
    } else {
        return Ok(());
    };
    Err(Failure::bad_args(problem))
}

pub(super) struct Source {
    /// None for the cluster's own history.
    root: Option<Root>,
    /// None unless the source is a backup.
    provenance: Option<Provenance>,
    pub(super) revision: i64,
}

impl Source {
    pub(super) async fn open(flags: &FlagSet) -> Result<Source, Failure> {
        let revision = flags.int("to-revision");
        if !flags.changed("backup") && !flags.changed("snapshot") {
            return Ok(Source { root: None, provenance: None, revision });
        }
        let flags = flags.clone();
        let load = move || match flags.changed("backup") {
            true => load_backup(&flags).map(|(root, provenance)| (root, Some(provenance))),
            false => load_snapshot(&flags).map(|root| (root, None)),
        };
        let (root, provenance) = tokio::task::spawn_blocking(load).await.map_err(Failure::error)??;

        let (oldest, newest) = (root.view().compact_revision().max(1), root.view().revision());
        let revision = if revision == 0 { newest } else { revision };
        if !(oldest..=newest).contains(&revision) {
            return Err(Failure::error(format_args!(
                "the snapshot has the revisions {oldest} to {newest}, but not {revision}"
            )));
        }
        Ok(Source { root: Some(root), provenance, revision })
    }

    /// Reasons why this may not be the state that the user means. None is an error: a restore can change a cluster's
    /// ids, and an idle cluster records no time.
    pub(super) async fn doubts(&self, cluster: &Cluster) -> Vec<String> {
        let Some(root) = &self.root else { return Vec::new() };
        // An empty transaction needs no permission.
        let header = match cluster.txn(pb::TxnRequest::default()).await {
            Ok(response) => response.header.unwrap_or_default(),
            Err(status) => {
                return vec![format!("cannot compare the source with the cluster: {}", status.message())];
            }
        };
        let (revision, current) = (self.revision, header.revision);

        let difference = match &self.provenance {
            Some(Provenance { cluster_id, .. }) => (*cluster_id != header.cluster_id).then(|| {
                format!(
                    "it has the cluster id {cluster_id:x}, and the endpoints have {:x}",
                    header.cluster_id
                )
            }),
            None => {
                has_other_members(root, cluster).await.then(|| "they have no member in common".to_owned())
            }
        };
        let difference = difference.or_else(|| {
            (revision > current)
                .then(|| format!("it has revision {revision}, and the cluster only {current}"))
        });
        let mut doubts = Vec::from_iter(difference.map(|difference| {
            format!(
                "the source is another cluster's, or this cluster was rebuilt since: {difference}; check the source \
                 and --endpoints"
            )
        }));

        if let Some(Provenance { early_end: Some(end), .. }) = &self.provenance
            && current != revision
        {
            doubts.push(format!(
                "the backup ends before the requested time, at {end} with revision {revision}, but the cluster is at \
                 revision {current}; the keys may get older values than they had at that time"
            ));
        }
        doubts
    }

    /// Whether the cluster already had the `current` pair at the source's revision, where the source has another.
    pub(super) fn contradicts(&self, earlier: &KeyValue, current: &KeyValue) -> bool {
        current.mod_revision <= self.revision && current != earlier
    }

    /// The first keys of a range in etcd's encoding, and whether more may follow.
    pub(super) async fn keys(
        &self,
        cluster: &Cluster,
        start: Bytes,
        end: &Bytes,
    ) -> Result<(Vec<Bytes>, bool), Failure> {
        if let Some(root) = &self.root {
            let range = KeyRange { start: &start, end: Some(if end == ZERO_KEY { b"" } else { end }) };
            let found = root.view().keys(range, self.revision)?.take(KEYS_PER_PAGE);
            let keys = found.map(|found| Ok(Bytes::copy_from_slice(&found?.key)));
            let keys = keys.collect::<Result<Vec<_>, Failure>>()?;
            let has_more = keys.len() == KEYS_PER_PAGE;
            return Ok((keys, has_more));
        }

        let request = pb::RangeRequest {
            key: start,
            range_end: end.clone(),
            revision: self.revision,
            limit: KEYS_PER_PAGE as i64,
            keys_only: true,
            ..Default::default()
        };
        let page = cluster.range(request).await.map_err(|status| self.explain(status))?;
        Ok((page.kvs.into_iter().map(|pair| pair.key).collect(), page.more))
    }

    /// Reads keys that [`Source::keys`] has returned.
    pub(super) async fn pairs(&self, cluster: &Cluster, keys: &[Bytes]) -> Result<Vec<KeyValue>, Failure> {
        let Some(root) = &self.root else {
            let pairs = cluster.get(keys, self.revision).await.map_err(|status| self.explain(status))?;
            return pairs.into_iter().collect::<Option<_>>().ok_or_else(|| status_failure(malformed()));
        };

        let view = root.view();
        let read = |key: &Bytes| {
            let found = view.keys(KeyRange { start: key, end: None }, self.revision)?.next();
            let stored = view.kv(found.expect("a root keeps the keys that it has listed")?.modified)?;
            KeyValue::decode(&*stored).map_err(Failure::error)
        };
        keys.iter().map(read).collect()
    }

    fn explain(&self, status: Status) -> Failure {
        let revision = self.revision;
        match status.message() {
            "etcdserver: mvcc: required revision has been compacted" => Failure::error(format_args!(
                "the cluster has compacted revision {revision}; read it from --backup URL or --snapshot FILE"
            )),
            "etcdserver: mvcc: required revision is a future revision" => Failure::error(format_args!(
                "the cluster has not reached revision {revision}; check --to-revision"
            )),
            _ => status_failure(status),
        }
    }
}

/// Whether a snapshot, which has no cluster id, shares no member with the cluster. False if either list is unknown.
async fn has_other_members(root: &Root, cluster: &Cluster) -> bool {
    let saved = members::list(root.view()).unwrap_or_default();
    // A proxy lists itself, without an id.
    let running = cluster.members().await.unwrap_or_default();
    let running: Vec<u64> = running.iter().map(|member| member.id).filter(|id| *id != 0).collect();
    !saved.is_empty() && !running.is_empty() && saved.iter().all(|member| !running.contains(&member.id))
}
