//! The classes of gRPC methods under overload.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    /// The cluster or its operator needs the call, most of all under overload. It does not wait for other calls.
    Urgent,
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
