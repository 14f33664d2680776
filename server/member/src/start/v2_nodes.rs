//! Finds out which nodes the v2 store in a data directory of etcd holds. It only reads, so etcd may be running.
//!
//! That store is the one in the newest snapshot file, plus the writes in the log after it. Their outcome is not in the
//! log, and values are not tracked here. So the result errs on the safe side: it may list a node that is gone.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use prost::Message;
use trilith_disk::Disk;
use trilith_proto::raftpb::EntryType;
use trilith_state::apply::command::v2::{V2Request, is_client_path};
use trilith_state::apply::v2_store;
use trilith_wal::inspect::Item;
use trilith_wal::repair::survey;

use super::old_members::{read_snapshot_file, snapshot_files};
use crate::error::TakeoverError;

/// The expiration of a node that has no TTL, or an unknown one.
const NEVER: i64 = i64::MAX;
/// Stands for the names that POST has chosen.
const POSTED_NAME: &str = "*";
/// Deeper paths are cut off, since each ancestor of a path is recorded.
const DEPTH_MAX: usize = 100;

/// The data that clients have left in a v2 store.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct V2Nodes {
    /// The paths of keys and directories, as clients know them, in order.
    pub paths: Vec<String>,
    /// Whether the store has users or roles.
    pub has_users: bool,
}

impl V2Nodes {
    /// Reads the snapshot files in `snap_dir` and the log in `log_dir`.
    pub fn read(disk: &dyn Disk, snap_dir: &Path, log_dir: &Path) -> Result<V2Nodes, TakeoverError> {
        let mut files = snapshot_files(disk, snap_dir, log_dir)?.into_iter();
        let snapshot = files.find_map(|(index, path)| Some((index, read_snapshot_file(disk, &path).ok()?)));
        let (after, snapshot) = snapshot.unwrap_or_default();
        let mut tree = Tree(v2_store::client_paths(snapshot.data()).map(|path| (path, NEVER)).collect());
        drop(snapshot);

        let (mut requests, mut committed) = (Vec::<(u64, V2Request)>::new(), 0);
        survey(disk, log_dir, |item| match item {
            Item::HardState(state) => committed = state.commit(),
            Item::Entry(entry) => {
                let index = entry.index();
                // A new leader may have replaced the end of the log.
                while requests.pop_if(|(last, _)| *last >= index).is_some() {}
                if index > after && entry.r#type() == EntryType::EntryNormal {
                    requests.extend(decode(entry.data()).map(|request| (index, request)));
                }
            }
            _ => {}
        })?;

        // A SYNC visits all nodes, and only the last one matters.
        let is_sync = |(index, request): &(u64, V2Request)| request.method == "SYNC" && *index <= committed;
        let last_sync = requests.iter().rposition(is_sync);
        for (at, (index, request)) in requests.iter().enumerate() {
            if request.method != "SYNC" || Some(at) == last_sync {
                tree.apply(request, *index <= committed);
            }
        }
        Ok(tree.into_nodes())
    }

    /// Whether the store has nothing that clients have written.
    pub fn is_empty(&self) -> bool {
        self.paths.is_empty() && !self.has_users
    }

    /// Names a few of the nodes, for a message.
    pub(super) fn summary(&self) -> String {
        let examples: Vec<_> = self.paths.iter().take(3).collect();
        match (examples.is_empty(), self.has_users) {
            (true, _) => "users or roles".to_owned(),
            (false, true) => format!("users or roles, and keys such as {examples:?}"),
            (false, false) => format!("keys such as {examples:?}"),
        }
    }
}

/// Decodes a request of the v2 API, without its value.
fn decode(data: &[u8]) -> Option<V2Request> {
    let mut request = V2Request::decode(data).ok().filter(|request| !request.method.is_empty())?;
    request.value = Bytes::new();
    Some(request)
}

/// The nodes that may exist, each with the latest expiration that it may have.
struct Tree(BTreeMap<String, i64>);

