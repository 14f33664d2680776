//! Begins the observation of a call.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use trilith_rpc::activity::{Activity, CallerName, LastCaller, Observation, Observe, Observer, Origin};

use super::Handle;

impl Observe for Handle {
    fn observe(&self, path: &str, origin: Origin<'_>, last: &mut LastCaller) -> Observation {
        Handle::observe(self, path, origin, last)
    }
}

impl Handle {
    /// What this member has observed of its clients.
    pub fn activity(&self) -> &Activity {
        &self.shared.activity
    }

    /// Begins to observe a call of this handle's caller. `path` is `/package.Service/Method`.
    pub fn observe(&self, path: &str, origin: Origin<'_>, last: &mut LastCaller) -> Observation {
        let credentials = self.auth_enabled().then_some(&self.caller);
        if let Some(observer) = &last.observer
            && last.credentials.as_ref() == credentials
            && observer.caller.has_origin(origin)
        {
            return Observation::begin(Rc::clone(observer), path);
        }

        let user = self.identity().ok().map(|identity| identity.user);
        let is_known = user.is_some();
        let caller = Arc::new(CallerName::new(user.unwrap_or_default(), origin));
        let observer = Rc::new(Observer { activity: Arc::clone(&self.shared.activity), caller });
        // The user of a token never changes, but this member may learn of an unknown token later.
        if is_known {
            *last = LastCaller { credentials: credentials.cloned(), observer: Some(Rc::clone(&observer)) };
        }
        Observation::begin(observer, path)
    }

    /// Whether this is the member with this id, or is connected to it.
    pub(crate) fn reaches(&self, member: u64) -> bool {
        member == self.shared.ids.member_id || self.shared.connections.is_up_for(member, Duration::ZERO)
    }
}
