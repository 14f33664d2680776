//! The permissions that each request needs. Applied entries and reads from a root use the same rules.
//!
//! A transaction needs the permissions of all its operations, as if each were a request of its own. That includes both
//! branches and nested transactions. Otherwise the branch not taken, nesting or `prev_kv` could reveal what a plain
//! read would not.

use trilith_engine::{KeyRange, View};
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use trilith_rpc::status::Status;

use super::Guard;
use crate::apply::command::Command;
use crate::apply::range::{ReadError, key_range};

/// Permission denied, or a failure of the store.
pub type Error = ReadError;

/// Checks an entry against its proposer's permissions. Commands that are not listed were checked by the member that
/// received them, or come from members alone.
pub fn command(view: View<'_>, guard: &Guard, command: &Command) -> Result<(), Error> {
    match command {
        Command::Put(request) => put(view, guard, request),
        Command::DeleteRange(request) => Ok(delete(guard, request)?),
        Command::Txn(request) => txn(view, guard, request),
        Command::Range(request) => Ok(range(guard, request)?),
        Command::LeaseRevoke(request) => guard.write_attached(view, request.id),
        Command::AuthEnable(_)
        | Command::AuthDisable(_)
        | Command::AuthUserAdd(_)
        | Command::AuthUserDelete(_)
        | Command::AuthUserChangePassword(_)
        | Command::AuthUserGrantRole(_)
        | Command::AuthUserRevokeRole(_)
        | Command::AuthRoleAdd(_)
        | Command::AuthRoleDelete(_)
        | Command::AuthRoleGrantPermission(_)
        | Command::AuthRoleRevokePermission(_) => Ok(guard.admin()?),
        _ => Ok(()),
    }
}

/// Checks a range, alone or in a transaction.
pub fn range(guard: &Guard, request: &RangeRequest) -> Result<(), Status> {
    guard.read(key_range(&request.key, &request.range_end))
}

/// Checks a put. A client that attaches a key to a lease can revoke the lease and so delete its other keys. So the
/// client needs write permission for those too.
fn put(view: View<'_>, guard: &Guard, request: &PutRequest) -> Result<(), Error> {
    let key = KeyRange { start: &request.key, end: None };
    guard.write(key)?;
    if request.lease != 0 {
        guard.write_attached(view, request.lease)?;
    }
    if request.prev_kv {
        guard.read(key)?;
    }
    Ok(())
}

fn delete(guard: &Guard, request: &DeleteRangeRequest) -> Result<(), Status> {
    let range = key_range(&request.key, &request.range_end);
    guard.write(range)?;
    if request.prev_kv { guard.read(range) } else { Ok(()) }
}

/// Checks the comparisons of a transaction, and the operations of both its branches.
pub fn txn(view: View<'_>, guard: &Guard, request: &TxnRequest) -> Result<(), Error> {
    for compare in &request.compare {
        guard.read(key_range(&compare.key, &compare.range_end))?;
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Op::RequestRange(request)) => range(guard, request)?,
            Some(Op::RequestPut(request)) => put(view, guard, request)?,
            Some(Op::RequestDeleteRange(request)) => delete(guard, request)?,
            Some(Op::RequestTxn(request)) => txn(view, guard, request)?,
            None => {}
        }
    }
    Ok(())
}
