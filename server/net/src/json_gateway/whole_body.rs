//! Reads a request's body into one buffer. A large body is read only when there is memory for it.

use std::time::Duration;

use bytes::BytesMut;
use tokio::time::timeout;
use trilith_rpc::pool::Reservation;
use trilith_rpc::status::{self, Code, Status};

use super::RequestBody;
use super::memory::{FREE_BYTES, Memory};

/// How long a refused body is drained.
const REFUSED_BODY_TIMEOUT: Duration = Duration::from_secs(5);
/// While memory is short, a client with a reservation must send [`FREE_BYTES`] within each such period.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);

/// The limits for reading a body.
pub(crate) struct WholeBody<'a> {
    pub(crate) memory: &'a Memory,
    pub(crate) bytes_max: usize,
}

impl WholeBody<'_> {
    /// Returns the body, or one message of a WebSocket, with the reservation that a large one has.
    pub(crate) async fn read(
        &self,
        body: &mut RequestBody,
    ) -> Result<(BytesMut, Option<Reservation>), Status> {
        let read = self.read_all(body).await;
        if read.is_err() && !matches!(body, RequestBody::Messages(_)) {
            // Closing with unread input would reset the connection, and the client could lose the response.
            let mut body = std::mem::take(body);
            let drain = async move { while let Ok(Some(_)) = body.next().await {} };
            tokio::task::spawn_local(timeout(REFUSED_BODY_TIMEOUT, drain));
        }
        read
    }

    async fn read_all(&self, body: &mut RequestBody) -> Result<(BytesMut, Option<Reservation>), Status> {
        let announced = body.announced_len();
        self.check_len(announced.unwrap_or(0))?;
        let mut bytes = BytesMut::new();
        if self.read_past(FREE_BYTES, body, &mut bytes).await? {
            return Ok((bytes, None));
        }

        // Reserve all at once: calls that each held a part could wait for one another forever.
        let len = announced.unwrap_or(self.bytes_max);
        let reservation = match body {
            // Waiting would not help: the client may fill the stream's window, which h2 buffers.
            RequestBody::Http2(..) => self.memory.try_reserve(len).ok_or(status::TOO_MANY_REQUESTS)?,
            _ => self.memory.reserve(len).await,
        };

        bytes.reserve(len.saturating_sub(bytes.len()));
        loop {
            let progress = self.read_past(bytes.len() + FREE_BYTES, body, &mut bytes);
            match timeout(PROGRESS_TIMEOUT, progress).await {
                Ok(Ok(true)) => return Ok((bytes, Some(reservation))),
                Ok(Err(status)) => return Err(status),
                Err(_) if self.memory.is_short() => return Err(status::TOO_MANY_REQUESTS),
                Ok(Ok(false)) | Err(_) => {}
            }
        }
    }

    /// Reads until `bytes` is longer than `len`. Returns true if the request ends first. Cancel safe.
    async fn read_past(
        &self,
        len: usize,
        body: &mut RequestBody,
        bytes: &mut BytesMut,
    ) -> Result<bool, Status> {
        while bytes.len() <= len {
            let Some(chunk) = body.next().await.map_err(|_| truncated_body())? else { return Ok(true) };
            if chunk.is_empty() && matches!(body, RequestBody::Messages(_)) {
                return Ok(true);
            }
            self.check_len(bytes.len() + chunk.len())?;
            bytes.extend_from_slice(&chunk);
        }
        Ok(false)
    }

    fn check_len(&self, len: usize) -> Result<(), Status> {
        if len <= self.bytes_max {
            return Ok(());
        }
        let message = format!("the request's body is larger than max ({} bytes)", self.bytes_max).into();
        Err(Status { code: Code::ResourceExhausted, message })
    }
}

/// Reaches the client only if the connection still works and just the body was malformed.
fn truncated_body() -> Status {
    Status::new(Code::InvalidArgument, "unexpected EOF")
}
