//! Routes the calls of Inspect, Trilith's own service.

use trilith_member::core::Handle;
use trilith_member::service::{activity, cluster, inspect, overview};
use trilith_net::grpc::server::{Call, no_such_method};
use trilith_proto::trilithpb::{ListFaultsRequest, OverviewRequest};

use super::Api;

/// The start of the path of each method.
pub(super) const PREFIX: &str = "/trilithpb.Inspect/";

pub(super) fn route(api: &Api, core: Handle, path: &str, call: Call) {
    match path.strip_prefix(PREFIX).unwrap_or_default() {
        "Usage" => call.unary(async move |request| inspect::usage(&core, request).await),
        "History" => call.unary(async move |request| inspect::history(&core, request).await),
        "Find" => call.unary(async move |request| inspect::find(&core, request).await),
        "Activity" => call.unary(async move |request| activity::activity(&core, request).await),
        "SlowRequests" => call.unary(async move |request| activity::slow_requests(&core, request).await),
        "Watchers" => call.unary(async move |request| activity::watchers(&core, request).await),
        "Overview" => {
            let disk_check = *api.disk_check;
            call.unary(async move |_: OverviewRequest| overview::overview(&core, disk_check));
        }
        "ListFaults" => {
            let peers = api.peers.clone();
            call.unary(async move |_: ListFaultsRequest| cluster::list_faults(&core, &*peers));
        }
        "Diagnose" => match api.doctor.clone() {
            Some(doctor) => call.unary(async move |request| doctor.diagnose(&core, request).await),
            None => call.refuse(no_such_method(path)),
        },
        _ => call.refuse(no_such_method(path)),
    }
}
