//! Implements [`Sink`] for the local member, which connects the peer port to the core.

use bytes::Bytes;
use trilith_member::core::{Handle, PeerEvent, QueueFull};
use trilith_member::service::cluster;
use trilith_process::runtime::Tokio;
use trilith_proto::etcdserverpb::{HashKvResponse, LeaseTimeToLiveResponse, ResponseHeader};
use trilith_proto::raftpb::Message;
use trilith_rpc::blocking;
use trilith_rpc::credentials::Caller;
use trilith_rpc::status::Status;
use trilith_state::apply::downgrade;
use trilith_state::apply::members::{self, Member};

use super::versions::Versions;
use super::{BoxFuture, Sink};

impl Sink for Handle {
    fn event(&self, event: PeerEvent) -> Result<(), QueueFull> {
        self.peer_event(event)
    }

    fn install_snapshot(&self, message: Message) -> BoxFuture<Result<(), Status>> {
        let handle = self.clone();
        Box::pin(async move { handle.install_snapshot(message).await })
    }

    fn older_build(&self, member: u64, older: bool) {
        self.logins().tokens.set_older_build(member, older);
    }

    fn local_member(&self) -> Option<&Handle> {
        Some(self)
    }

    fn members(&self) -> Result<Vec<Member>, Status> {
        Ok(members::list(self.root().view())?)
    }

    fn versions(&self) -> Result<Versions, Status> {
        Versions::of(self)
    }

    fn renew(&self, lease: i64) -> BoxFuture<Result<i64, Status>> {
        let handle = self.clone();
        // Never forward again: two members that each consider the other the leader would loop.
        Box::pin(async move { handle.keep_alive_local(lease).await })
    }

    fn lease(&self, id: i64, keys: bool) -> BoxFuture<Result<Option<LeaseTimeToLiveResponse>, Status>> {
        let handle = self.clone();
        Box::pin(async move {
            let left = handle.time_to_live_local(id, keys).await?;
            Ok(left.map(|left| LeaseTimeToLiveResponse { header: Some(ResponseHeader::default()), ..left }))
        })
    }

    fn hash_kv(&self, revision: i64) -> BoxFuture<Result<HashKvResponse, Status>> {
        let handle = self.clone();
        // A scan ends with its caller, so the checks that a leader has given up on do not pile up.
        Box::pin(blocking::scan(&Tokio, move || {
            let root = handle.root();
            let header = Some(handle.header(root.view().revision(), root.applied().1));
            let (hash, compact_revision, hash_revision) = root.view().scanning().hash_kv(revision)?;
            Ok(HashKvResponse { header, hash, compact_revision, hash_revision })
        }))
    }

    fn repair(&self, from: u64, request: Bytes) -> BoxFuture<Result<Bytes, Status>> {
        let handle = self.clone();
        Box::pin(async move { handle.answer_repair(from, request).await })
    }

    fn promote(&self, id: u64, token: Option<String>) -> BoxFuture<Result<Vec<Member>, Status>> {
        let handle = self.called_by(Caller::new(token.as_deref(), None));
        Box::pin(async move { cluster::promote_here(&handle, id).await })
    }

    fn downgrade_enabled(&self) -> BoxFuture<Result<bool, Status>> {
        let handle = self.clone();
        Box::pin(async move {
            handle.read_point().await?;
            Ok(downgrade::get(handle.root().view())?.enabled)
        })
    }
}
