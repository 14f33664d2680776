//! The JSON of nodes, lists and events, as etcd writes it.

use std::fmt::Write;
use std::time::Duration;

use trilith_gocompat::json::Dialect;
use trilith_telemetry::log_value::Timestamp;

use crate::path::Path;
use crate::record::{Action, MICROS_PER_SECOND, Node};

/// The end of the year 9999. Clients cannot parse later times.
const EXPIRATION_MAX: u64 = 253_402_300_799 * MICROS_PER_SECOND;

/// A change of a node. The writer and the watchers get the same one.
#[derive(Debug)]
pub(crate) struct Event {
    pub(crate) action: Action,
    /// The new node, or the removed one.
    pub(crate) node: Node,
    /// The node that a write has replaced.
    pub(crate) previous: Option<Node>,
    pub(crate) index: i64,
    /// The time from which the shown TTLs count.
    pub(crate) time: u64,
}

impl Event {
    pub(crate) fn of_write(action: Action, node: Node, previous: Option<Node>) -> Event {
        Event { action, index: node.mod_revision, time: node.header.time, node, previous }
    }

    /// Without a `time`, the removed node shows no TTL.
    pub(crate) fn of_removal(action: Action, node: Node, index: i64, time: Option<u64>) -> Event {
        Event { action, node, previous: None, index, time: time.unwrap_or(u64::MAX) }
    }

    pub(crate) fn is_creation(&self) -> bool {
        self.action == Action::Create || (self.action == Action::Set && self.previous.is_none())
    }

    /// A line of JSON. Without `has_nodes`, a write shows only its action.
    pub(crate) fn to_json(&self, has_nodes: bool) -> String {
        let (mut json, removes) = (begin(self.action), self.action.removes());
        if has_nodes || removes {
            json.push_str(r#","node":"#);
            open_node(&mut json, &self.node, (!removes).then_some(self.time));
            close_node(&mut json, &self.node, self.index);

            if let Some(previous) = if removes { Some(&self.node) } else { self.previous.as_ref() } {
                json.push_str(r#","prevNode":"#);
                open_node(&mut json, previous, Some(self.time));
                close_node(&mut json, previous, previous.modified_index());
            }
        }
        json + "}\n"
    }
}

/// The response to a read of `node`. `below` has the listed nodes in [`Path::list_order`].
pub(crate) fn list_json(node: &Node, below: &[Node], now: u64) -> String {
    let mut json = begin(Action::Get) + r#","node":"#;
    let mut open = Vec::new();
    for node in [node].into_iter().chain(below) {
        close_up_to(&mut json, &mut open, Some(&node.path));
        if let Some((_, has_children)) = open.last_mut() {
            json.push_str(if *has_children { "," } else { r#","nodes":["# });
            *has_children = true;
        }
        open_node(&mut json, node, Some(now));
        open.push((node, false));
    }
    close_up_to(&mut json, &mut open, None);
    json + "}\n"
}

/// Closes the open nodes that do not contain `next`. Each comes with whether its list of children has begun.
fn close_up_to(json: &mut String, open: &mut Vec<(&Node, bool)>, next: Option<&Path>) {
    while let Some((node, has_children)) =
        open.pop_if(|(node, _)| !next.is_some_and(|next| node.path.contains(next)))
    {
        if has_children {
            json.push(']');
        }
        close_node(json, node, node.modified_index());
    }
}

fn begin(action: Action) -> String {
    format!(r#"{{"action":{}"#, serde_json::to_string(&action).expect("a name always encodes"))
}

/// Writes the fields that precede a node's children. Without a `time`, it omits the value and the TTL.
fn open_node(json: &mut String, node: &Node, time: Option<u64>) {
    if node.path.is_root() {
        return json.push_str(r#"{"dir":true"#);
    }
    json.push_str(r#"{"key":"#);
    push_string(json, node.path.as_bytes());
    if node.is_directory() {
        json.push_str(r#","dir":true"#);
    } else if time.is_some() {
        json.push_str(r#","value":"#);
        push_string(json, &node.value);
    }

    // Writing to a string never fails.
    let Some((expiration, time)) = node.expiration().zip(time) else { return };
    let shown = Timestamp::utc(Duration::from_micros(expiration.min(EXPIRATION_MAX)));
    let _ = write!(json, r#","expiration":"{shown}""#);
    if expiration > time {
        let _ = write!(json, r#","ttl":{}"#, (expiration - time).div_ceil(MICROS_PER_SECOND));
    }
}

fn close_node(json: &mut String, node: &Node, modified_index: i64) {
    for (name, index) in [("modifiedIndex", modified_index), ("createdIndex", node.created_index())] {
        if index > 0 {
            let _ = write!(json, r#","{name}":{index}"#);
        }
    }
    json.push('}');
}

/// Appends a string as Go does. It escapes markup, and replaces each byte that is not UTF-8.
pub(crate) fn push_string(json: &mut String, bytes: &[u8]) {
    Dialect::Legacy.push_string(json, bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_escaped_as_in_go() {
        let mut json = String::new();
        push_string(&mut json, b"a\"\\\n\x01<\xc3\xa9\xe2\x80\xa8\xe2\x80'");
        assert_eq!(json, r#""a\"\\\n\u0001\u003cé\u2028\ufffd\ufffd'""#);
    }
}
