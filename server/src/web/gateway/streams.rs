//! Streaming calls: each JSON value of the request body becomes a message, and each reply becomes a response line.
//!
//! Both directions advance only while the client reads the response, so a slow reader uses bounded memory. Dropping
//! the response cancels the call.

use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use http::Response;
use trilith_member::status::Status;

use super::{errors, success};
use crate::grpc_client::{Receiver, Sender};
use crate::json::{Method, Values};
use crate::web::body::{RequestBody, ResponseBody};

/// A response body with one JSON line per reply.
pub(crate) struct Lines {
    method: &'static Method,
    /// Forwards the client's requests; `None` after the last one.
    requests: Option<Pin<Box<dyn Future<Output = ()>>>>,
    replies: Receiver,
    /// The first line, read ahead to determine the HTTP status.
    first: Option<Bytes>,
    ended: bool,
}

impl fmt::Debug for Lines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lines").field("method", &self.method.path).finish_non_exhaustive()
    }
}

impl Lines {
    pub(super) fn new(
        method: &'static Method,
        requests: Option<Pin<Box<dyn Future<Output = ()>>>>,
        replies: Receiver,
    ) -> Lines {
        Lines { method, requests, replies, first: None, ended: false }
    }

    /// Builds the response. As in etcd, the headers wait for the first line, so an immediate error sets the HTTP
    /// status.
    pub(super) async fn answer(mut self) -> Response<ResponseBody> {
        match poll_fn(|cx| self.poll_result(cx)).await {
            Ok(Some(line)) => {
                self.first = Some(line);
                success(ResponseBody::Lines(Box::new(self)))
            }
            Ok(None) => Response::new(ResponseBody::Whole(Bytes::new())),
            Err(status) => errors::with_body(&status, error_line(&status)),
        }
    }

    /// The next line; None at the end. An error is the last line.
    pub(crate) fn poll_line(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(first));
        }
        if self.ended {
            return Poll::Ready(None);
        }
        let line = match ready!(self.poll_result(cx)) {
            Ok(Some(line)) => return Poll::Ready(Some(line)),
            Ok(None) => None,
            Err(status) => Some(error_line(&status)),
        };
        self.ended = true;
        Poll::Ready(line)
    }

    fn poll_result(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        if let Some(requests) = &mut self.requests
            && requests.as_mut().poll(cx).is_ready()
        {
            self.requests = None;
        }
        let Some(reply) = ready!(self.replies.poll_next(cx))? else { return Poll::Ready(Ok(None)) };
        let mut line = Vec::with_capacity(2 * reply.len() + 64);
        line.extend_from_slice(br#"{"result":"#);
        self.method.response(&reply, &mut line).map_err(Status::internal)?;
        line.extend_from_slice(b"}\n");
        Poll::Ready(Ok(Some(line.into())))
    }
}

fn error_line(status: &Status) -> Bytes {
    format!("{{\"error\":{}}}\n", errors::json(status)).into()
}

/// Sends the JSON values of a body as messages, then half-closes the call. As in etcd, an invalid value is treated as
/// the end of the body.
pub(super) async fn send_requests(
    method: &'static Method,
    mut body: RequestBody,
    mut requests: Sender,
    json_bytes_max: usize,
) {
    let (mut values, mut json) = (Values::default(), BytesMut::new());
    while let Ok(Some(part)) = body.next().await {
        json.extend_from_slice(&part);
        while let Some(value) = values.next(&mut json, false).transpose() {
            let Ok(message) = value.and_then(|value| method.request(&value)) else {
                return requests.close();
            };
            if requests.send_bytes(&message).await.is_err() {
                return;
            }
        }
        if json.len() > json_bytes_max {
            break;
        }
    }
    requests.close();
}
