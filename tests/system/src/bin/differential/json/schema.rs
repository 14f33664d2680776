//! The routes of etcd's JSON gateway and their messages, from the tables in `proto/reference/`.

use std::collections::BTreeMap;

macro_rules! table {
    ($name:literal) => {
        include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../proto/reference/", $name))
    };
}

/// A route of the gateway.
#[derive(Debug)]
pub(super) struct Route {
    /// The path, which begins with `/v3/`.
    pub(super) path: &'static str,
    /// The full name of its request message.
    pub(super) request: &'static str,
}

/// A field of a message.
#[derive(Debug, Clone, Copy)]
pub(super) struct Field {
    pub(super) name: &'static str,
    /// A scalar type of protobuf, `enum NAME`, or the full name of a message.
    pub(super) kind: &'static str,
    pub(super) repeated: bool,
    /// Whether it belongs to a oneof group.
    pub(super) one_of: bool,
}

#[derive(Debug)]
pub(super) struct Schema {
    pub(super) routes: Vec<Route>,
    messages: BTreeMap<&'static str, Vec<Field>>,
    enums: BTreeMap<&'static str, Vec<&'static str>>,
}

fn rows(table: &'static str) -> impl Iterator<Item = Vec<&'static str>> {
    table.lines().skip(1).map(|line| line.split('\t').collect())
}

impl Schema {
    pub(super) fn read() -> Schema {
        let requests: BTreeMap<String, &str> =
            rows(table!("rpcs.tsv")).map(|row| (format!("{}.{}", row[0], row[1]), row[2])).collect();
        let route = |row: Vec<&'static str>| {
            let method = row[3].strip_prefix("gateway to ")?;
            Some(Route { path: row[1], request: requests[method] })
        };
        let (mut messages, mut enums) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<_>>::new());
        for row in rows(table!("messages.tsv")) {
            let (message, name, kind, markers) = (row[0], row[2], row[3], row[5]);
            match row[4] {
                "field" => messages.entry(message).or_default().push(Field {
                    name,
                    kind,
                    repeated: markers == "repeated",
                    one_of: markers.starts_with("oneof:"),
                }),
                "enum-value" => enums.entry(message).or_default().push(name),
                _ => {}
            }
        }
        Schema { routes: rows(table!("http.tsv")).filter_map(route).collect(), messages, enums }
    }

    /// The fields of a message.
    pub(super) fn fields(&self, message: &str) -> Vec<Field> {
        self.messages.get(message).cloned().unwrap_or_default()
    }

    /// The names of an enumeration's values, ordered by number.
    pub(super) fn names(&self, enumeration: &str) -> &[&'static str] {
        &self.enums[enumeration]
    }
}
