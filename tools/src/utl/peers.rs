//! Asks the other members of `--initial-cluster` whether they run.
//!
//! An accepted connection proves nothing, since a proxy may accept it in the member's place. A TLS server that refuses
//! the question may be a member, so it is never taken for a stopped one.

use std::io::ErrorKind;
use std::time::Duration;

use futures_util::future::join_all;
use trilith_gocompat::pflag::FlagSet;
use trilith_member::incarnation::Greeting;
use trilith_membership::poll::try_ask;
use trilith_net::http::client::RequestError;
use trilith_net::tls::{Connector, Handshakes};
use trilith_rpc::url::Url;
use trilith_state::apply::members::Member;
use trilith_tls::{NOT_A_HANDSHAKE, Settings};

use super::cluster::Cluster;
use crate::exit::Failure;
use crate::signals::block_on;
use crate::terminal::print_err;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Another member that runs on data, or may do so.
#[derive(Default)]
pub(super) struct RunningPeer {
    pub(super) url: String,
    /// It says that it belongs to another cluster, or that the member being restored has started in its own, or has
    /// left it.
    pub(super) rules_out_late_host: bool,
    /// It has refused the question, so the other fields say nothing.
    is_unproven: bool,
    /// The revision to which its cluster was restored, if it says so.
    pub(super) restored_revision: Option<i64>,
}

/// The result of asking the other members.
#[derive(Default)]
pub(super) struct Poll {
    pub(super) running: Vec<RunningPeer>,
    /// How many have neither answered nor refused in time. Each may be a stalled member.
    pub(super) stalled: usize,
    /// How many of those have accepted the connection. The others' hosts may be off.
    connected: usize,
}

enum PeerState {
    Running(RunningPeer),
    Stalled { is_connected: bool },
}

/// Asks all other members at once.
pub(super) fn poll_peers(cluster: &Cluster, flags: &FlagSet) -> Result<Poll, Failure> {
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
        // A proxy in the tool's environment is meant for the backup, and its refusal says nothing about a member.
        let dialer = Connector::new(settings, Handshakes::default()).direct();
        dialer
            .check()
            .map_err(|error| Failure::error(format_args!("cannot load the peer certificates: {error}")))?;

        let others = cluster.members.iter().filter(|member| member.id != cluster.own);
        let peers = join_all(others.map(|member| ask(&dialer, cluster, member))).await;

        let mut poll = Poll::default();
        for state in peers.into_iter().flatten() {
            match state {
                PeerState::Running(peer) => poll.running.push(peer),
                PeerState::Stalled { is_connected } => {
                    poll.stalled += 1;
                    poll.connected += usize::from(is_connected);
                }
            }
        }
        Ok(poll)
    })
}

async fn ask(dialer: &Connector, cluster: &Cluster, member: &Member) -> Option<PeerState> {
    let mut has_timed_out = false;
    let mut is_connected = false;
    let mut refusal = None;
    for url in &member.peer_urls {
        match try_ask(dialer, std::slice::from_ref(url), ANSWER_TIMEOUT).await {
            Ok(answer) => {
                let view = answer.view()?;
                let has_removed_it = view.members.iter().any(Member::has_started)
                    && view.members.iter().all(|listed| listed.id != cluster.own);
                let rules_out_late_host =
                    view.cluster_id != cluster.id || has_removed_it || answer.knows_start_of(cluster.own);
                let restored_revision = answer.greeting().and_then(Greeting::restored_revision);
                let peer = RunningPeer {
                    url: url.clone(),
                    rules_out_late_host,
                    is_unproven: false,
                    restored_revision,
                };
                return Some(PeerState::Running(peer));
            }
            Err(error) if is_from_tls_server(&error) => refusal = Some((url, error)),
            Err(RequestError::Timeout { .. }) => is_connected = true,
            Err(RequestError::Connect { error, .. }) => has_timed_out |= error.kind() == ErrorKind::TimedOut,
            Err(_) => {}
        }
    }

    if (has_timed_out || is_connected) && refusal.is_none() {
        print_err(format_args!(
            "Warning: member {} has not answered in time, so it does not count as running. If it runs, repeat \
             this restore into empty directories when it answers",
            member.name
        ));
        return Some(PeerState::Stalled { is_connected });
    }

    let (url, error) = refusal?;
    print_err(format_args!(
        "Warning: member {} counts as running, since a TLS server is at its peer URL. Whether that is a member with \
         data is unknown: {error}. Give this member's --peer-cert-file, --peer-key-file and --peer-trusted-ca-file",
        member.name
    ));
    Some(PeerState::Running(RunningPeer { url: url.clone(), is_unproven: true, ..RunningPeer::default() }))
}

fn is_from_tls_server(error: &RequestError) -> bool {
    match error {
        // A proxy may reply in plain text. The connector reports that only in the words of Go's library.
        RequestError::Connect { error, .. } => {
            error.kind() == ErrorKind::InvalidData && !error.to_string().contains(NOT_A_HANDSHAKE)
        }
        // With TLS 1.3, a server refuses a certificate after the client has completed its handshake.
        RequestError::Http { url, .. } => Url::parse(url).is_ok_and(|url| url.is_tls()),
        _ => false,
    }
}

impl Poll {
    /// Whether most of the `members` run.
    ///
    /// # Errors
    /// That depends on the stalled ones, and a running member may refuse this restore.
    pub(super) fn has_majority(&self, members: usize) -> Result<bool, Failure> {
        if self.running.len() > members / 2 {
            return Ok(true);
        }
        let objector = self.running.iter().find(|peer| peer.rules_out_late_host || peer.is_unproven);
        let Some(RunningPeer { url, rules_out_late_host, .. }) = objector else { return Ok(false) };

        // An unproven peer may well await this restore, which a host that is off must not block.
        let doubtful = if *rules_out_late_host { self.stalled } else { self.connected };
        if self.running.len() + doubtful > members / 2 {
            return Err(Failure::error(format_args!(
                "cannot tell whether a restore is needed: {url} runs, and other members have not answered in time. \
                 Repeat the command, or stop all members for a new restore"
            )));
        }
        if *rules_out_late_host {
            print_err(format_args!(
                "Warning: {url} runs with other data, and will refuse this member. Restore all members, or empty \
                 this one and start it with --trilith-join"
            ));
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_peer_of_a_live_cluster_leaves_the_majority_unknown() {
        for (rules_out_late_host, stalled, expected) in
            [(true, 1, None), (true, 0, Some(false)), (false, 1, Some(false))]
        {
            let poll = Poll {
                running: vec![RunningPeer { rules_out_late_host, ..RunningPeer::default() }],
                stalled,
                connected: 0,
            };
            assert_eq!(poll.has_majority(3).ok(), expected);
        }
    }

    #[test]
    fn a_host_that_is_off_does_not_block_a_restore_beside_an_unproven_peer() {
        let running = vec![RunningPeer { is_unproven: true, ..RunningPeer::default() }];
        assert_eq!(Poll { running, stalled: 1, connected: 0 }.has_majority(3).ok(), Some(false));
    }
}
