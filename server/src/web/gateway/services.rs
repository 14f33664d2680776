//! The gRPC services behind the gateway: a member's, or the gRPC proxy's.

use std::fmt;
use std::sync::Arc;

use crate::rpc::{Call, Routes};

type Route = dyn Fn(&str, Call) + Send + Sync;

/// Routes of any type, so that the HTTP code is compiled once.
#[derive(Clone)]
pub(in crate::web) struct Services(Arc<Route>);

impl Services {
    pub(in crate::web) fn new(routes: impl Routes + Sync) -> Services {
        Services(Arc::new(move |path, call| routes.route(path, call)))
    }
}

impl Routes for Services {
    fn route(&self, path: &str, call: Call) {
        (self.0)(path, call);
    }
}

impl fmt::Debug for Services {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Services")
    }
}
