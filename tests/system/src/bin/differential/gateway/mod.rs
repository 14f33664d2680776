//! A request to the JSON gateway, and the comparable part of its answer.

mod normalize;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

use bytes::Bytes;
use http::{Method, Request, Response, header};
use serde_json::{Deserializer, Value, json};
use trilith_system::Result;
use trilith_system::http::Http;

use normalize::normalize;

/// The key, in base64, that is put and deleted to give a watcher its last events.
pub(crate) const MARKER: &str = "bWFya2Vy";
/// Headers that describe the transfer and not the content. The real etcd's JSON has random spaces, so lengths differ.
const TRANSPORT_HEADERS: [&str; 4] = ["connection", "content-length", "date", "transfer-encoding"];
/// How much of a body a report shows.
const SHOWN_BYTES: usize = 2000;

/// When an answer is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// At the end of its body.
    Whole,
    /// A watch: after the last event of the marker that the watcher accepts.
    Marker { start_revision: i64, sees_deletes: bool },
    /// Observing an election that has a leader: after the first line.
    FirstLine,
}

/// A request to the JSON gateway.
#[derive(Clone)]
pub(crate) struct JsonRequest {
    pub(crate) method: Method,
    pub(crate) path: String,
    pub(crate) headers: Vec<(&'static str, String)>,
    /// The header for the token, and the user to whom the token belongs.
    pub(crate) user: Option<(&'static str, &'static str)>,
    pub(crate) body: Bytes,
    pub(crate) end: End,
    /// The user whom the request logs in. Later requests of this user carry the token of the answer.
    pub(crate) login: Option<&'static str>,
}

impl fmt::Debug for JsonRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let body = &self.body[..self.body.len().min(SHOWN_BYTES)];
        let user =
            self.user.map(|(header, name)| format!(" ({header}: token of {name})")).unwrap_or_default();
        write!(f, "{} {} {:?}{user}\n    ", self.method, self.path, self.headers)?;
        write!(f, "{}", String::from_utf8_lossy(body))?;
        let hidden = self.body.len() - body.len();
        if hidden > 0 { write!(f, "... {hidden} more bytes") } else { Ok(()) }
    }
}

/// The comparable part of an answer.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct JsonAnswer {
    pub(crate) status: u16,
    headers: BTreeMap<String, String>,
    /// One value per line; a single string if the body is not JSON.
    pub(crate) body: Vec<Value>,
}

impl JsonAnswer {
    fn new(response: &Response<impl Sized>, body: Vec<Value>) -> JsonAnswer {
        let headers =
            response.headers().iter().filter(|(name, _)| !TRANSPORT_HEADERS.contains(&name.as_str()));
        let text = |value: &http::HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
        let headers = headers.map(|(name, value)| (name.to_string(), text(value))).collect();
        JsonAnswer { status: response.status().as_u16(), headers, body }
    }

    /// The number at a path in the first line. The gateway writes 64-bit numbers as strings.
    pub(crate) fn number(&self, path: &str) -> Option<i64> {
        self.body.first()?.pointer(path)?.as_str()?.parse().ok()
    }

    /// The revision in the header; 0 if there is none.
    pub(crate) fn revision(&self) -> i64 {
        self.number("/header/revision").unwrap_or(0)
    }
}

/// Connections to the gateway of a server, and the tokens that it has issued.
#[derive(Debug)]
pub(crate) struct GatewayClient {
    address: SocketAddr,
    http: Http,
    tokens: BTreeMap<&'static str, String>,
}

impl GatewayClient {
    pub(crate) fn new(address: SocketAddr) -> GatewayClient {
        GatewayClient { address, http: Http::new(address), tokens: BTreeMap::new() }
    }

    pub(crate) async fn send(&mut self, request: &JsonRequest) -> Result<JsonAnswer> {
        match request.end {
            End::Whole => self.whole(request).await,
            End::Marker { start_revision, sees_deletes } => {
                self.watch(request, start_revision, sees_deletes).await
            }
            End::FirstLine => {
                let mut stream = Http::new(self.address).open(self.encoded(request)?).await?;
                let line = stream.body_mut().line().await?.unwrap_or_default();
                Ok(JsonAnswer::new(&stream, values(&line)))
            }
        }
    }

    async fn whole(&mut self, request: &JsonRequest) -> Result<JsonAnswer> {
        let response = self.http.send(self.encoded(request)?).await?;
        if let Some(name) = request.login
            && let Ok(answer) = serde_json::from_slice::<Value>(response.body())
            && let Some(token) = answer["token"].as_str()
        {
            self.tokens.insert(name, token.to_owned());
        }
        Ok(JsonAnswer::new(&response, values(response.body())))
    }

    /// Puts and deletes the marker, and reads the watch up to these events. The server distributes events over lines
    /// at random. So the comparable answer consists of the first line, the line that cancels the watch (if any), and
    /// all events.
    async fn watch(
        &mut self,
        request: &JsonRequest,
        start_revision: i64,
        sees_deletes: bool,
    ) -> Result<JsonAnswer> {
        let mut stream = Http::new(self.address).open(self.encoded(request)?).await?;
        let first = stream.body_mut().line().await?.unwrap_or_default();
        let mut lines = values(&first);
        let mut last = 0;
        // In a reduced list of requests, the start revision may be in the future.
        while last < start_revision.max(1) {
            let put = self.change_marker("/v3/kv/put", json!({ "key": MARKER, "value": MARKER })).await?;
            let delete = self.change_marker("/v3/kv/deleterange", json!({ "key": MARKER })).await?;
            let (Some(put), Some(delete)) = (put, delete) else {
                return Ok(JsonAnswer::new(&stream, lines));
            };
            last = if sees_deletes { delete } else { put };
        }
        let last = last.to_string();
        let mut events: Vec<Value> = Vec::new();
        while events.last().is_none_or(|event| event["kv"]["mod_revision"] != last)
            && let Some(line) = stream.body_mut().line().await?
        {
            let mut line = values(&line);
            match line.first_mut().and_then(|line| line.pointer_mut("/result/events")) {
                Some(Value::Array(more)) => events.append(more),
                _ => {
                    lines.append(&mut line);
                    break;
                }
            }
        }
        lines.push(events.into());
        Ok(JsonAnswer::new(&stream, lines))
    }

    /// Changes the marker. Returns the revision, or None if the request is refused.
    async fn change_marker(&mut self, path: &str, body: Value) -> Result<Option<i64>> {
        let answer = self.http.send(Request::post(path).body(body.to_string().into())?).await?;
        let answer: Value = serde_json::from_slice(answer.body())?;
        Ok(answer["header"]["revision"].as_str().and_then(|revision| revision.parse().ok()))
    }

    fn encoded(&self, request: &JsonRequest) -> Result<Request<Bytes>> {
        let mut builder = Request::builder().method(&request.method).uri(&request.path);
        for (name, value) in &request.headers {
            builder = builder.header(*name, value);
        }
        if let Some((header, user)) = request.user {
            builder = builder.header(header, self.tokens.get(user).map_or("no token", String::as_str));
        }
        Ok(builder.header(header::USER_AGENT, "differential").body(request.body.clone())?)
    }
}

/// The JSON values of a body.
fn values(body: &[u8]) -> Vec<Value> {
    let values: std::result::Result<Vec<Value>, _> = Deserializer::from_slice(body).into_iter().collect();
    let mut values = values.unwrap_or_else(|_| vec![String::from_utf8_lossy(body).into()]);
    values.iter_mut().for_each(normalize);
    // The chunks of a snapshot are equal without their content.
    values.dedup();
    values
}
