//! Lists watchers for operators. Apart from those that it lists, it visits only the watchers that are behind.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use trilith_rpc::activity::CallerName;

use super::{State, WatcherKey};

/// A watcher, as an operator sees it.
#[derive(Debug)]
pub struct Listed {
    pub caller: Option<Arc<CallerName>>,
    pub watch_id: i64,
    pub key: Bytes,
    /// As in the request: empty for a single key, and a zero byte for all keys from `key` on.
    pub range_end: Bytes,
    pub prev_kv: bool,
    pub revisions_behind: i64,
}

impl State {
    pub(crate) fn set_caller(&mut self, key: u64, caller: Option<Arc<CallerName>>) {
        self.stream(key).caller = caller;
    }

    /// Up to `limit` watchers, the furthest behind first, and the number of all.
    pub(crate) fn list(&self, limit: usize) -> (Vec<Listed>, usize) {
        // The oldest revision that each watcher still has to get.
        let mut unsent: HashMap<WatcherKey, i64> = HashMap::new();
        for (&key, stream) in &self.streams {
            let queued =
                stream.queue.iter().filter_map(|queued| Some((queued.watch_id, queued.first_revision()?)));
            let lagging = stream.lagging.iter().map(|id| (*id, stream.watchers[id].next));
            // A watcher's queued deliveries are in order, and older than all that it has to catch up.
            for (id, revision) in queued.chain(lagging) {
                unsent.entry((key, id)).or_insert(revision);
            }
        }

        let mut behind = Vec::from_iter(unsent.iter().map(|(watcher, revision)| (*revision, *watcher)));
        behind.sort_unstable();
        let all = self.streams.iter().flat_map(|(key, stream)| stream.watchers.keys().map(|id| (*key, *id)));
        let current =
            all.filter(|watcher| !unsent.contains_key(watcher)).map(|watcher| (self.revision + 1, watcher));

        let listed = behind.into_iter().chain(current).filter_map(|(revision, (key, watch_id))| {
            let stream = &self.streams[&key];
            let watcher = stream.watchers.get(&watch_id)?;
            let interval = &watcher.selector.interval;
            let range_end =
                interval.end.clone().map(|end| if end.is_empty() { Bytes::from_static(&[0]) } else { end });
            Some(Listed {
                caller: stream.caller.clone(),
                watch_id,
                key: interval.start.clone(),
                range_end: range_end.unwrap_or_default(),
                prev_kv: watcher.prev_kv,
                revisions_behind: (self.revision - revision + 1).max(0),
            })
        });
        (listed.take(limit).collect(), self.streams.values().map(|stream| stream.watchers.len()).sum())
    }
}
