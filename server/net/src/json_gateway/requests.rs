//! Turns the JSON values of a request body into messages. A large value is read only when there is memory for it.

use bytes::{Bytes, BytesMut};
use trilith_rpc::status::{Code, Status};

use super::RequestBody;
use super::json::{self, Method, Values};
use super::memory::{FREE_BYTES, Memory};
use super::whole_body::WholeBody;
use crate::grpc::client::Sender;
use crate::rope::guarded;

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
        let read = WholeBody { memory: &self.memory, bytes_max: self.json_bytes_max }.read(body).await;
        if matches!(body, RequestBody::Messages(_)) {
            // The call takes no further messages.
            *body = RequestBody::Empty;
        }

        let (mut json, reservation) = read?;
        let value = json::next_value(&mut json, true).map_err(invalid)?.unwrap_or_default();
        let message = self.method.request(&value).map_err(invalid)?;
        let Some(mut reservation) = reservation else { return Ok(message) };
        // The message has the capacity of its JSON.
        reservation.resize(value.len());
        Ok(guarded(message, reservation))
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
