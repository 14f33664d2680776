//! The commands that only Trilith's `etcdctl` has, and what they share: calls of the Inspect service, and output.
//!
//! Keys, values and other strings from clients never reach the terminal unescaped.

mod decode;
mod du;
mod find;
mod history;
pub(super) mod output;

use tonic::{Code, Response, Status};

pub(super) use self::decode::print_decoded;
pub(super) use self::du::{DU_FLAGS, du};
pub(super) use self::find::{FIND_FLAGS, find};
pub(super) use self::history::{HISTORY_FLAGS, history};
use super::Session;
use crate::client::Client;
use crate::exit::Failure;
use crate::terminal::print_err;

/// Makes a call of the Inspect service, within `--command-timeout` from now.
///
/// # Errors
/// Code 1: the call failed. Code 4: the server lacks the call, which `command` needs.
pub(super) async fn ask<T>(
    session: &Session,
    client: &Client,
    command: &str,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Failure> {
    try_ask(session, client, call).await?.map_err(|status| {
        let cause = status.message().strip_prefix("trilith: ").unwrap_or(
            "the server is etcd or an older Trilith; name a current Trilith member with --endpoints",
        );
        Failure::bad_feature(format_args!("'etcdctl {command}' needs Trilith: {cause}"))
    })
}

/// Like [`ask`]. The inner error is the status of a server that lacks the call.
async fn try_ask<T>(
    session: &Session,
    client: &Client,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<Result<T, Status>, Failure> {
    let call = async {
        match call.await {
            Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(Err(status))),
            outcome => outcome.map(|response| response.map(Ok)),
        }
    };
    client.with_deadline(session.config.deadline()).call(call).await.map_err(Failure::error)
}

/// Reads a flag that counts something.
fn count_flag(session: &Session, name: &str) -> Result<u32, Failure> {
    u32::try_from(session.flags.int(name))
        .map_err(|_| Failure::bad_args(format_args!("--{name} must be between 0 and {}", u32::MAX)))
}

/// Says on standard error that an answer is marked as local.
fn warn_if_local(local: bool) {
    if local {
        print_err(format_args!(
            "warning: this answer is local: no quorum has confirmed it, so it may lack recent writes"
        ));
    }
}
