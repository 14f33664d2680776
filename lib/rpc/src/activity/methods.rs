//! The table of all gRPC methods: the audit class of each, and the fields that say what a call is about.
//!
//! Only the fields listed here are ever shown. None of them is a value, a password, a token or a search text.

use crate::fields;

/// The kind of a call in the audit log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    Write,
    Admin,
    Login,
    Snapshot,
    Watch,
    Read,
}

impl Class {
    pub(super) fn name(self) -> &'static str {
        match self {
            Write => "write",
            Admin => "admin",
            Login => "login",
            Snapshot => "snapshot",
            Watch => "watch",
            Read => "read",
        }
    }

    /// Whether a call may change the cluster.
    pub(super) fn mutates(self) -> bool {
        matches!(self, Write | Admin | Login)
    }
}

/// What the duration of a call means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Length {
    /// The call should end soon, so it can be slow.
    Short,
    /// The call has one request, and then waits for peers, for other clients or for its own.
    Lasting,
    /// The call is a stream of requests.
    Stream,
}

/// How a field is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// The key that the call reads or writes, or the start of its range.
    Key,
    RangeEnd,
    Text,
    Texts,
    /// The id of a lease or member, in hexadecimal as `etcdctl` prints it.
    Id,
    Number,
    /// An enum or boolean, as the JSON for each of its values.
    Choice(&'static [&'static str]),
}

/// A field's name in the audit log, the field numbers that lead to it, and its format.
pub(super) type Field = (&'static str, &'static [u32], Format);

#[derive(Debug)]
pub(super) struct Method {
    /// `/package.Service/Method`
    path: &'static str,
    class: Class,
    pub(super) length: Length,
    pub(super) request: &'static [Field],
    pub(super) response: &'static [Field],
}

use Class::{Admin, Login, Read, Snapshot, Watch, Write};
use Format::{Choice, Id, Key, Number, RangeEnd, Text, Texts};

const KEY: Field = ("key", &[1], Key);
const RANGE_END: Field = ("range_end", &[2], RangeEnd);
const RANGE: &[Field] = &[KEY, RANGE_END, ("at_revision", &[4], Number)];
const LEASE: &[Field] = &[("lease", &[1], Id)];
const MEMBER: Field = ("member", &[1], Id);
const USER: Field = ("target_user", &[1], Text);
const ROLE: Field = ("role", &[1], Text);
const NAME: Field = ("name", &[1], Key);
const LEADER: &[Field] = &[("key", &[1, 2], Key), ("name", &[1, 1], Text)];
const PERMISSION: &[Field] = &[
    ROLE,
    ("permission", &[2, 1], Choice(&["\"read\"", "\"write\"", "\"readwrite\""])),
    ("key", &[2, 2], Text),
    ("range_end", &[2, 3], Text),
];
const ALARM: &[Field] = &[
    ("action", &[1], Choice(&["\"get\"", "\"activate\"", "\"deactivate\""])),
    ("member", &[2], Id),
    ("alarm", &[3], Choice(&["\"NONE\"", "\"NOSPACE\"", "\"CORRUPT\""])),
];
const DOWNGRADE: &[Field] =
    &[("action", &[1], Choice(&["\"validate\"", "\"enable\"", "\"cancel\""])), ("version", &[2], Text)];
const NEW_MEMBER: &[Field] = &[("peer_urls", &[1], Texts), ("learner", &[2], Choice(&["false", "true"]))];

const TXN_PATH: &str = "/etcdserverpb.KV/Txn";
const ALARM_PATH: &str = "/etcdserverpb.Maintenance/Alarm";

/// Field numbers of TxnRequest and RequestOp.
const TXN_COMPARE: u32 = 1;
const TXN_SUCCESS: u32 = 2;
const TXN_FAILURE: u32 = 3;
const OP_RANGE: u32 = 1;
const OP_TXN: u32 = 4;
/// The decoder refuses transactions that are nested more deeply.
const TXN_DEPTH_MAX: usize = 50;

