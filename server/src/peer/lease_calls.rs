//! Forwards a follower's lease calls to the leader: renewals in batches if the leader knows them, the rest one by one.
//!
//! A call that fails is dropped without a response. Its caller then retries until its request times out.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use trilith_member::core::{Handle, LeaseCall, LeaseTtl};
use trilith_rpc::status::Status;
use trilith_state::apply::members;

use super::lease_batch::UNFINISHED;
use super::registry::Registry;
use super::{PeerError, fetch};

/// Time limit of one attempt: the handshakes, the request, and two rounds from the leader to its quorum.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);
/// The delay before a failed call is retried, and the interval at which a running one polls for a new leader.
const RETRY_DELAY: Duration = Duration::from_millis(50);

#[derive(Clone)]
pub(super) struct Forwarder {
    pub(super) registry: Arc<Registry>,
    pub(super) member: Handle,
}

impl Forwarder {
    /// Waits for a connection, and sends the renewals that are queued by then.
    pub(super) async fn send_batch(self) {
        let queue = &self.registry.link.leases;
        let permit = queue.batches.acquire().await;
        let renewals = queue.take_batch();
        if renewals.is_empty() {
            return;
        }

        let ids: Vec<i64> = renewals.iter().map(|(id, _)| *id).collect();
        let Some(results) = Box::pin(self.renew_batch(&ids)).await else { return };
        drop(permit);

        let (mut singles, mut failed) = (JoinSet::new(), Vec::new());
        for ((id, answer), result) in renewals.into_iter().zip(results) {
            match result {
                0.. => drop(answer.send(Ok(result))),
                UNFINISHED => drop(singles.spawn(self.clone().send_single(LeaseCall::Renew { id, answer }))),
                _ => failed.push(answer),
            }
        }
        if !failed.is_empty() {
            pause().await;
            drop(failed);
        }
        while singles.join_next().await.is_some() {}
    }

    /// Returns the leader's result for each lease. A leader without batches leaves them all unfinished.
    async fn renew_batch(&self, ids: &[i64]) -> Option<Vec<i64>> {
        let (link, term) = (&self.registry.link, self.member.status().term);
        if link.leases.term_without_batches.load(Ordering::Relaxed) != term {
            let request = |urls: Vec<String>, limit| async move {
                fetch::renew_batch(link, &urls, ids, limit).await.map(Some)
            };
            match self.attempt(request).await? {
                Some(results) => return Some(results),
                None => link.leases.term_without_batches.store(term, Ordering::Relaxed),
            }
        }
        Some(vec![UNFINISHED; ids.len()])
    }

    /// Sends a call in a request of its own, as etcd does.
    pub(super) async fn send_single(self, call: LeaseCall) {
        let link = &self.registry.link;
        match call {
            LeaseCall::Renew { id, answer } => {
                let request = |urls: Vec<String>, limit| async move {
                    fetch::lease_keep_alive(link, &urls, id, limit).await
                };
                self.respond(answer, request).await;
            }
            LeaseCall::TimeToLive { id, keys, answer } => {
                let request = |urls: Vec<String>, limit| async move {
                    let response = fetch::lease_time_to_live(link, &urls, id, keys, limit).await?;
                    Ok(response.lease_time_to_live_response.map(|left| LeaseTtl { header: None, ..left }))
                };
                self.respond(answer, request).await;
            }
        }
    }

    /// Waits for a connection while the caller is there, and passes it the leader's response.
    async fn respond<T: Default, F: Future<Output = Result<T, PeerError>>>(
        &self,
        mut answer: oneshot::Sender<Result<T, Status>>,
        request: impl FnOnce(Vec<String>, Duration) -> F,
    ) {
        let singles = &self.registry.link.leases.singles;
        let permit = tokio::select! {
            biased;
            () = answer.closed() => return,
            permit = timeout(self.member.request_timeout(), singles.acquire()) => permit,
        };

        // The box keeps the many calls small that only wait.
        if permit.is_ok()
            && let Some(response) = Box::pin(self.attempt(request)).await
        {
            drop(answer.send(Ok(response)));
        }
    }

    /// Makes a request with the leader's URLs and a time limit. A 404 yields the default value. Returns None after a
    /// failure, or as soon as the leader changes: the former one may hang.
    async fn attempt<T: Default, F: Future<Output = Result<T, PeerError>>>(
        &self,
        request: impl FnOnce(Vec<String>, Duration) -> F,
    ) -> Option<T> {
        let leader = self.member.status().leader;
        let replaced = async {
            while self.member.status().leader == leader {
                pause().await;
            }
        };
        let outcome = tokio::select! {
            outcome = request(self.urls_of(leader), self.registry.link.timeout(ATTEMPT_TIMEOUT)) => outcome,
            () = replaced => return None,
        };

        match outcome {
            Ok(response) => return Some(response),
            Err(PeerError::Refused { code: 404, .. }) => return Some(T::default()),
            Err(error) => log::debug!(error:%; "failed to forward a lease request to the leader"),
        }
        pause().await;
        None
    }

    /// A member's peer URLs, beginning with the one that raft's messages use.
    fn urls_of(&self, id: u64) -> Vec<String> {
        let member = members::get(self.member.root().view(), id).ok().flatten();
        let mut urls = member.map(|member| member.peer_urls).unwrap_or_default();
        let in_use = self.registry.peer(id).map(|peer| peer.url());
        urls.sort_by_key(|url| Some(url) != in_use.as_ref());
        urls
    }
}

async fn pause() {
    sleep_until(Instant::now() + RETRY_DELAY).await;
}
