//! A user who sends the same requests to both servers and compares the answers.

use bytes::Bytes;
use prost::Message;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::{
    LeaseLeasesResponse, RangeRequest, ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse,
};
use trilith_system::Result;
use trilith_system::client::{Answer, Client, frame, path};

use crate::compare::difference;
use crate::op::Op;
use crate::run::Pair;
use crate::watch::next_answer;

/// An encoded request, with its text for error reports.
pub(crate) struct Call {
    path: &'static str,
    description: String,
    frame: Bytes,
}

pub(crate) fn call<M: Message + std::fmt::Debug>(path: &'static str, request: M) -> Call {
    Call { path, description: format!("{request:?}"), frame: frame(&request) }
}

/// A user with a connection to each server.
pub(crate) struct Actor {
    pub(crate) name: &'static str,
    pub(crate) etcd: Client,
    pub(crate) ours: Client,
}

impl Actor {
    /// A user without a token.
    pub(crate) fn anonymous(pair: &Pair) -> Actor {
        Actor { name: "anonymous", etcd: pair.etcd.client.clone(), ours: pair.ours.client.clone() }
    }

    /// Compares the complete answers.
    pub(crate) async fn compare(&mut self, call: &Call) -> Result<Answer> {
        let (etcd, ours) = self.send(call).await?;
        self.equal(call, comparable(call, &etcd)?, comparable(call, &ours)?)?;
        Ok(etcd)
    }

    /// Compares only the status. The rest of the answer differs between servers.
    pub(crate) async fn compare_status(&mut self, call: &Call) -> Result<()> {
        let (etcd, ours) = self.send(call).await?;
        self.equal(call, (etcd.code, &etcd.message), (ours.code, &ours.message))
    }

    /// Compares the merged chunks of a streamed range.
    pub(crate) async fn compare_stream(&mut self, request: RangeRequest) -> Result<()> {
        let op = Op::RangeStream(request);
        let (etcd, ours) = tokio::join!(op.send_unary(&mut self.etcd), op.send_unary(&mut self.ours));
        match difference(&op, &etcd?, &ours?, 0) {
            None => Ok(()),
            Some(text) => Err(format!("{} at {op:?}: {text}", self.name).into()),
        }
    }

    /// Compares whether a watcher is created, and otherwise the reason.
    pub(crate) async fn watch(&mut self, request: WatchCreateRequest) -> Result<()> {
        let description = format!("{request:?}");
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) };
        let (etcd, ours) = tokio::join!(created(&self.etcd, &request), created(&self.ours, &request));
        self.equal(&Call { path: path::WATCH, description, frame: Bytes::new() }, etcd?, ours?)
    }

    async fn send(&mut self, call: &Call) -> Result<(Answer, Answer)> {
        let (etcd, ours) = tokio::join!(
            self.etcd.unary_frame(call.path, call.frame.clone()),
            self.ours.unary_frame(call.path, call.frame.clone())
        );
        Ok((etcd?, ours?))
    }

    fn equal<T: PartialEq + std::fmt::Debug>(&self, call: &Call, etcd: T, ours: T) -> Result<()> {
        if etcd == ours {
            return Ok(());
        }
        let (user, path, description) = (self.name, call.path, &call.description);
        Err(format!("{user} at {path}: {description}\n  etcd: {etcd:?}\n  ours: {ours:?}").into())
    }
}

/// The first answer of a new watch stream.
async fn created(client: &Client, request: &WatchRequest) -> Result<WatchResponse> {
    let mut stream = client.clone().stream(path::WATCH).await?;
    stream.send(request)?;
    next_answer(&mut stream).await
}

/// The comparable part of an answer: code, text, revision of the header, and everything after the header.
fn comparable(call: &Call, answer: &Answer) -> Result<(u32, String, i64, Bytes)> {
    #[derive(Clone, PartialEq, Message)]
    struct HeaderOnly {
        #[prost(message, optional, tag = "1")]
        header: Option<ResponseHeader>,
    }
    let mut body = answer.body.clone();
    if call.path == path::LEASE_LEASES {
        // etcd sorts them by the time left, and reads the clock for each comparison. So a pause may swap two.
        let mut response = LeaseLeasesResponse::decode(body)?;
        response.leases.sort_by_key(|lease| lease.id);
        body = response.encode_to_vec().into();
    }
    let header = HeaderOnly::decode(body.clone())?.header;
    let header_len = header.map_or(0, |header| HeaderOnly { header: Some(header) }.encoded_len());
    let revision = header.map_or(0, |header| header.revision);
    Ok((answer.code, answer.message.clone(), revision, body.slice(header_len.min(body.len())..)))
}
