//! Lets requests wait for the repair of this member's store, and serves the repair requests of peers.

use std::time::Duration;

use bytes::Bytes;
use trilith_rpc::status::{Code, Status};
use trilith_rpc::{blocking, slow_readers};

use super::Handle;
use crate::core::inbox::{RepairWait, StoreRequest};
use crate::maintenance::repair::Request;

impl Handle {
    /// Whether the store has damage that is not repaired and verified yet.
    pub fn is_damaged(&self) -> bool {
        self.shared.is_damaged()
    }

    /// Waits until a read that has failed with `error` is worth repeating on a new root. `since` is the time of its
    /// first failure.
    ///
    /// Returns the error for the client if `error` does not mean damage, or if the repair takes too long.
    pub async fn wait_for_repair(&self, since: Duration, error: Status) -> Result<(), Status> {
        if error.code != Code::Unavailable || error == slow_readers::EVICTED {
            return Err(error);
        }
        let wait = self
            .shared
            .inbox
            .call(|input, responder| input.repair_waits.push(RepairWait { since, responder }));
        wait.await?.map_err(|code| Status { code, ..error })
    }

    /// Runs a read of the store, and repeats it as the damage that it meets is repaired. It must take its own root.
    pub async fn with_repair<T, F>(&self, read: impl Fn() -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut since = None;
        loop {
            let error = match read().await {
                Ok(output) => return Ok(output),
                Err(error) => error,
            };
            self.wait_for_repair(*since.get_or_insert_with(|| self.now()), error).await?;
        }
    }

    /// Serves the body of a `RepairCall`. The transport must have checked that `from` is a member.
    pub async fn answer_repair(&self, from: u64, body: Bytes) -> Result<Bytes, Status> {
        const MALFORMED: Status = Status::new(Code::InvalidArgument, "malformed repair request");
        match Request::decode(&body).ok_or(MALFORMED)? {
            Request::Entries(spans) => {
                let reader = self.reader();
                let read =
                    move || trilith_engine::answer_repair(&reader.root(), &spans).map_err(|_| MALFORMED);
                blocking::read_for_repair(self.runtime(), read).await.map(Bytes::from)
            }
            Request::Store(min_index) => {
                let sending = self.shared.inbox.call(|input, responder| {
                    input.store_requests.push(StoreRequest { from, min_index, responder });
                });
                sending.await?.map(|()| Bytes::new())
            }
        }
    }
}