const fn method(path: &'static str, class: Class, request: &'static [Field]) -> Method {
    Method { path, class, length: Length::Short, request, response: &[] }
}

/// Searched in order, so the most frequent methods come first.
static METHODS: &[Method] = &[
    method("/etcdserverpb.KV/Put", Write, &[KEY, ("lease", &[3], Id)]),
    method("/etcdserverpb.KV/Range", Read, RANGE),
    method(TXN_PATH, Write, &[]),
    method("/etcdserverpb.KV/DeleteRange", Write, &[KEY, RANGE_END]).returns(&[("deleted", &[2], Number)]),
    method("/etcdserverpb.KV/RangeStream", Read, RANGE),
    method("/etcdserverpb.KV/Compact", Admin, &[("at_revision", &[1], Number)]),
    // These are the fields of each WatchCreateRequest.
    method("/etcdserverpb.Watch/Watch", Watch, &[KEY, RANGE_END, ("at_revision", &[3], Number)]).stream(),
    method("/etcdserverpb.Lease/LeaseGrant", Write, &[("ttl", &[1], Number)]).returns(&[("lease", &[2], Id)]),
    method("/etcdserverpb.Lease/LeaseRevoke", Write, LEASE),
    method("/etcdserverpb.Lease/LeaseKeepAlive", Read, &[]).stream(),
    method("/etcdserverpb.Lease/LeaseTimeToLive", Read, LEASE),
    method("/etcdserverpb.Lease/LeaseLeases", Read, &[]),
    method("/etcdserverpb.Cluster/MemberAdd", Admin, NEW_MEMBER).returns(&[("member", &[2, 1], Id)]),
    method("/etcdserverpb.Cluster/MemberRemove", Admin, &[MEMBER]),
    method("/etcdserverpb.Cluster/MemberUpdate", Admin, &[MEMBER, ("peer_urls", &[2], Texts)]),
    method("/etcdserverpb.Cluster/MemberPromote", Admin, &[MEMBER]),
    method("/etcdserverpb.Cluster/MemberList", Read, &[]),
    method(ALARM_PATH, Admin, ALARM),
    method("/etcdserverpb.Maintenance/Status", Read, &[]),
    method("/etcdserverpb.Maintenance/Defragment", Admin, &[]),
    method("/etcdserverpb.Maintenance/Hash", Admin, &[]),
    method("/etcdserverpb.Maintenance/HashKV", Admin, &[("at_revision", &[1], Number)]),
    method("/etcdserverpb.Maintenance/Snapshot", Snapshot, &[]).lasting(),
    method("/etcdserverpb.Maintenance/MoveLeader", Admin, &[MEMBER]),
    method("/etcdserverpb.Maintenance/Downgrade", Admin, DOWNGRADE),
    method("/etcdserverpb.Auth/Authenticate", Login, &[]),
    method("/etcdserverpb.Auth/AuthEnable", Admin, &[]),
    method("/etcdserverpb.Auth/AuthDisable", Admin, &[]),
    method("/etcdserverpb.Auth/AuthStatus", Read, &[]),
    method("/etcdserverpb.Auth/UserAdd", Admin, &[USER]),
    method("/etcdserverpb.Auth/UserGet", Admin, &[USER]),
    method("/etcdserverpb.Auth/UserList", Admin, &[]),
    method("/etcdserverpb.Auth/UserDelete", Admin, &[USER]),
    method("/etcdserverpb.Auth/UserChangePassword", Admin, &[USER]),
    method("/etcdserverpb.Auth/UserGrantRole", Admin, &[USER, ("role", &[2], Text)]),
    method("/etcdserverpb.Auth/UserRevokeRole", Admin, &[USER, ("role", &[2], Text)]),
    method("/etcdserverpb.Auth/RoleAdd", Admin, &[ROLE]),
    method("/etcdserverpb.Auth/RoleGet", Admin, &[ROLE]),
    method("/etcdserverpb.Auth/RoleList", Admin, &[]),
    method("/etcdserverpb.Auth/RoleDelete", Admin, &[ROLE]),
    method("/etcdserverpb.Auth/RoleGrantPermission", Admin, PERMISSION),
    method(
        "/etcdserverpb.Auth/RoleRevokePermission",
        Admin,
        &[ROLE, ("key", &[2], Text), ("range_end", &[3], Text)],
    ),
    method("/v3lockpb.Lock/Lock", Write, &[NAME, ("lease", &[2], Id)])
        .returns(&[("key", &[2], Text)])
        .lasting(),
    method("/v3lockpb.Lock/Unlock", Write, &[KEY]),
    method("/v3electionpb.Election/Campaign", Write, &[NAME, ("lease", &[2], Id)])
        .returns(&[("key", &[2, 2], Text)])
        .lasting(),
    method("/v3electionpb.Election/Proclaim", Write, LEADER),
    method("/v3electionpb.Election/Resign", Write, LEADER),
    method("/v3electionpb.Election/Leader", Read, &[NAME]),
    method("/v3electionpb.Election/Observe", Watch, &[NAME]).lasting(),
    method("/grpc.health.v1.Health/Check", Read, &[]),
    method("/grpc.health.v1.Health/List", Read, &[]),
    method("/grpc.health.v1.Health/Watch", Read, &[]).lasting(),
    method("/trilithpb.Inspect/Usage", Read, &[("prefix", &[1], Key)]),
    method("/trilithpb.Inspect/History", Read, &[KEY]),
    method("/trilithpb.Inspect/Find", Read, &[("prefix", &[2], Key)]),
    method("/trilithpb.Inspect/Activity", Read, &[]),
    method("/trilithpb.Inspect/SlowRequests", Read, &[]),
    method("/trilithpb.Inspect/Watchers", Read, &[]),
    method("/trilithpb.Inspect/Overview", Read, &[]),
    // It waits for silent peers by design. The console repeats it, which would push the real slow requests out.
    method("/trilithpb.Inspect/Diagnose", Read, &[]).lasting(),
    method("/trilithpb.Inspect/ListFaults", Read, &[]),
];

