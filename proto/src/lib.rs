//! etcd's messages, enums and services as Rust types, with etcd's package names and field numbers.
//!
//! The types are generated at build time from the .proto files in `proto/`. Every `bytes` field is a [`bytes::Bytes`]:
//! a decoded message shares the buffer it was decoded from. Code that keeps a key or a value for long must copy it
//! first.
//!
//! `raftpb`, `walpb`, `snappb` and the log's metadata are proto2, and etcd up to 3.6 writes their zero fields. So set
//! every scalar to `Some`.
#![forbid(unsafe_code)]

pub mod ids;
mod report;
pub mod status;

/// Generated code. The comments in the .proto files document it.
#[allow(missing_docs, unreachable_pub, clippy::all)]
mod generated {
    pub mod authpb {
        include!(concat!(env!("OUT_DIR"), "/authpb.rs"));
    }
    pub mod etcdserverpb {
        include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
    }
    pub mod healthpb {
        include!(concat!(env!("OUT_DIR"), "/grpc.health.v1.rs"));
    }
    pub mod leasepb {
        include!(concat!(env!("OUT_DIR"), "/leasepb.rs"));
    }
    pub mod membershippb {
        include!(concat!(env!("OUT_DIR"), "/membershippb.rs"));
    }
    pub mod mvccpb {
        include!(concat!(env!("OUT_DIR"), "/mvccpb.rs"));
    }
    pub mod otlp {
        include!(concat!(env!("OUT_DIR"), "/otlp.rs"));
    }
    pub mod profiles {
        include!(concat!(env!("OUT_DIR"), "/perftools.profiles.rs"));
    }
    pub mod raftpb {
        include!(concat!(env!("OUT_DIR"), "/raftpb.rs"));
    }
    pub mod snappb {
        include!(concat!(env!("OUT_DIR"), "/snappb.rs"));
    }
    pub mod trilithpb {
        include!(concat!(env!("OUT_DIR"), "/trilithpb.rs"));
    }
    pub mod v3electionpb {
        include!(concat!(env!("OUT_DIR"), "/v3electionpb.rs"));
    }
    pub mod v3lockpb {
        include!(concat!(env!("OUT_DIR"), "/v3lockpb.rs"));
    }
    pub mod walpb {
        include!(concat!(env!("OUT_DIR"), "/walpb.rs"));
    }
}

pub use generated::*;

/// The etcd release whose interfaces Trilith implements. The server and the tools report it as their version.
pub const ETCD_VERSION: &str = "3.7.4";

/// The major and minor number of [`ETCD_VERSION`].
pub fn api_version() -> &'static str {
    ETCD_VERSION.rsplit_once('.').map_or(ETCD_VERSION, |(api, _patch)| api)
}

/// The compiled descriptors of every .proto file, as an encoded `google.protobuf.FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Whether a member that is listed with these client URLs has taken part in its cluster. It publishes them once a
/// leader has reached it. Its name proves nothing, since founders and restored members have one from the beginning.
pub fn has_started(client_urls: &[String]) -> bool {
    !client_urls.is_empty()
}
