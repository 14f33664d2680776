//! What a member serves on its client ports.
//!
//! `grpc` routes each method to its handler in `trilith_member::service`. `http` has the pages for health, version and
//! metrics. `trilith_net` carries both, and turns requests to the JSON gateway into gRPC calls.

mod doctor;
mod grpc;
mod http;
mod reporter;

pub(crate) use self::doctor::Doctor;
pub use self::grpc::Api;
pub use self::http::{MemberSite, ServerMetrics};
pub(crate) use self::http::{MonitoringSite, Phase, disk_check};
pub(crate) use self::reporter::Reporter;
