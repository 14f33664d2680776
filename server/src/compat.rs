//! Keeps the former public paths of this crate working. Our own code does not use them.
#![allow(missing_docs)]

pub use trilith_net::grpc::{client as grpc_client, tracing};
pub use trilith_net::socket;
pub use trilith_process::{logging, memory, profiles as debug, runtime};

pub use crate::peer::versions;

pub mod metrics {
    pub use trilith_net::grpc::metrics::CallMetrics;

    pub use crate::api::ServerMetrics;
}

pub mod rpc {
    pub use trilith_net::grpc::server::*;

    pub use crate::api::Api;
}

pub mod tls {
    pub use trilith_net::tls::*;

    pub use crate::run::tls::Ports;
}

pub mod web {
    pub use trilith_net::http::{Page, Pages, Site};

    pub use crate::api::MemberSite;
}
