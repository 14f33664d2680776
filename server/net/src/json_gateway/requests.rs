//! Turns the JSON values of a request body into messages. A large value is read only when there is memory for it.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::timeout;
use trilith_member::pool::Reservation;
use trilith_member::status::{self, Code, Status};

use super::RequestBody;
use super::json::{self, Method, Values};
use super::memory::{FREE_BYTES, Memory, guarded};
use crate::grpc::client::Sender;

/// How long a refused body is drained.
const REFUSED_BODY_TIMEOUT: Duration = Duration::from_secs(5);
/// While memory is short, a client with a reservation must send [`FREE_BYTES`] within each such period.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);

/// Reads the requests of one call.
#[derive(Debug)]
pub(super) struct Reader {
    pub(super) method: &'static Method,
    pub(super) memory: Memory,
    /// Size limit for one JSON value.
    pub(super) json_bytes_max: usize,
}

impl Reader {
    /// Reads the first JSON value of a body. As in etcd, an empty body is an empty request, and trailing data is
    /// ignored.
    pub(super) async fn single(&self, body: &mut RequestBody) -> Result<Bytes, Status> {
        let read = self.read_body(body).await;
        if matches!(body, RequestBody::Messages(_)) {
            // The call takes no further messages.
            *body = RequestBody::Empty;
        } else if read.is_err() {
            // Closing with unread input would reset the connection, and the client could lose the response.
            let mut body = std::mem::take(body);
            let drain = async move { while let Ok(Some(_)) = body.next().await {} };
            tokio::task::spawn_local(timeout(REFUSED_BODY_TIMEOUT, drain));
        }

        let (mut json, reservation) = read?;
        let value = json::next_value(&mut json, true).map_err(invalid)?.unwrap_or_default();
        let message = self.method.request(&value).map_err(invalid)?;
        let Some(mut reservation) = reservation else { return Ok(message) };
        // The message has the capacity of its JSON.
        reservation.resize(value.len());
        Ok(guarded(message, reservation))
    }

    async fn read_body(&self, body: &mut RequestBody) -> Result<(BytesMut, Option<Reservation>), Status> {
        let announced = body.announced_len();
        self.check_len(announced.unwrap_or(0))?;
        let mut json = BytesMut::new();
        if self.read_past(FREE_BYTES, body, &mut json).await? {
            return Ok((json, None));
        }

        // Reserve all at once: calls that each held a part could wait for one another forever.
        let len = announced.unwrap_or(self.json_bytes_max);
        let reservation = match body {
            // Waiting would not help: the client may fill the stream's window, which h2 buffers.
            RequestBody::Http2(..) => self.memory.try_reserve(len).ok_or(status::TOO_MANY_REQUESTS)?,
            _ => self.memory.reserve(len).await,
        };

        json.reserve(len.saturating_sub(json.len()));
        loop {
            let progress = self.read_past(json.len() + FREE_BYTES, body, &mut json);
            match timeout(PROGRESS_TIMEOUT, progress).await {
                Ok(Ok(true)) => return Ok((json, Some(reservation))),
                Ok(Err(status)) => return Err(status),
                Err(_) if self.memory.is_short() => return Err(status::TOO_MANY_REQUESTS),
                Ok(Ok(false)) | Err(_) => {}
            }
        }
    }

    /// Reads until `json` is longer than `len`. Returns true if the request ends first. Cancel safe.
    async fn read_past(
        &self,
        len: usize,
        body: &mut RequestBody,
        json: &mut BytesMut,
    ) -> Result<bool, Status> {
        while json.len() <= len {
            let Some(chunk) = body.next().await.map_err(|_| truncated_body())? else { return Ok(true) };
            if chunk.is_empty() && matches!(body, RequestBody::Messages(_)) {
                return Ok(true);
            }
            self.check_len(json.len() + chunk.len())?;
            json.extend_from_slice(&chunk);
        }
        Ok(false)
    }

    fn check_len(&self, len: usize) -> Result<(), Status> {
        if len <= self.json_bytes_max {
            return Ok(());
        }
        let message = format!("the request's body is larger than max ({} bytes)", self.json_bytes_max).into();
        Err(Status { code: Code::ResourceExhausted, message })
    }

    /// Sends the JSON values of a body as messages, then half-closes the call. As in etcd, an invalid value is treated
    /// as the end of the body.
    pub(super) async fn send_all(self, mut body: RequestBody, mut requests: Sender) {
        let value_bytes_max = body.announced_len().unwrap_or(usize::MAX).min(self.json_bytes_max);
        let (mut values, mut json, mut reservation) = (Values::default(), BytesMut::new(), None);
        while let Ok(Some(chunk)) = body.next().await {
            json.extend_from_slice(&chunk);
            while let Some(value) = values.next(&mut json, false).transpose() {
                let Ok(message) = value.and_then(|value| self.method.request(&value)) else {
                    return requests.close();
                };
                if requests.send_bytes(&message).await.is_err() {
                    return;
                }
            }

            if json.len() > self.json_bytes_max {
                break;
            } else if json.len() > FREE_BYTES && reservation.is_none() {
                // This future rests while the client reads no responses, which would block the pool's queue.
                let memory = self.memory.clone();
                let waiting = async move { memory.reserve_lasting(value_bytes_max).await };
                reservation = tokio::task::spawn_local(waiting).await.ok();
            } else if json.len() <= FREE_BYTES && reservation.take().is_some() {
                // Frees the capacity that the large value needed.
                json = BytesMut::from(&json[..]);
            }
        }
        requests.close();
    }
}

fn invalid(error: json::Invalid) -> Status {
    Status { code: Code::InvalidArgument, message: error.to_string().into() }
}

/// Reaches the client only if the connection still works and just the body was malformed.
fn truncated_body() -> Status {
    Status::new(Code::InvalidArgument, "unexpected EOF")
}
