//! The gRPC services behind the gateway: a member's, or the gRPC proxy's.

use std::fmt;
use std::sync::Arc;

use http::HeaderName;

use super::shared_holders;
use crate::grpc::server::{Call, Routes};

/// Carry the client's address and common name through a pipe, for the logs. Clients cannot set them: the gateway
/// drops headers of these names, and only calls from a pipe are read for them.
pub(super) const CLIENT_ADDRESS: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(super) const CLIENT_COMMON_NAME: HeaderName = HeaderName::from_static("x-forwarded-common-name");
/// Carries the id of the connection's holder in the same way.
pub(super) const CLIENT_HOLDER: HeaderName = HeaderName::from_static("x-forwarded-holder");

type Route = dyn Fn(&str, Call) + Send + Sync;

/// Routes of any type, so that the HTTP code is compiled once.
#[derive(Clone)]
pub(super) struct Services(Arc<Route>);

impl Services {
    pub(super) fn new(routes: impl Routes + Sync) -> Services {
        Services(Arc::new(move |path, call| routes.route(path, call)))
    }
}

impl Routes for Services {
    fn route(&self, path: &str, mut call: Call) {
        let remote =
            call.headers().get(CLIENT_ADDRESS).and_then(|address| address.to_str().ok()?.parse().ok());
        let common_name = call.headers().get(CLIENT_COMMON_NAME);
        call.set_client(remote, common_name.map(|name| String::from_utf8_lossy(name.as_bytes()).into()));

        let holder_id = call.headers().get(CLIENT_HOLDER).and_then(|id| id.to_str().ok()?.parse().ok());
        if let Some(holder) = holder_id.and_then(shared_holders::find) {
            call.set_connection_holder(holder);
        }
        (self.0)(path, call);
    }
}

impl fmt::Debug for Services {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Services")
    }
}
