//! Routes the calls of Inspect, Trilith's own service.

use trilith_member::core::Handle;
use trilith_member::service::inspect;
use trilith_net::grpc::server::{Call, no_such_method};

use super::Api;

/// The start of the path of each method.
pub(super) const PREFIX: &str = "/trilithpb.Inspect/";

pub(super) fn route(_: &Api, core: Handle, path: &str, call: Call) {
    match path.strip_prefix(PREFIX).unwrap_or_default() {
        "History" => call.unary(async move |request| inspect::history(&core, request).await),
        "Find" => call.unary(async move |request| inspect::find(&core, request).await),
        _ => call.refuse(no_such_method(path)),
    }
}
