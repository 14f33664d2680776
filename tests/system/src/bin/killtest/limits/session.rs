//! A client that calls any method, over gRPC or through the JSON gateway. Messages are the gateway's JSON.
//!
//! Overload may cause only the error `too many requests`. The client then tries again.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use prost_reflect::{DynamicMessage, MessageDescriptor, MethodDescriptor};
use serde_json::Value;
use trilith_system::Result;
use trilith_system::client::{Client, Stream};
use trilith_system::http::{Http, ResponseBody};
use trilith_system::idle::Protocol;

use super::schema;

pub(super) const TOO_MANY_REQUESTS: &str = "etcdserver: too many requests";
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// HTTP/2's initial window. With it, the harness buffers little of a stream that it does not read.
const WINDOW_BYTES: u32 = 64 << 10;

/// What the sessions of a scenario have done.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// The paths that have been called.
    pub(super) paths: RefCell<BTreeSet<String>>,
    pub(super) refusals: Cell<usize>,
}

impl Tally {
    /// Repeats a call while the server refuses it because of overload.
    pub(super) async fn retry<T>(&self, mut call: impl AsyncFnMut() -> Result<T>) -> Result<T> {
        loop {
            match call().await {
                Err(error) if error.to_string().contains(TOO_MANY_REQUESTS) => {
                    self.refusals.set(self.refusals.get() + 1);
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                outcome => return outcome,
            }
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Session {
    /// Distinguishes the sessions of a scenario, and selects one of a method's routes.
    pub(super) number: usize,
    address: SocketAddr,
    /// `None` for the gateway, where each call has its own connection.
    grpc: Option<Client>,
    token: String,
    tally: Rc<Tally>,
}

/// The responses of a streaming call. Dropping them cancels it.
#[derive(Debug)]
pub(super) enum Responses {
    Grpc(Box<Stream>, MessageDescriptor),
    Gateway(ResponseBody),
}

impl Session {
    pub(super) async fn connect(
        number: usize,
        protocol: Protocol,
        address: SocketAddr,
        tally: &Rc<Tally>,
    ) -> Result<Session> {
        let grpc = match protocol {
            Protocol::Grpc => Some(Client::connect_with_window(address, WINDOW_BYTES).await?),
            Protocol::Gateway => None,
        };
        Ok(Session { number, address, grpc, token: String::new(), tally: Rc::clone(tally) })
    }

    pub(super) fn is_grpc(&self) -> bool {
        self.grpc.is_some()
    }

    pub(super) fn with_token(&self, token: &str) -> Session {
        let grpc = self.grpc.as_ref().map(|client| client.with_token(token));
        Session { grpc, token: token.to_owned(), ..self.clone() }
    }

    /// Returns the first response of a method such as `KV.Put`.
    pub(super) async fn call(&self, name: &str, request: Value) -> Result<Value> {
        let method = schema::method(name)?;
        let call = async || self.begin(&method, &request).await?.next().await;
        self.tally.retry(call).await.map_err(|error| self.failed(name, error))
    }

    /// Makes a call that must fail with this text.
    pub(super) async fn call_failing(&self, name: &str, request: Value, expected: &str) -> Result<()> {
        match self.call(name, request).await {
            Err(error) if error.to_string().contains(expected) => Ok(()),
            Err(error) => Err(error),
            Ok(_) => Err(self.failed(name, format!("succeeded instead of failing with `{expected}`").into())),
        }
    }

    /// Discards the responses while they arrive. Fails unless they have at least `bytes_min` bytes.
    pub(super) async fn drain(&self, name: &str, request: Value, bytes_min: usize) -> Result<()> {
        let method = schema::method(name)?;
        let call = async || match self.grpc.clone() {
            Some(mut client) => {
                client.drain(&self.path(&method)?, &schema::from_json(method.input(), &request)?).await
            }
            None => self.post(&method, &request).await?.drain().await,
        };
        match self.tally.retry(call).await {
            Ok(bytes) if bytes >= bytes_min as u64 => Ok(()),
            Ok(bytes) => Err(self.failed(name, format!("{bytes} bytes instead of {bytes_min}").into())),
            Err(error) => Err(self.failed(name, error)),
        }
    }

    /// Starts a streaming call with one request. Returns the first response and the others.
    pub(super) async fn open(&self, name: &str, request: Value) -> Result<(Value, Responses)> {
        let method = schema::method(name)?;
        let call = async || {
            let mut responses = self.begin(&method, &request).await?;
            Ok((responses.next().await?, responses))
        };
        self.tally.retry(call).await.map_err(|error| self.failed(name, error))
    }

    async fn begin(&self, method: &MethodDescriptor, request: &Value) -> Result<Responses> {
        let Some(mut client) = self.grpc.clone() else {
            return Ok(Responses::Gateway(self.post(method, request).await?));
        };
        let mut stream = client.stream(&self.path(method)?).await?;
        stream.send(&schema::from_json(method.input(), request)?)?;
        stream.finish()?;
        Ok(Responses::Grpc(Box::new(stream), method.output()))
    }

    async fn post(&self, method: &MethodDescriptor, request: &Value) -> Result<ResponseBody> {
        let mut head = Request::post(self.path(method)?);
        if !self.token.is_empty() {
            head = head.header("authorization", &self.token);
        }
        let request = head.body(Bytes::from(request.to_string()))?;
        let (head, mut body) = Http::new(self.address).open(request).await?.into_parts();
        if head.status.is_success() {
            return Ok(body);
        }
        let line = body.line().await?.unwrap_or_default();
        Err(format!("HTTP {}: {}", head.status.as_u16(), String::from_utf8_lossy(&line)).into())
    }

    /// Returns the path of a method, and records it as called.
    fn path(&self, method: &MethodDescriptor) -> Result<String> {
        let paths =
            if self.is_grpc() { vec![schema::grpc_path(method)] } else { schema::gateway_paths(method) };
        // Even and odd sessions differ in their protocol.
        let path = paths.iter().cycle().nth(self.number / 2).ok_or("the gateway has no route for it")?;
        self.tally.paths.borrow_mut().insert(path.clone());
        Ok(path.clone())
    }

    fn failed(&self, name: &str, error: trilith_system::Error) -> trilith_system::Error {
        format!("{name} over {}: {error}", if self.is_grpc() { "gRPC" } else { "the gateway" }).into()
    }
}

impl Responses {
    /// The next response. The end of the call is an error.
    pub(super) async fn next(&mut self) -> Result<Value> {
        const ENDED: &str = "the call has ended";
        match self {
            Responses::Grpc(stream, output) => match stream.next_bytes().await? {
                Ok(message) => {
                    Ok(schema::to_json(&DynamicMessage::decode(output.clone(), message.ok_or(ENDED)?)?))
                }
                Err(answer) => Err(format!("grpc-status {}: {}", answer.code, answer.message).into()),
            },
            Responses::Gateway(body) => {
                let mut line: Value = std::str::from_utf8(&body.line().await?.ok_or(ENDED)?)?.parse()?;
                if let Some(error) = line.get("error") {
                    return Err(error.to_string().into());
                }
                Ok(line.get_mut("result").map(Value::take).unwrap_or(line))
            }
        }
    }

    /// Reads a watch until it has delivered exactly `count` events.
    pub(super) async fn expect_events(&mut self, count: usize) -> Result<()> {
        let mut seen = 0;
        while seen < count {
            let response =
                self.next().await.map_err(|e| format!("a watch after {seen} of {count} events: {e}"))?;
            if response["canceled"] == true {
                return Err(format!("a watch was canceled after {seen} of {count} events: {response}").into());
            }
            seen += response["events"].as_array().map_or(0, Vec::len);
        }
        if seen > count {
            Err(format!("a watch delivered {seen} events instead of {count}").into())
        } else {
            Ok(())
        }
    }
}
