//! Compares the members' keys while one of them runs etcd. By default, etcd never notices a difference itself.

use trilith_proto::trilithpb::report::KeyHash;

use crate::cluster::{Cluster, Member};
use crate::finding::{CRITICAL, Problem, problem};

pub(crate) fn check(cluster: &Cluster<'_>) -> Option<Problem> {
    if cluster.has_several_ids() {
        return None;
    }

    let mut evidence = cluster.evidence(|member| {
        let KeyHash { known_revision, read_revision, .. } = *member.report.key_hash.as_ref()?;
        (0 < read_revision && read_revision < known_revision).then(|| {
            format!(
                "serves revision {read_revision} as the latest, although another member has {known_revision}"
            )
        })
    });

    let hashes: Vec<&KeyHash> = cluster.members.iter().filter_map(hash_of).collect();
    let contradicts =
        |one: &KeyHash| hashes.iter().any(|other| span(one) == span(other) && one.hash != other.hash);
    evidence.extend(cluster.evidence(|member| {
        let own = hash_of(member).filter(|own| contradicts(own))?;
        Some(format!("hash {} at revision {}", own.hash, own.revision))
    }));

    // The majority need not be right: two members may have come from one damaged snapshot.
    let advice = [
        "Clients get different data from different members. Save a snapshot of each before you restart any.",
        "Compare their keys, decide which data is right, and replace the other members.",
        "See docs/starting.md, \"Diverged data\".",
    ];
    problem(CRITICAL, "diverged", "The members have different keys", evidence, &advice)
}

/// A line for each member of etcd whose keys could not be compared with those of all other hashed members.
pub(crate) fn not_compared(cluster: &Cluster<'_>) -> Vec<String> {
    if cluster.members.len() < 2 {
        return Vec::new();
    }

    let voters = cluster.members.iter().filter(|member| !member.status.is_learner).count();
    let hashes: Vec<&KeyHash> = cluster.members.iter().filter_map(hash_of).collect();
    cluster.evidence(|member| {
        if member.is_trilith() {
            return None;
        }
        let reason = match &member.report.key_hash {
            None if member.status.is_learner => "a learner gives no hash, so promote or remove it first",
            None => "it gave no hash",
            Some(own) if !own.failure.is_empty() => &own.failure,
            Some(_) if hashes.len() < voters.min(2) => "no other member gave a hash",
            Some(own) if hashes.iter().any(|other| span(own) != span(other)) => {
                "the hashes cover different revisions, as during a compaction"
            }
            Some(_) => return None,
        };
        Some(format!("its keys were not compared: {reason}"))
    })
}

fn hash_of<'a>(member: &Member<'a>) -> Option<&'a KeyHash> {
    member.report.key_hash.as_ref().filter(|hash| hash.failure.is_empty())
}

/// Only hashes of the same revisions can be compared. Before the first compaction, releases report 0 or -1.
fn span(hash: &KeyHash) -> (i64, i64) {
    (hash.compact_revision.max(0), hash.revision)
}
