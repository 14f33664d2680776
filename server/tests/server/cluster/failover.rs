//! The failover after the leader's process has ended. `tests/sim` covers the orders of events.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::support::block_on;
use crate::support::cluster::{Cluster, get, new_launches, put};
use crate::support::peers::wait_for_a_proposal;

/// Starts a cluster that its first member leads. The others have an election timeout of 50 seconds.
pub(super) fn start_with_patient_followers(cluster: Cluster) -> Cluster {
    cluster.start_each(|at| {
        let timeout = if at == 0 { "--election-timeout=3000" } else { "--election-timeout=50000" };
        vec![timeout.to_owned(), format!("--initial-election-tick-advance={}", at == 0)]
    })
}

#[test]
fn requests_resume_long_before_an_election_timeout() {
    let mut cluster = start_with_patient_followers(Cluster::new(new_launches("failover", 3)));
    let (one, other) = (cluster.client(1), cluster.client(2));
    block_on(async {
        assert_eq!(put(one, "key", "before").await, Ok(2));
        let term = cluster.status(1).await.raft_term;

        // The frozen leader leaves a write and a read unanswered.
        cluster.members[0].as_ref().unwrap().signal(Signal::STOP);
        let kill = async {
            wait_for_a_proposal(one).await;
            cluster.kill(0);
            Instant::now()
        };
        let (write, read, killed) = tokio::join!(put(one, "key", "in doubt"), get(other, "key"), kill);

        let error = "14 etcdserver: request timed out, possibly due to previous leader failure";
        assert_eq!((write.unwrap_err().as_str(), read.unwrap().as_deref()), (error, Some("before")));
        assert_eq!(put(one, "key", "after").await, Ok(3), "the write in doubt is not proposed again");
        assert!(killed.elapsed() < Duration::from_secs(20), "{:?}", killed.elapsed());
        assert_eq!(cluster.status(1).await.raft_term, term + 1, "the vote was not split");
    });
}
