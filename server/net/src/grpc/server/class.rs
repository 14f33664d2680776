//! The classes of gRPC methods under overload.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    /// The cluster or its operator needs the call, most of all under overload. It does not wait for other calls.
    Urgent,
    /// An ordinary call whose request may grow a lot when it is decoded.
    Transaction,
    /// Its response is nearly always tiny, so it does not wait for the responses of other connections. Those may be
    /// waiting for window updates, and so for the turn that the put holds.
    Put,
    Ordinary,
}

impl Class {
    pub(super) fn of(path: &str) -> Class {
        if let Some(method) = path.strip_prefix("/etcdserverpb.KV/") {
            return match method {
                "Txn" => Class::Transaction,
                "Put" => Class::Put,
                "Compact" => Class::Urgent,
                _ => Class::Ordinary,
            };
        }
        match path {
            "/etcdserverpb.Lease/LeaseKeepAlive"
            | "/etcdserverpb.Maintenance/Status"
            | "/etcdserverpb.Maintenance/Alarm"
            | "/etcdserverpb.Maintenance/MoveLeader"
            | "/grpc.health.v1.Health/Check"
            | "/grpc.health.v1.Health/List" => Class::Urgent,
            _ if path.starts_with("/etcdserverpb.Cluster/") => Class::Urgent,
            _ => Class::Ordinary,
        }
    }
}

/// The memory of a call that stays open for as long as its client likes: its task, and the state of its handler. None
/// for other calls. The sizes were measured as the growth of the resident set.
pub(super) fn lasting_bytes(path: &str) -> Option<usize> {
    match path {
        "/etcdserverpb.Watch/Watch"
        | "/v3lockpb.Lock/Lock"
        | "/v3electionpb.Election/Campaign"
        | "/v3electionpb.Election/Observe" => Some(8 << 10),
        "/etcdserverpb.Lease/LeaseKeepAlive" => Some(5 << 10),
        "/grpc.health.v1.Health/Watch" => Some(3 << 10),
        _ => None,
    }
}
