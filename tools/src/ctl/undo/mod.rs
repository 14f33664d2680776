//! `undo`: copies keys as they were at an earlier revision into the running cluster.
//!
//! Each write is guarded by a comparison with the key as the command has read it, so no concurrent change is lost.
//! Nothing is deleted, and a second run skips what the first has written. Memory holds one page of keys, the values
//! of one read, and one transaction.

mod cluster;
mod report;
mod selection;
mod source;
mod transaction;
mod writer;

use trilith_gocompat::escape;
use trilith_gocompat::pflag::Kind::{Bool, Int, Str, Uint};
use trilith_gocompat::pflag::{Flag, flag};

use self::cluster::Cluster;
use self::report::Report;
use self::selection::Selection;
use self::source::Source;
use self::writer::Writer;
use super::Session;
use crate::client::status_failure;
use crate::exit::Failure;
use crate::key_pattern::PREFIX_FLAG;
use crate::key_range::ZERO_KEY;
use crate::terminal::print_err;
use crate::utl::encrypted::IDENTITY_FLAG;

pub(super) const FLAGS: &[Flag] = &[
    flag("backup", Str, "", "Read the keys from this continuous backup"),
    flag("chain", Str, "", "Use only this history of the backup, as named by 'etcdutl backup list'"),
    flag(
        "drop-expired-leases",
        Bool,
        "false",
        "Write keys whose lease is gone without one, instead of skipping them",
    ),
    flag("dry-run", Bool, "false", "Print what would be created, overwritten and skipped, and write nothing"),
    IDENTITY_FLAG,
    flag(
        "kubernetes-namespace",
        Str,
        "",
        "Instead of keys: exactly this Kubernetes namespace and its objects",
    ),
    flag("kubernetes-prefix", Str, "/registry", "The API server's --etcd-prefix"),
    flag("max-txn-ops", Uint, "128", "The members' --max-txn-ops"),
    flag("overwrite", Bool, "false", "Also replace keys that exist with another value"),
    PREFIX_FLAG,
    flag("snapshot", Str, "", "Read the keys from this snapshot file"),
    flag("to-revision", Int, "0", "Copy the keys as they were at this revision"),
    flag("to-time", Str, "", "Copy the keys as they were at this time, such as '10m ago'; needs --backup"),
];

/// How many keys are read with their values at once. Each may take megabytes.
const VALUES_PER_READ: usize = 64;

pub(super) async fn undo(session: &Session) -> Result<(), Failure> {
    let flags = &session.flags;
    let selection = Selection::new(session.args(), flags)?;
    source::check_flags(flags)?;
    let report = Report::new(flags)?;

    // A wrong endpoint or password shows before the long replay of a backup.
    let cluster = Cluster::new(session.connect().await?, &session.config, flags.size("max-txn-ops"));
    let source = Source::open(flags).await?;
    for doubt in source.doubts(&cluster).await {
        print_err(format_args!("Warning: {doubt}"));
    }

    let mut writer = Writer::new(&cluster, flags, report);
    let outcome = copy(&source, &selection, &cluster, &mut writer).await;
    writer.into_report().finish(source.revision, outcome)
}

async fn copy(
    source: &Source,
    selection: &Selection,
    cluster: &Cluster,
    writer: &mut Writer<'_>,
) -> Result<(), Failure> {
    let mut has_warned = false;
    for (mut start, end) in selection.ranges() {
        loop {
            let (mut keys, has_more) = source.keys(cluster, start, &end).await?;
            let last = keys.last().cloned();
            keys.retain(|key| selection.matches(key));

            for keys in keys.chunks(VALUES_PER_READ) {
                let earlier = source.pairs(cluster, keys).await?;
                let current = cluster.get(keys, 0).await.map_err(status_failure)?;
                for (earlier, current) in earlier.into_iter().zip(current) {
                    if !has_warned
                        && current.as_ref().is_some_and(|current| source.contradicts(&earlier, current))
                    {
                        has_warned = true;
                        print_err(format_args!(
                            "Warning: the source is another cluster's, or another history of this one: the two \
                             differ in what {} was at revision {}",
                            escape(&earlier.key),
                            source.revision
                        ));
                    }
                    writer.add(earlier, current).await?;
                }
            }

            let Some(last) = last.filter(|_| has_more) else { break };
            start = [&last, ZERO_KEY].concat().into();
        }
    }
    writer.flush().await
}
