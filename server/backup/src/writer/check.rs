//! Checks that the target still has the newest base. Without it, no new change can be restored.
//!
//! The check follows one base until it sees a newer one. So it also notices a deleted base that a new one has
//! already replaced. It is the only regular request of an idle writer, and so reveals a target that hangs.

use std::io;

use super::context::Context;
use super::retention::may_have_expired;
use crate::catalog::Chain;
use crate::name::BaseName;

#[derive(Debug)]
pub(super) struct BaseCheck {
    /// The checked base, if something other than retention has deleted it.
    pub(super) lost: Option<BaseName>,
    pub(super) newest: Option<BaseName>,
}

/// `is_newest` says that the member knows of no newer base. Then a request that is cheaper than a listing suffices.
pub(super) fn run(context: &Context, base: BaseName, is_newest: bool) -> io::Result<BaseCheck> {
    if is_newest && context.target.exists(&base.to_string())? {
        return Ok(BaseCheck { lost: None, newest: Some(base) });
    }

    let bases = Chain::list_bases(&*context.target, base.chain)?.bases;
    let is_lost = !bases.contains(&base) && !may_have_expired(context, &base, &bases);
    Ok(BaseCheck { lost: is_lost.then_some(base), newest: bases.last().copied() })
}
