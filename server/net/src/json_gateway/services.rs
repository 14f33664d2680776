//! The gRPC services behind the gateway: a member's, or the gRPC proxy's.

use std::fmt;
use std::sync::Arc;

use http::HeaderName;

use crate::grpc::server::{Call, Routes};

/// Carries the client's address through a pipe, for the log.
pub(super) const CLIENT_ADDRESS: HeaderName = HeaderName::from_static("x-forwarded-for");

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
        call.set_remote(remote);
        (self.0)(path, call);
    }
}

impl fmt::Debug for Services {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Services")
    }
}