/// The leader's revocation of an expired lease, which no client can call.
pub(super) static LEASE_EXPIRY: Method = method("Lease/Expire", Write, LEASE);

impl Method {
    const fn returns(self, response: &'static [Field]) -> Method {
        Method { response, ..self }
    }

    const fn lasting(self) -> Method {
        Method { length: Length::Lasting, ..self }
    }

    const fn stream(self) -> Method {
        Method { length: Length::Stream, ..self }
    }

    pub(super) fn find(path: &str) -> Option<&'static Method> {
        METHODS.iter().find(|method| method.path == path)
    }

    /// `Service/Method`
    pub(super) fn name(&self) -> &'static str {
        self.path.rsplit_once('.').map_or(self.path, |(_, name)| name)
    }

    pub(super) fn is_txn(&self) -> bool {
        self.path == TXN_PATH
    }

    /// Whether a call is a single proposal, which takes effect even if its response is lost.
    pub(super) fn is_kv(&self) -> bool {
        self.path.starts_with("/etcdserverpb.KV/")
    }

    /// The class of a call. It depends on the request for transactions and alarms.
    pub(super) fn class(&self, request: Option<&[u8]>) -> Class {
        match request {
            Some(txn) if self.is_txn() && !may_write(txn, 0) => Read,
            Some(alarm) if self.path == ALARM_PATH && fields::number(alarm, &[1]) == 0 => Read,
            _ => self.class,
        }
    }

    /// Visits the key and range end of a request. For a transaction, these are the operations of its success branch,
    /// or else its first comparison.
    pub(super) fn keys<'r>(&self, request: &'r [u8], mut visit: impl FnMut(&'r [u8], &'r [u8])) {
        if self.is_txn() {
            if txn_keys(request, 0, &mut visit) == 0
                && let Some(compare) = fields::repeated(request, TXN_COMPARE).next()
            {
                visit(fields::bytes(compare, &[3]), fields::bytes(compare, &[64]));
            }
            return;
        }

        match self.request {
            [(_, key, Key), (_, end, RangeEnd), ..] => {
                visit(fields::bytes(request, key), fields::bytes(request, end))
            }
            [(_, key, Key), ..] => visit(fields::bytes(request, key), &[]),
            _ => {}
        }
    }
}

