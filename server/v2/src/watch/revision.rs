//! Turns the v3 changes of one revision into at most one event, in constant memory.
//!
//! | changes | event |
//! | --- | --- |
//! | a deletion key is put | its action, for its node |
//! | a record with an action is put | that action, unless it is a refresh |
//! | only a record with a lease is deleted | `expire` |
//! | a record is deleted, with any keys below it | `delete` |
//! | a directory key is deleted without its record | none: this purges an expired directory |
//! | a v3 client deletes several nodes | `delete` of the directory that contains them |

use trilith_proto::mvccpb::event::EventType;
use trilith_proto::mvccpb::{self, KeyValue};

use crate::event::Event;
use crate::path::{Part, Path};
use crate::record::{Action, Header, Node};

/// What the changes of a revision have shown so far.
#[derive(Debug, Default)]
pub(crate) struct Revision {
    pub(super) number: i64,
    /// A compaction has removed a previous node.
    pub(super) is_compacted: bool,
    deletion_key: Option<(Path, Header)>,
    written: Option<Event>,
    deleted: Option<Deleted>,
}

#[derive(Debug)]
struct Deleted {
    /// The node of the first deleted key, and its record if that was the key.
    first: (Path, Option<Node>),
    /// The deepest path that contains all deleted keys.
    common: Path,
    is_single: bool,
}

impl Revision {
    pub(crate) fn new(number: i64) -> Revision {
        Revision { number, ..Revision::default() }
    }

    pub(crate) fn add(&mut self, change: &mvccpb::Event) {
        let Some(kv) = &change.kv else { return };
        let Some((path, part)) = Path::of_key(&kv.key).filter(|(path, _)| !path.is_root()) else { return };
        match (change.r#type(), part) {
            (EventType::Put, Part::Record) => self.add_record(path, kv, change.prev_kv.as_ref()),
            (EventType::Put, Part::Deletion) => {
                self.deletion_key = Header::decode(&kv.value).map(|(header, _)| (path, header));
            }
            (EventType::Put, Part::Directory) | (EventType::Delete, Part::Deletion) => {}
            (EventType::Delete, Part::Record | Part::Directory) => {
                self.add_deleted(path, part, change.prev_kv.as_ref())
            }
        }
    }

    fn add_record(&mut self, path: Path, kv: &KeyValue, previous: Option<&KeyValue>) {
        let node = Node::decode(path, kv);
        if let Some(action) = node.header.action.filter(|_| self.written.is_none()) {
            self.is_compacted |= kv.version > 1 && previous.is_none();
            let previous = previous.map(|kv| Node::decode(node.path.clone(), kv));
            self.written = Some(Event::of_write(action, node, previous));
        }
    }

    fn add_deleted(&mut self, path: Path, part: Part, previous: Option<&KeyValue>) {
        if let Some(deleted) = &mut self.deleted {
            deleted.is_single = false;
            while !deleted.common.contains(&path) {
                deleted.common = deleted.common.ancestor(deleted.common.depth() - 1);
            }
            return;
        }

        self.is_compacted |= part == Part::Record && previous.is_none();
        let record = previous.filter(|_| part == Part::Record).map(|kv| Node::decode(path.clone(), kv));
        self.deleted = Some(Deleted { first: (path.clone(), record), common: path, is_single: true });
    }

    pub(crate) fn into_event(self) -> Option<Event> {
        let index = self.number;
        if let Some((path, Header { action: Some(action), time, .. })) = self.deletion_key {
            let record = self.deleted.and_then(|deleted| deleted.first.1).filter(|node| node.path == path);
            return Some(Event::of_removal(
                action,
                record.unwrap_or_else(|| Node::implicit(path, index)),
                index,
                Some(time),
            ));
        }
        if let Some(written) = self.written {
            return Some(written).filter(|written| !written.node.header.refresh);
        }

        let Deleted { first: (path, record), common, is_single } = self.deleted?;
        let node = if common == path { record? } else { Node::implicit(common, index) };
        let action = if is_single && node.lease != 0 { Action::Expire } else { Action::Delete };
        Some(Event::of_removal(action, node, index, None))
    }
}
