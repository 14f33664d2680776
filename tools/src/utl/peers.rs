//! Asks the other members of `--initial-cluster` whether they run.
//!
//! An accepted connection proves nothing, since a proxy may accept it in the member's place. A TLS server that refuses
//! the question may be a member, so it is never taken for a stopped one.

use std::io::ErrorKind;
use std::time::Duration;

use futures_util::future::join_all;
use trilith_gocompat::pflag::FlagSet;
use trilith_membership::poll::try_ask;
use trilith_net::http::client::RequestError;
use trilith_net::tls::{Connector, Handshakes};
use trilith_rpc::url::Url;
use trilith_state::apply::members::Member;
use trilith_tls::Settings;

use super::cluster::Cluster;
use crate::exit::Failure;
use crate::signals::block_on;
use crate::terminal::print_err;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Another member that runs on data, or may do so.
pub(super) struct RunningPeer {
    pub(super) url: String,
    /// It says that it belongs to another cluster, or that the member being restored has started in its own.
    pub(super) rules_out_late_host: bool,
}

/// Asks all other members at once.
pub(super) fn running_peers(cluster: &Cluster, flags: &FlagSet) -> Result<Vec<RunningPeer>, Failure> {
    let settings = Settings {
        cert_file: flags.string("peer-cert-file").into(),
        key_file: flags.string("peer-key-file").into(),
        trusted_ca_file: flags.string("peer-trusted-ca-file").into(),
        // The question holds no secret, and a server that fails verification would count as running anyway.
        insecure_skip_verify: flags.string("peer-trusted-ca-file").is_empty(),
        alpn: vec![b"http/1.1".to_vec()],
        ..Settings::default()
    };

    block_on(async {
        let dialer = Connector::new(settings, Handshakes::default());
        dialer
            .check()
            .map_err(|error| Failure::error(format_args!("cannot load the peer certificates: {error}")))?;

        let others = cluster.members.iter().filter(|member| member.id != cluster.own);
        let peers = join_all(others.map(|member| ask(&dialer, cluster, member))).await;
        Ok(peers.into_iter().flatten().collect())
    })
}

async fn ask(dialer: &Connector, cluster: &Cluster, member: &Member) -> Option<RunningPeer> {
    let mut refusal = None;
    for url in &member.peer_urls {
        match try_ask(dialer, std::slice::from_ref(url), ANSWER_TIMEOUT).await {
            Ok(answer) => {
                let rules_out_late_host =
                    answer.view()?.cluster_id != cluster.id || answer.knows_start_of(cluster.own);
                return Some(RunningPeer { url: url.clone(), rules_out_late_host });
            }
            Err(error) if is_from_tls_server(&error) => refusal = Some((url, error)),
            Err(_) => {}
        }
    }

    let (url, error) = refusal?;
    print_err(format_args!(
        "Warning: member {} counts as running, since a TLS server is at its peer URL. Whether that is a member with \
         data is unknown: {error}. Give this member's --peer-cert-file, --peer-key-file and --peer-trusted-ca-file",
        member.name
    ));
    Some(RunningPeer { url: url.clone(), rules_out_late_host: false })
}

fn is_from_tls_server(error: &RequestError) -> bool {
    match error {
        // A proxy may reply in plain text. The connector reports that only in the words of Go's library.
        RequestError::Connect { error, .. } => {
            error.kind() == ErrorKind::InvalidData
                && !error.to_string().contains("does not look like a TLS handshake")
        }
        // With TLS 1.3, a server refuses a certificate after the client has completed its handshake.
        RequestError::Http { url, .. } => Url::parse(url).is_ok_and(|url| url.is_tls()),
        _ => false,
    }
}
