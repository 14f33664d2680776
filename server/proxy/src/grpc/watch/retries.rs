//! Decides whether the proxy opens a watch on the cluster again after it has ended.

use std::time::Duration;

use tokio::time::sleep;
use trilith_process::memory;
use trilith_rpc::lasting::{self, LastingHolder};

use super::source::{End, RETRY_DELAY};

/// The pause after the member has refused a watch for lack of memory.
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(1);
/// After this many such refusals in a row, the clients learn of it. They must not take silence for a quiet range.
pub(super) const REFUSALS_MAX: u32 = 5;
/// The same for watchers that have received all events so far. Clients do not resume them, so they must outlast a
/// burst of the member's other clients.
const RESUMPTION_REFUSALS_MAX: u32 = 60;

/// The attempts to keep one watch open.
#[derive(Default)]
pub(super) struct Retries {
    refusals: u32,
    /// Set if the watch serves only this client.
    client: Option<LastingHolder>,
}

impl Retries {
    pub(super) fn for_client(client: LastingHolder) -> Retries {
        Retries { refusals: 0, client: Some(client) }
    }

    /// Waits until the next attempt is due. Fails with `end` if there is to be none.
    pub(super) async fn after(&mut self, end: End) -> Result<(), End> {
        match &end {
            End::Interrupted => {
                self.refusals = 0;
                sleep(RETRY_DELAY).await;
            }
            End::Refused(admission) if admission.lacks_memory() => {
                self.refusals += 1;
                let refusals_max = if self.client.is_some() { REFUSALS_MAX } else { RESUMPTION_REFUSALS_MAX };
                if self.refusals >= refusals_max {
                    log::warn!(
                        "cannot resume a watch: the member is short of memory; raise its memory limit"
                    );
                    return Err(end);
                }
                // A new watcher's feed is dropped after one refusal, so this watch serves watchers that were created.
                if self.refusals == 2 {
                    self.make_room();
                }
                sleep(REFUSED_RETRY_DELAY).await;
            }
            _ => return Err(end),
        }
        Ok(())
    }

    fn make_room(&self) {
        match &self.client {
            // The client would lose all its watchers for the sake of one.
            Some(client) => _ = client.evict_dominant_other(),
            None => lasting::evict_largest(&memory::pools().connections),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;
    use trilith_rpc::pool::Pool;
    use trilith_rpc::status;

    use super::super::source::Admission;
    use super::*;

    async fn seconds_until_it_gives_up(mut retries: Retries) -> u64 {
        let cancel_reason = Some(status::TOO_MANY_REQUESTS.message.to_string());
        let refusal = End::Refused(Admission { header: Default::default(), cancel_reason });
        let start = Instant::now();
        while retries.after(refusal.clone()).await.is_ok() {}
        start.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn established_watchers_outlast_refusals_that_end_a_replay() {
        let client = LastingHolder::new(&Pool::new(1 << 30), None);
        assert_eq!(seconds_until_it_gives_up(Retries::for_client(client)).await, 4);
        assert_eq!(seconds_until_it_gives_up(Retries::default()).await, 59);
    }
}