/// Whether any branch of a transaction has a put or a delete.
fn may_write(txn: &[u8], depth: usize) -> bool {
    let ops = fields::delimited(txn).filter(|(field, _)| [TXN_SUCCESS, TXN_FAILURE].contains(field));
    ops.flat_map(|(_, op)| fields::delimited(op)).any(|(kind, request)| match kind {
        OP_RANGE => false,
        OP_TXN => depth >= TXN_DEPTH_MAX || may_write(request, depth + 1),
        _ => true,
    })
}

/// Returns the number of keys visited.
fn txn_keys<'r>(txn: &'r [u8], depth: usize, visit: &mut impl FnMut(&'r [u8], &'r [u8])) -> usize {
    const OP_PUT: u32 = 2;
    let mut count = 0;
    for (kind, request) in fields::repeated(txn, TXN_SUCCESS).flat_map(fields::delimited) {
        if kind < OP_TXN {
            // The second field of a put is its value.
            visit(
                fields::bytes(request, &[1]),
                if kind == OP_PUT { &[] } else { fields::bytes(request, &[2]) },
            );
            count += 1;
        } else if kind == OP_TXN && depth < TXN_DEPTH_MAX {
            count += txn_keys(request, depth + 1, visit);
        }
    }
    count
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn text(message: &[u8], field: u32) -> String {
        String::from_utf8(fields::bytes(message, &[field]).to_vec()).unwrap()
    }

    /// The descriptors of all messages, or of all services, by their full names.
    fn descriptors(field: u32) -> BTreeMap<String, &'static [u8]> {
        let in_file = |file| fields::repeated(file, field).map(move |item| (file, item));
        let items = fields::repeated(trilith_proto::DESCRIPTORS, 1).flat_map(in_file);
        items.map(|(file, item)| (format!(".{}.{}", text(file, 2), text(item, 1)), item)).collect()
    }

    /// The name of the field at this path.
    fn field_name(messages: &BTreeMap<String, &[u8]>, message: &str, path: &[u32]) -> String {
        let mut all = fields::repeated(messages[message], 2);
        let field = all.find(|field| fields::number(field, &[3]) == u64::from(path[0])).unwrap();
        if path.len() == 1 { text(field, 1) } else { field_name(messages, &text(field, 6), &path[1..]) }
    }

    #[test]
    fn every_rpc_has_an_audit_class_and_shows_no_secret() {
        const HARMLESS: &str = "key range_end revision start_revision lease ID TTL deleted peerURLs isLearner \
            action memberID alarm targetID version name user role permType prefix";
        let (messages, mut count) = (descriptors(4), 0);
        for (service, descriptor) in descriptors(6) {
            for rpc in fields::repeated(descriptor, 2) {
                let path = format!("/{}/{}", &service[1..], text(rpc, 1));
                let method = Method::find(&path).unwrap_or_else(|| panic!("{path} has no audit class"));
                assert_eq!(method.length == Length::Stream, fields::number(rpc, &[5]) == 1, "{path}");
                count += 1;

                let request = text(rpc, 2).replace(".WatchRequest", ".WatchCreateRequest");
                for (message, shown) in [(request, method.request), (text(rpc, 3), method.response)] {
                    for (_, field, _) in shown {
                        let name = field_name(&messages, &message, field);
                        assert!(HARMLESS.split(' ').any(|harmless| harmless == name), "{path} shows {name}");
                    }
                }
            }
        }
        assert_eq!(count, METHODS.len());
    }
}
