//! `db dump`: prints etcd's buckets. A store and its export give the same lines.
//!
//! The dump of a database ends at a damaged page. A wrong hash names no page, so such a snapshot prints nothing.

use std::path::Path;

use trilith_engine::bolt::exported_entries;
use trilith_engine::snapshot::Format;
use trilith_engine::{BUCKETS, TreeId, parse_revision_key};
use trilith_gocompat::pflag::FlagSet;

use super::fields::{Fields, decode, plain, text, word};
use super::output::{Output, range};
use crate::exit::Failure;
use crate::utl::files::{lock_shared, open_bolt};
use crate::utl::snapshot::{Accept, Snapshot};

pub(in crate::utl) fn dump(path: &Path, flags: &FlagSet) -> Result<(), Failure> {
    let mut output = Output::new(flags)?;
    let revisions = range(flags, "start-rev", "end-rev")?;
    let trees = selected_buckets(flags.string("bucket"), revisions.is_some())?;
    let path = if path.is_dir() { &path.join("member/snap/db") } else { path };
    let lock = lock_shared(path, flags.duration("timeout"))?;
    let mut print = |tree: TreeId, key: &[u8], value: &[u8]| {
        let revision = || parse_revision_key(key).map_or(0, |(revision, _)| revision.main.unsigned_abs());
        if revisions.as_ref().is_some_and(|range| !range.contains(&revision())) {
            return Ok(());
        }
        output.line([word("bucket", tree.name())].into_iter().chain(entry_fields(tree, key, value)).collect())
    };

    let snapshot = Snapshot::open(path)?;
    let judge = || snapshot.read(Accept::Unhashed, "checking the snapshot", |_| ());
    let bolt = (snapshot.format == Format::Bolt).then(|| open_bolt(path)).transpose()?;
    let is_database = match &bolt {
        Some(file) => file.ends_like_database()?,
        None => snapshot.format == Format::Store,
    };
    if !is_database {
        judge()?;
    }

    if let Some(file) = bolt {
        for tree in trees {
            let Some(bucket) = file.bucket(tree.name().as_bytes())? else { continue };
            let mut entries = file.entries(&bucket)?;
            while let Some(entry) = entries.next()? {
                print(tree, entry.key, entry.value)?;
            }
        }
    } else {
        // The store takes the lock itself.
        drop(lock);
        let store = snapshot.store(&mut |_, _| {})?;
        let from = revisions.as_ref().map(|range| range.start().to_be_bytes().to_vec()).unwrap_or_default();
        for tree in trees {
            exported_entries(&store.reader().root(), tree, &from, |key, value| print(tree, key, value))?;
        }
    }

    output.flush()?;
    if is_database {
        judge()?;
    }
    Ok(snapshot.check_unchanged()?)
}

fn selected_buckets(name: &str, by_revision: bool) -> Result<Vec<TreeId>, Failure> {
    let named = BUCKETS.iter().find(|bucket| bucket.0.eq_ignore_ascii_case(name)).map(|bucket| bucket.1);
    match named {
        None if !name.is_empty() => {
            let known = BUCKETS.map(|bucket| bucket.0).join(", ");
            Err(Failure::bad_args(format_args!("unknown bucket {name:?}; use one of {known}")))
        }
        None | Some(TreeId::Key) if by_revision => Ok(vec![TreeId::Key]),
        Some(_) if by_revision => Err(Failure::bad_args("--start-rev and --end-rev need --bucket key")),
        Some(tree) => Ok(vec![tree]),
        None => Ok(BUCKETS.map(|bucket| bucket.1).to_vec()),
    }
}

fn entry_fields(tree: TreeId, key: &[u8], value: &[u8]) -> Fields {
    match tree {
        TreeId::Key => {
            let mut fields = Vec::new();
            if let Some((revision, tombstone)) = parse_revision_key(key) {
                fields.extend([plain("revision", revision.main), plain("sub", revision.sub)]);
                fields.push(word("type", if tombstone { "DELETE" } else { "PUT" }));
            }
            fields.extend(decode("mvccpb.KeyValue", value));
            fields
        }
        TreeId::Lease => decode("leasepb.Lease", value),
        TreeId::Alarm => decode("etcdserverpb.AlarmMember", key),
        TreeId::AuthUsers => decode("authpb.User", value),
        TreeId::AuthRoles => decode("authpb.Role", value),
        _ => {
            let value = match (key, value.first_chunk()) {
                (b"consistent_index" | b"term" | b"authRevision", Some(number))
                | (b"scheduledCompactRev" | b"finishedCompactRev", Some(number)) => {
                    plain("value", u64::from_be_bytes(*number))
                }
                (b"authEnabled", _) => plain("value", value == [1]),
                _ => text("value", value),
            };
            vec![text("name", key), value]
        }
    }
}
