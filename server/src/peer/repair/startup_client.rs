//! Sends the requests of a member that repairs its data directory at startup.
//!
//! A transfer resumes only within one attempt. Each attempt has a new barrier, and needs a store from after it.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use http::request::Builder;
use http::{Request, Response};
use hyper::body::Incoming;
use prost::Message;
use tokio::time::{Instant, sleep_until, timeout};
use trilith_engine::IMAGE_VERSION;
use trilith_member::config::{Config, Join};
use trilith_member::core::stored_snapshot;
use trilith_member::incarnation::Greeting;
use trilith_member::repair::{Entries, Peers};
use trilith_membership::poll::GREETING_HEADER;
use trilith_net::http::client::{Connection, IO_TIMEOUT, Payload, call, read_response};
use trilith_net::tls::Connector;
use trilith_proto::ETCD_VERSION;
use trilith_proto::raftpb::SnapshotMetadata;
use trilith_state::apply::members::Member;

use super::{
    CRC_HEADER, IMAGE_HEADER, POSITION_HEADER, STARTUP_PATH_PREFIX, encode_position, number_in, position_in,
};
use crate::peer::codec::MESSAGE_BYTES_MAX;
use crate::peer::fetch::fetch_members;
use crate::peer::headers::{
    CLUSTER_ID, MIN_CLUSTER_VERSION, MIN_CLUSTER_VERSION_HEADER, SERVER_FROM, SERVER_VERSION_HEADER,
};
use crate::peer::transfer::{OFFSET_HEADER, ResumePoint, SaveError, StoreReceiver};

/// How long a peer may take to measure its store, for which it reads all trees.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(1800);
/// How long a peer may take for some entries or for a chunk of its store.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an interrupted transfer is retried without progress. Short, because another peer may be able to help.
const RESUME_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Stands for the sender's id, which a URL does not reveal. No member has it, so no raft snapshot continues the file.
const SENDER_ID: u64 = 0;

/// Sends the requests of a member that is not running yet.
pub(crate) struct StartupRepairClient<'a> {
    pub(crate) config: &'a Config,
    pub(crate) dialer: &'a Connector,
}

/// The received part of a store whose sender can resume.
struct Prefix {
    position: SnapshotMetadata,
    point: ResumePoint,
}

fn describe(error: impl Display) -> String {
    error.to_string()
}

