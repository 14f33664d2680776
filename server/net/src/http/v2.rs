//! Connects an implementation of the v2 API to a client port.
//!
//! The port checks the host, adds the CORS headers and reads the body, as for the JSON gateway. The two also share
//! their memory, and reach a member's gRPC services in the same way.

use std::fmt::Debug;
use std::pin::Pin;
use std::rc::Rc;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, Response};
use trilith_rpc::holder;
use trilith_rpc::status::Status;

use crate::grpc::client::{Receiver, Sender};
use crate::grpc::server::{Options, Routes, Stop};
use crate::json_gateway::{ClientName, Pipes, RequestBody, Upload};
pub use crate::json_gateway::{Lasting, Memory};
use crate::payload::Payload;
use crate::rope::guarded;

/// The size up to which a buffer needs no reservation.
pub const FREE_BYTES: usize = holder::FREE_BYTES;
/// The paths of the v2 API begin with this.
pub(super) const PREFIX: &str = "/v2/";
/// How much larger a form may be than its values: an escape takes three bytes.
const FORM_SIZE_FACTOR: usize = 3;
/// A small write has no other charge for its value, the previous value, its transaction and its response.
const SMALL_BODY_COPIES: usize = 5;

/// A future that stays on its thread.
pub type LocalFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// Answers the requests below `/v2/`. Runs inside a `LocalSet`.
pub trait Handler: Debug + Send + Sync + 'static {
    /// Answers a request. An error in `body` says why the body was not read.
    fn respond<'a>(
        &'a self,
        client: &'a Rc<ClientInfo>,
        head: &'a Parts,
        body: Result<Bytes, Status>,
    ) -> LocalFuture<'a, Response<Payload>>;
}

/// The connection that a request arrives on, and the limits of its port.
#[derive(Debug)]
pub struct ClientInfo {
    pub(super) name: ClientName,
    /// Whether the connection uses TLS.
    pub secure: bool,
    /// The limits of the port.
    pub options: Options,
    /// The signal that shuts the port down.
    pub stop: Stop,
    /// The memory for large bodies.
    pub memory: Memory,
}

impl ClientInfo {
    /// Reads a body. It keeps its reservation until it is dropped.
    pub(super) async fn read(&self, body: &mut RequestBody) -> Result<Bytes, Status> {
        let bytes_max = self.options.receive_limit.saturating_mul(FORM_SIZE_FACTOR);
        let (bytes, mut reservation) = Upload::new(self.memory.holder()).whole(body, bytes_max).await?;
        reservation.resize(reservation.bytes().max(SMALL_BODY_COPIES * bytes.len().min(FREE_BYTES)));
        Ok(guarded(bytes, reservation))
    }
}

/// The gRPC services of this process, reached through pipes in memory.
#[derive(Debug)]
pub struct LocalServices(Pipes);

impl LocalServices {
    /// Opens no pipe before the first call.
    pub fn new(routes: impl Routes + Sync) -> LocalServices {
        LocalServices(Pipes::new(routes))
    }

    /// Starts a call on behalf of a client, whose address the logs then show.
    pub async fn open(
        &self,
        client: &ClientInfo,
        path: &str,
        metadata: HeaderMap,
    ) -> Result<(Sender, Receiver), Status> {
        self.0.channel(client.name.clone(), client.options, client.stop.clone()).open(path, metadata).await
    }
}