impl Tree {
    fn apply(&mut self, request: &V2Request, is_committed: bool) {
        let path = String::from_utf8_lossy(&request.path).into_owned();
        let expiration = if request.expiration > 0 { request.expiration } else { NEVER };
        let compares = request.prev_index > 0 || !request.prev_value.is_empty();

        match request.method.as_str() {
            "POST" => self.write(format!("{path}/{POSTED_NAME}"), expiration),
            // Such a write creates nothing, but may remove a TTL.
            "PUT" if request.prev_exist.unwrap_or(compares) && !self.0.contains_key(&path) => {}
            "PUT" => self.write(path, expiration),
            "DELETE" if is_committed && !compares => self.delete(&path, request.recursive),
            "SYNC" if is_committed => self.expire(request.time),
            _ => {}
        }
    }

    fn write(&mut self, path: String, expiration: i64) {
        if !is_client_path(path.as_bytes()) {
            return;
        }
        let ancestors = path.match_indices('/').map(|(at, _)| &path[..at]).take(DEPTH_MAX);
        for ancestor in ancestors.filter(|ancestor| is_client_path(ancestor.as_bytes())) {
            self.0.insert(ancestor.to_owned(), NEVER);
        }
        let latest = self.0.entry(path).or_insert(expiration);
        *latest = expiration.max(*latest);
    }

    fn delete(&mut self, path: &str, is_recursive: bool) {
        // etcd refuses to delete the root.
        if !is_client_path(path.as_bytes()) {
            return;
        }
        // `0` follows the slash.
        let below = self.0.range(format!("{path}/")..format!("{path}0")).map(|(path, _)| path.clone());
        let below: Vec<String> = below.take(if is_recursive { usize::MAX } else { 1 }).collect();
        if is_recursive || below.is_empty() {
            for path in below.iter().map(String::as_str).chain([path]) {
                self.0.remove(path);
            }
        }
    }

    fn expire(&mut self, now: i64) {
        self.0.retain(|_, expiration| *expiration > now);
    }

    fn into_nodes(self) -> V2Nodes {
        let has_users = self.0.keys().any(|path| !path.starts_with("/1/"));
        let paths = self.0.keys().filter_map(|path| path.strip_prefix("/1")).map(str::to_owned).collect();
        V2Nodes { paths, has_users }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies requests such as `PUT /a ttl`, and returns the paths that are left.
    fn left(requests: &[&str]) -> Vec<String> {
        let mut tree = Tree(BTreeMap::new());
        for words in requests {
            let (method, path) = (words.split(' ').next().unwrap(), words.split(' ').nth(1).unwrap_or(""));
            let mut request = V2Request::default();
            (request.method, request.path) = (method.to_owned(), format!("/1{path}").into());
            request.recursive = words.ends_with("recursive");
            request.prev_index = words.ends_with("compare").into();
            (request.expiration, request.time) = (words.ends_with("ttl").into(), 2);
            tree.apply(&request, !words.ends_with("uncommitted"));
        }
        tree.into_nodes().paths
    }

    #[test]
    fn nodes_that_are_surely_gone_are_not_listed() {
        for requests in [
            &["PUT /a", "DELETE /a"][..],
            &["PUT /a/b", "DELETE /a/b", "DELETE /a"],
            &["POST /a/b", "DELETE /a recursive"],
            &["PUT /a ttl", "SYNC"],
            &["PUT /a compare", "QGET /b"],
        ] {
            assert_eq!(left(requests), [""; 0], "{requests:?}");
        }
    }

    #[test]
    fn nodes_that_may_exist_are_listed() {
        assert_eq!(left(&["PUT /a/b", "PUT /a-b", "DELETE /a"]), ["/a", "/a-b", "/a/b"]);
        assert_eq!(left(&["PUT /a", "PUT /a0", "DELETE /a recursive", "DELETE  recursive"]), ["/a0"]);
        assert_eq!(left(&["PUT /a", "DELETE /a compare", "DELETE /a uncommitted"]), ["/a"]);
        assert_eq!(left(&["PUT /a ttl", "PUT /a compare", "PUT /b/c ttl", "SYNC"]), ["/a", "/b"]);
        assert_eq!(left(&["POST"]), ["/*"]);
    }
}
