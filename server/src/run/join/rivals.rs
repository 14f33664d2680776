//! Decides when a *rival*, a listed member with this member's name or peer URL, has been silent for long enough.
//!
//! etcd's API does not tell when the cluster last heard from a member. So the joiner asks the rival's peer URLs
//! itself, once in each round. A round counts only if the cluster has a quorum and another peer URL answers, which
//! shows that the joiner's own network and certificates work.

use std::collections::HashMap;
use std::time::Duration;

use trilith_gocompat::format_duration;
use trilith_member::apply::members::Member;
use trilith_net::tls::Connector;

use super::cluster::Obstacle;
use crate::peer;

/// A rival may be removed after this many election timeouts without a response.
const SILENT_ELECTION_TIMEOUTS: u32 = 30;
/// The time limit of a request is an election timeout, but at least this.
const PROBE_TIMEOUT_MIN: Duration = Duration::from_secs(1);

pub(super) struct Rivals {
    dialer: Connector,
    election_timeout: Duration,
    /// For each rival, the number of consecutive rounds without a response.
    silent_rounds: HashMap<u64, u32>,
    /// The peer URL that answered last. It is asked first, so that a dead host does not delay every round.
    reached: String,
}

impl Rivals {
    pub(super) fn new(dialer: Connector, election_timeout: Duration) -> Rivals {
        Rivals { dialer, election_timeout, silent_rounds: HashMap::new(), reached: String::new() }
    }

    /// Returns a peer URL at which one of these members answers.
    pub(super) async fn reach_cluster(
        &mut self,
        cluster_id: u64,
        members: &[Member],
    ) -> Result<String, Obstacle> {
        let mut urls: Vec<&String> = members.iter().flat_map(|member| &member.peer_urls).collect();
        urls.sort_by_key(|url| **url != self.reached);

        let mut errors = Vec::new();
        for url in urls {
            match self.probe(cluster_id, url).await {
                Ok(()) => {
                    self.reached.clone_from(url);
                    return Ok(url.clone());
                }
                Err(error) => errors.push(error),
            }
        }
        self.silent_rounds.clear();
        Err(Obstacle::Temporary(format!("no member answers at its peer URL: {}", errors.join(", "))))
    }

    /// Succeeds once all rivals have been silent for long enough. Calls must be at least an election timeout apart.
    pub(super) async fn check_silent(&mut self, cluster_id: u64, rivals: &[Member]) -> Result<(), Obstacle> {
        let mut earlier = std::mem::take(&mut self.silent_rounds);
        let mut outcome = Ok(());
        for rival in rivals {
            let state = if self.answers(cluster_id, rival).await {
                "it is running; stop it, or choose another --name and peer URL".to_owned()
            } else {
                let rounds = earlier.remove(&rival.id).unwrap_or(0).saturating_add(1);
                self.silent_rounds.insert(rival.id, rounds);
                if rounds > SILENT_ELECTION_TIMEOUTS {
                    continue;
                }
                let time = format_duration(SILENT_ELECTION_TIMEOUTS * self.election_timeout);
                format!("it will be removed if it stays silent for {time}")
            };
            outcome = Err(format!("member {:x} has this member's name or peer URL: {state}", rival.id));
        }
        outcome.map_err(Obstacle::Temporary)
    }

    async fn answers(&self, cluster_id: u64, member: &Member) -> bool {
        for url in &member.peer_urls {
            if self.probe(cluster_id, url).await.is_ok() {
                return true;
            }
        }
        false
    }

    /// Checks that a member of this cluster serves the URL.
    async fn probe(&self, cluster_id: u64, url: &String) -> Result<(), String> {
        let limit = self.election_timeout.max(PROBE_TIMEOUT_MIN);
        match peer::fetch_members(&self.dialer, std::slice::from_ref(url), limit).await {
            Ok((found, _)) if found == cluster_id => Ok(()),
            Ok(_) => Err(format!("{url} belongs to another cluster")),
            Err(error) => Err(error.to_string()),
        }
    }
}
