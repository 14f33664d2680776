//! Turns the JSON values of a request body into messages.

use bytes::Bytes;
use trilith_rpc::status::{Code, Status};

use super::RequestBody;
use super::json::{self, Method, Values};
use super::memory::Memory;
use super::upload::Upload;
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
        let read = Upload::new(self.memory.holder()).whole(body, self.json_bytes_max).await;
        if matches!(body, RequestBody::Messages(_)) {
            // The call takes no further messages.
            *body = RequestBody::Empty;
        }

        let (mut json, mut reservation) = read?;
        let value = json::next_value(&mut json, true).map_err(invalid)?.unwrap_or_default();
        let message = self.method.request(&value).map_err(invalid)?;
        // The message has the capacity of its JSON.
        reservation.resize(value.len());
        Ok(guarded(message, reservation))
    }

    /// Sends the JSON values of a body as messages. As in etcd, an invalid value is treated as the end of the body.
    /// Fails only for lack of memory.
    pub(super) async fn send_all(self, mut body: RequestBody, requests: &mut Sender) -> Result<(), Status> {
        let (mut values, mut upload) = (Values::default(), Upload::new(self.memory.holder()));
        while upload.buffer.len() <= self.json_bytes_max
            && let Ok(Some(chunk)) = upload.unless_evicted(body.next()).await?
        {
            upload.push(&chunk, &body, None).await?;
            while let Some(value) = values.next(&mut upload.buffer, false).transpose() {
                let Ok(message) = value.and_then(|value| self.method.request(&value)) else { return Ok(()) };
                if upload.unless_evicted(requests.send_bytes(&message)).await?.is_err() {
                    return Ok(());
                }
            }
            upload.shrink();
        }
        Ok(())
    }
}

fn invalid(error: json::Invalid) -> Status {
    Status { code: Code::InvalidArgument, message: error.to_string().into() }
}
