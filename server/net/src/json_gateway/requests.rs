//! Turns the JSON values of a request body into messages.

use std::ops::ControlFlow;
use std::pin::pin;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::sync::oneshot;
use trilith_rpc::status::{Code, Status};

use super::RequestBody;
use super::json::{self, Method, Values};
use super::memory::Memory;
use super::upload::Upload;
use crate::grpc::client::Sender;
use crate::rope::guarded;

/// The first byte of a gRPC message's frame.
const UNCOMPRESSED: u8 = 0;
/// Small messages of a stream pass the pipe together, until they have this size.
const BATCH_BYTES: usize = 4 << 10;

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

    /// Sends the JSON values of a body as messages, once the call is open. As in etcd, an invalid value is treated as
    /// the end of the body. Fails only for lack of memory.
    pub(super) async fn send_all(
        self,
        body: RequestBody,
        opened: oneshot::Receiver<Sender>,
    ) -> Result<(), Status> {
        let mut input = StreamInput { body, upload: Upload::new(self.memory.holder()), withheld_bytes: 0 };
        let Ok(mut requests) = input.gathering(opened).await? else { return Ok(()) };

        let mut values = Values::default();
        loop {
            let mut batch = Vec::new();
            let is_valid = self.encode_complete(&mut values, &mut input.upload.buffer, &mut batch).is_ok();
            let goes_on = match batch.is_empty() {
                true => is_valid && input.upload.buffer.len() <= self.json_bytes_max && input.read().await?,
                false => input.gathering(self.send_batch(batch, &mut requests)).await? && is_valid,
            };
            if !goes_on {
                requests.close();
                return Ok(());
            }
        }
    }

    /// Moves complete values from `json` to `batch`, as framed messages, until that is full. Stops at an invalid one.
    fn encode_complete(
        &self,
        values: &mut Values,
        json: &mut BytesMut,
        batch: &mut Vec<u8>,
    ) -> Result<(), json::Invalid> {
        while batch.len() < BATCH_BYTES
            && let Some(value) = values.next(json, false)?
        {
            let message = self.method.request(&value)?;
            batch.put_u8(UNCOMPRESSED);
            batch.put_u32(message.len() as u32);
            batch.put_slice(&message);
        }
        Ok(())
    }

    /// Returns once the batch has left h2, and whether the call takes more. h2 keeps the largest size of its queue of
    /// frames for as long as the pipe lives, so a call has only one batch there.
    async fn send_batch(&self, batch: Vec<u8>, requests: &mut Sender) -> bool {
        let memory = self.memory.holder().charge(batch.capacity());
        let (guard, written) = oneshot::channel::<()>();
        if requests.send_frame(guarded(batch, (memory, guard))).await.is_err() {
            return false;
        }
        let _ = written.await;
        true
    }
}

/// The body of a call that has a stream of requests.
struct StreamInput<'a> {
    body: RequestBody,
    upload: Upload<'a>,
    /// The input for which the client has got no new window yet.
    withheld_bytes: usize,
}

impl StreamInput<'_> {
    /// Runs a wait. Input that arrives meanwhile must not stay in h2, where nothing would charge it.
    async fn gathering<F: Future>(&mut self, wait: F) -> Result<F::Output, Status> {
        let mut wait = pin!(wait);
        loop {
            let step = async {
                tokio::select! {
                    biased;
                    output = &mut wait => ControlFlow::Break(output),
                    chunk = self.body.next_withheld() => ControlFlow::Continue(chunk),
                }
            };
            match self.upload.unless_evicted(step).await? {
                ControlFlow::Break(output) => return Ok(output),
                ControlFlow::Continue(chunk) => {
                    self.withheld_bytes += chunk.len();
                    self.upload.gather(&chunk)?;
                }
            }
        }
    }

    /// Asks for further input, and appends a chunk. Returns false at the end.
    async fn read(&mut self) -> Result<bool, Status> {
        self.upload.shrink();
        self.body.release(std::mem::take(&mut self.withheld_bytes));

        let Ok(Some(chunk)) = self.upload.unless_evicted(self.body.next()).await? else { return Ok(false) };
        match self.body {
            // Its input cannot wait for a grant, and a refusal would end the stream's watchers.
            RequestBody::Http2(..) => self.upload.gather(&chunk)?,
            _ => self.upload.push(&chunk, &self.body, None).await?,
        }
        Ok(true)
    }
}

fn invalid(error: json::Invalid) -> Status {
    Status { code: Code::InvalidArgument, message: error.to_string().into() }
}