impl StartupRepairClient<'_> {
    fn request(&self, what: &str, ids: Join) -> Builder {
        Request::post(format!("{STARTUP_PATH_PREFIX}{what}"))
            .header(CLUSTER_ID, format!("{:x}", ids.cluster_id))
            .header(SERVER_FROM, format!("{:x}", ids.member_id))
            .header(SERVER_VERSION_HEADER, ETCD_VERSION)
            .header(MIN_CLUSTER_VERSION_HEADER, MIN_CLUSTER_VERSION)
            .header(GREETING_HEADER, Greeting::of_damaged_member(self.config, ids.member_id).encode())
    }

    async fn call<M: Message + Default>(
        &self,
        url: &str,
        request: Builder,
        limit: Duration,
    ) -> Result<M, String> {
        let response = call(self.dialer, url, request, Bytes::new(), limit, MESSAGE_BYTES_MAX as usize).await;
        M::decode(response.map_err(describe)?.1).map_err(describe)
    }

    /// Fetches a store, and resumes after interruptions for as long as that makes progress.
    async fn fetch_store(
        &self,
        receiver: &StoreReceiver,
        url: &str,
        ids: Join,
    ) -> Result<SnapshotMetadata, String> {
        let (mut prefix, mut longest_bytes, mut deadline) = (None, 0, Instant::now());
        loop {
            let error = match self.fetch_rest(receiver, url, ids, &mut prefix).await {
                Ok(position) => return Ok(position),
                Err(error) => error,
            };

            match prefix.as_ref().map(|prefix| prefix.point.bytes) {
                Some(bytes) if bytes > longest_bytes => {
                    (longest_bytes, deadline) = (bytes, Instant::now() + self.dialer.timeout(RESUME_TIMEOUT));
                }
                Some(_) if Instant::now() < deadline => sleep_until(Instant::now() + RETRY_DELAY).await,
                _ => return Err(error),
            }
        }
    }

    /// Fetches the bytes after `prefix` on one connection. After an error, `prefix` is what can still be resumed.
    async fn fetch_rest(
        &self,
        receiver: &StoreReceiver,
        url: &str,
        ids: Join,
        prefix: &mut Option<Prefix>,
    ) -> Result<SnapshotMetadata, String> {
        let (_connection, response) = self.request_store(url, ids, prefix.as_ref()).await?;
        let requested = prefix.take();
        let Some(position) = position_in(response.headers()) else {
            timeout(self.dialer.timeout(IO_TIMEOUT), read_response(url, response, 0))
                .await
                .map_err(describe)?
                .map_err(describe)?;
            return Err("the response has no store".to_owned());
        };

        // Only the response says where its body begins. An older peer ignores the request, and names no offset.
        let offset: Option<u64> = number_in(response.headers(), OFFSET_HEADER);
        match offset {
            None | Some(0) => receiver.remove_partial_file(Duration::ZERO).await,
            Some(bytes) if requested.is_some_and(|prefix| prefix.position == position) => {
                log::info!(peer = url, bytes; "resuming the interrupted transfer of a store");
            }
            Some(_) => return Err("the response continues another store".to_owned()),
        }

        let index = position.index();
        let writer = receiver.begin(index, SENDER_ID, offset).map_err(describe)?;
        match receiver.save(writer, Bytes::new(), response.into_body()).await {
            Ok(_) => Ok(position),
            Err(SaveError::Interrupted(error)) => {
                let point = receiver.resume_point(index, SENDER_ID).await.ok();
                *prefix = point.map(|point| Prefix { position, point });
                Err(format!("cannot receive its store: {error}"))
            }
            Err(SaveError::Disk(error)) => {
                let path = stored_snapshot(&self.config.snap_dir(), index);
                Err(format!("cannot receive its store: {}: {error}", path.display()))
            }
        }
    }

    /// Waits for the head of the response. Its body can be read while the connection exists.
    async fn request_store(
        &self,
        url: &str,
        ids: Join,
        prefix: Option<&Prefix>,
    ) -> Result<(Connection, Response<Incoming>), String> {
        let head = self.request("store", ids).header(IMAGE_HEADER, IMAGE_VERSION);
        let (head, limit) = match prefix {
            None => (head.header(OFFSET_HEADER, "0"), MEASURE_TIMEOUT),
            Some(Prefix { position, point }) => {
                let head = head.header(OFFSET_HEADER, point.bytes).header(CRC_HEADER, point.crc);
                (head.header(POSITION_HEADER, encode_position(position)), self.dialer.timeout(READ_TIMEOUT))
            }
        };

        let mut connection = Connection::open(
            self.dialer,
            url,
            self.dialer.timeout(IO_TIMEOUT),
            self.dialer.timeout(IO_TIMEOUT),
        )
        .await
        .map_err(describe)?;
        let response = timeout(limit, connection.send(head, Payload::of(Bytes::new()))).await;
        Ok((connection, response.map_err(describe)?.map_err(describe)?))
    }
}

impl Peers for StartupRepairClient<'_> {
    async fn members(&self, url: &str) -> Result<(u64, Vec<Member>), String> {
        fetch_members(self.dialer, &[url.to_owned()], self.dialer.timeout(IO_TIMEOUT)).await.map_err(describe)
    }

    async fn barrier(&self, url: &str, ids: Join) -> Result<u64, String> {
        self.call(url, self.request("barrier", ids), self.config.request_timeout()).await
    }

    async fn entries(&self, url: &str, ids: Join, after: u64) -> Result<Entries, String> {
        self.call(
            url,
            self.request(&format!("entries?after={after}"), ids),
            self.dialer.timeout(READ_TIMEOUT),
        )
        .await
    }

    async fn store(&self, url: &str, ids: Join) -> Result<SnapshotMetadata, String> {
        let (disk, syncs) = (self.config.disk.clone(), self.config.metrics.received_snapshot_syncs.clone());
        let receiver =
            StoreReceiver::open(disk, self.config.snap_dir(), self.dialer.timeout(READ_TIMEOUT), syncs);
        let fetched = self.fetch_store(&receiver, url, ids).await;
        receiver.remove_partial_file(Duration::ZERO).await;
        fetched
    }
}
