//! Connections that make one call, and then stay idle.

use std::net::SocketAddr;

use bytes::Bytes;
use http::Request;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use trilith_proto::etcdserverpb::{RangeRequest, RangeResponse};

use crate::Result;
use crate::client::{Client, path};
use crate::http::Http;

/// The protocol of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// gRPC over HTTP/2.
    Grpc,
    /// The JSON gateway over HTTP/1.1.
    Gateway,
}

impl Protocol {
    /// Both protocols.
    pub const ALL: [Protocol; 2] = [Protocol::Grpc, Protocol::Gateway];
}

/// Open connections. Dropping them closes them.
#[derive(Debug, Default)]
pub struct Connections {
    grpc: Vec<Client>,
    gateway: Vec<Http>,
}

impl Connections {
    /// Opens `count` connections, and reads a key on each.
    pub async fn open(protocol: Protocol, address: SocketAddr, count: usize) -> Result<Connections> {
        let limit = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;

        let mut connections = Connections::default();
        for _ in 0..count {
            match protocol {
                Protocol::Grpc => connections.grpc.push(grpc(address).await?),
                Protocol::Gateway => connections.gateway.push(gateway(address).await?),
            }
        }
        Ok(connections)
    }
}

async fn grpc(address: SocketAddr) -> Result<Client> {
    let mut client = Client::connect(address).await?;
    let get = RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    client.call::<_, RangeResponse>(path::RANGE, &get).await?;
    Ok(client)
}

async fn gateway(address: SocketAddr) -> Result<Http> {
    let mut http = Http::new(address);
    let get = Bytes::from_static(br#"{"key":"aw==","serializable":true}"#);
    let response = http.send(Request::post("/v3/kv/range").body(get)?).await?;
    if !response.status().is_success() {
        return Err(format!("a read was refused: {response:?}").into());
    }
    Ok(http)
}
