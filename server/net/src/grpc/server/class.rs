//! The classes of gRPC methods under overload.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    /// The cluster or its operator needs the call, most of all under overload. It does not wait for other calls.
    Urgent,
    /// A call with one request that may stay open for any time.
    Lasting,
    /// An ordinary call whose request may grow a lot when it is decoded.
    Transaction,
    Ordinary,
}

impl Class {
    pub(super) fn of(path: &str) -> Class {
        if let Some(method) = path.strip_prefix("/etcdserverpb.KV/") {
            return match method {
                "Txn" => Class::Transaction,
                "Compact" => Class::Urgent,
                "RangeStream" => Class::Lasting,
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
            "/v3lockpb.Lock/Lock"
            | "/v3electionpb.Election/Campaign"
            | "/v3electionpb.Election/Observe"
            | "/etcdserverpb.Maintenance/Snapshot"
            | "/grpc.health.v1.Health/Watch" => Class::Lasting,
            _ if path.starts_with("/etcdserverpb.Cluster/") => Class::Urgent,
            _ => Class::Ordinary,
        }
    }
}
