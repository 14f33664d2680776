//! How the transport begins to observe a call, without knowing its server.

use std::rc::Rc;

use super::caller::Origin;
use super::observation::{Observation, Observer};
use crate::credentials::Caller;

/// A server that observes its calls.
pub trait Observe {
    /// Begins to observe a call. `path` is `/package.Service/Method`.
    fn observe(&self, path: &str, origin: Origin<'_>, last: &mut LastCaller) -> Observation;
}

/// The caller of a connection's previous call. Most connections have only one, which is then identified only once.
#[derive(Debug, Default)]
pub struct LastCaller {
    /// None while authentication is disabled.
    pub credentials: Option<Caller>,
    /// None before the first call.
    pub observer: Option<Rc<Observer>>,
}
