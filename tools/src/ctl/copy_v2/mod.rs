//! `copy-v2`: copies the nodes of a running v2 server into the v3 keys from which Trilith serves the v2 API.
//!
//! The whole source is read and checked before the first write. Nodes are written in the order of their creation, each
//! in a transaction of its own. Equal nodes are skipped, so the command can be repeated after any interruption.

mod source;

use std::collections::BTreeSet;

use tokio::time::Instant;
use tonic::{Code, Response, Status};
use trilith_gocompat::pflag::Kind::{Bool, Str};
use trilith_gocompat::pflag::{Flag, flag};
use trilith_proto::etcdserverpb as pb;
use trilith_v2::Path;
use trilith_v2::import::{self, Destination, SourceNode};

use super::Session;
use crate::client::{Client, Config};
use crate::exit::Failure;
use crate::terminal::{print_err, print_out};
use source::Source;

pub(super) const FLAGS: &[Flag] = &[
    flag("delete", Bool, "false", "Also delete the v2 nodes that only the destination has"),
    flag("source-cacert", Str, "", "CA bundle that verifies the source's certificate"),
    flag("source-cert", Str, "", "Client certificate file for the source"),
    flag(
        "source-data-dir",
        Str,
        "",
        "Data directory of a source member, in which hidden nodes are looked up",
    ),
    flag("source-key", Str, "", "Key file of --source-cert"),
    flag(
        "source-user",
        Str,
        "",
        "username[:password] of the source's v2 API; prompts for a missing password",
    ),
    flag("source-wal-dir", Str, "", "That member's --wal-dir, if it has one"),
];

/// The number of keys that one read of the destination returns.
const PAGE_KEYS: i64 = 1000;

pub(super) async fn copy(session: &Session) -> Result<(), Failure> {
    let Some((_, hidden)) = session.args().split_first() else {
        return Err(Failure::bad_args("copy-v2 takes the client URL of the v2 server as its first argument"));
    };
    let source = Source::read(&session.flags, &session.text(0), hidden).await?;
    let target = Target { client: session.connect().await?, config: &session.config };

    let mut copied = 0;
    for node in &source.nodes {
        let failed =
            |error| Failure::error(format_args!("cannot copy {}: {error}; run the command again", node.path));
        copied += usize::from(target.write(node, source.read_at, source.index).await.map_err(failed)?);
    }

    let extra = target.extra_nodes(&source).await.map_err(Failure::error)?;
    let deletes = session.flags.bool("delete");
    for path in extra.iter().filter(|_| deletes) {
        let deleted = target.call(target.client.kv().txn(import::delete(path))).await;
        deleted.map_err(|error| Failure::error(format_args!("cannot delete {path}: {error}")))?;
    }

    // The root is not counted.
    let (equal, deleted) = (source.nodes.len() - 1 - copied, if deletes { extra.len() } else { 0 });
    print_out(format!("{copied} nodes copied, {equal} unchanged, {deleted} deleted\n").as_bytes())?;
    if let Some(first) = extra.first().filter(|_| !deletes) {
        let count = extra.len();
        print_err(format_args!(
            "warning: {count} nodes, such as {first}, are not at the source; --delete deletes them"
        ));
    }
    source.warnings.iter().for_each(|warning| print_err(format_args!("warning: {warning}")));
    Ok(())
}

/// The cluster that gets the copy.
struct Target<'a> {
    client: Client,
    config: &'a Config,
}

impl Target<'_> {
    /// Waits for one call. `--command-timeout` applies to each.
    async fn call<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, String> {
        self.client.with_deadline(self.config.deadline()).call(call).await
    }

    /// Writes a node whose TTL was read at `read_at`. Returns whether the destination lacked it.
    async fn write(&self, node: &SourceNode, read_at: Instant, index: i64) -> Result<bool, String> {
        // A node that has expired meanwhile is still copied, since its children follow.
        let ttl = node.ttl.map(|ttl| ttl.saturating_sub(read_at.elapsed().as_secs()).max(1));
        let node = &SourceNode { ttl, ..node.clone() };
        let found = self.call(self.client.kv().range(Destination::request(&node.path))).await?;
        let destination = Destination::new(&node.path, &found.kvs);

        let mut lease = 0;
        if let Some(ttl) = ttl {
            let request = pb::LeaseGrantRequest { id: 0, ttl: ttl.try_into().unwrap_or(i64::MAX) };
            lease = self.call(self.client.lease().lease_grant(request)).await?.id;
        }
        if let Some(txn) = destination.write(node, lease, index) {
            self.call(self.client.kv().txn(txn)).await?;
        }

        if let Some(id) = destination.lease() {
            let revoke = async {
                match self.client.lease().lease_revoke(pb::LeaseRevokeRequest { id }).await {
                    Err(status) if status.code() == Code::NotFound => Ok(Response::new(Default::default())),
                    revoked => revoked,
                }
            };
            self.call(revoke).await?;
        }
        Ok(!destination.has(node))
    }

    /// The highest nodes that the destination has and the source would have listed, but has not.
    async fn extra_nodes(&self, source: &Source) -> Result<Vec<Path>, String> {
        let known: BTreeSet<&Path> = source.nodes.iter().map(|node| &node.path).collect();
        let (mut request, mut extra) = (import::keys_of(&Path::root()), Vec::<Path>::new());
        request.limit = PAGE_KEYS;
        loop {
            let page = self.call(self.client.kv().range(request.clone())).await?;
            for path in page.kvs.iter().filter_map(|kv| import::node_of(&kv.key)) {
                let is_covered = extra.last().is_some_and(|parent| parent.contains(&path));
                if !is_covered && !known.contains(&path) && source.would_list(&path) {
                    extra.push(path);
                }
            }
            match page.kvs.last() {
                Some(last) if page.more => request.key = [&last.key[..], b"\0"].concat().into(),
                _ => return Ok(extra),
            }
        }
    }
}
