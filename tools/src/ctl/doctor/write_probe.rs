//! Sends a request that changes nothing through the log. Reads can succeed while no write commits.

use trilith_proto::etcdserverpb::{AlarmRequest, AuthRoleListRequest};
use trilith_proto::trilithpb::Report;
use trilith_rpc::status::{
    AUTH_FAILED, AUTH_OLD_REVISION, INVALID_AUTH_TOKEN, PERMISSION_DENIED, USER_EMPTY, USER_NOT_FOUND,
};

use crate::client::Config;

/// Completes the report of the only endpoint of `config`.
pub(super) async fn add(report: &mut Report, config: &Config) {
    // The request would fail for the same reason.
    if !report.refusal.is_empty() {
        return;
    }

    match send(report, config).await {
        Ok(()) => report.proves_quorum = true,
        Err(error) if is_denial(&error) => {
            report.proves_quorum = true;
            report.restricted = true;
        }
        Err(error) if is_failed_login(&error) => report.failure = error,
        Err(error) => {
            report.write_failure = format!("a request that needs the log, as writes do, fails: {error}")
        }
    }
}

async fn send(report: &Report, config: &Config) -> Result<(), String> {
    let client = config.connect(config.deadline()).await.map_err(|failure| failure.text)?;

    // Trilith lists the alarms through the log, for every user. etcd may refuse that before it tries the log. It
    // does log a listing of the roles, and then denies it to all but root, which its report does not show otherwise.
    if trilith_doctor::is_of_trilith(report) {
        client.call(client.maintenance().alarm(AlarmRequest::default())).await?;
    } else {
        client.call(client.auth().role_list(AuthRoleListRequest {})).await?;
    }
    Ok(())
}

/// etcd checks permissions after a request has passed consensus, so a denial is no fault of the member.
pub(super) fn is_denial(error: &str) -> bool {
    [PERMISSION_DENIED, USER_EMPTY, USER_NOT_FOUND].iter().any(|status| status.message == error)
}

/// Such an error is the caller's, and shows nothing about the member.
pub(super) fn is_failed_login(error: &str) -> bool {
    [AUTH_FAILED, AUTH_OLD_REVISION, INVALID_AUTH_TOKEN].iter().any(|status| status.message == error)
}
