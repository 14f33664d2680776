//! An HTTP/1.1 client for the JSON gateway and the pages of a server: one connection, one request at a time.
//!
//! It sends requests exactly as they are given, and adds only the headers `host` and `content-length`.

use std::io::BufRead;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{HeaderValue, Request, Response, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;

use crate::grpc::Result;

/// The timeout of each read.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// A connection to a server. It reconnects if the server closes the connection.
#[derive(Debug)]
pub struct Http {
    address: SocketAddr,
    requests: Option<SendRequest<Full<Bytes>>>,
}

impl Http {
    /// Creates a client. It connects with its first request.
    pub fn new(address: SocketAddr) -> Http {
        Http { address, requests: None }
    }

    /// Sends a request and reads the whole answer.
    pub async fn send(&mut self, request: Request<Bytes>) -> Result<Response<Bytes>> {
        let (head, mut body) = self.open(request).await?.into_parts();
        while body.read().await? {}
        Ok(Response::from_parts(head, body.unread.freeze()))
    }

    /// The sum of a metric over all its labels.
    pub async fn metric(&mut self, name: &str) -> Result<f64> {
        let page = self.send(Request::get("/metrics").body(Bytes::new())?).await?;
        let text = String::from_utf8_lossy(page.body());
        let lines = text.lines().filter(|line| line.split([' ', '{']).next() == Some(name));
        let values = lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        values
            .reduce(|sum, value| sum + value)
            .ok_or_else(|| format!("{name} is missing from /metrics").into())
    }

    /// Sends a request and reads only the head of the answer.
    pub async fn open(&mut self, request: Request<Bytes>) -> Result<Response<ResponseBody>> {
        let (mut head, body) = request.into_parts();
        head.headers.insert(header::HOST, HeaderValue::from_str(&self.address.to_string())?);
        let request = Request::from_parts(head, Full::new(body));
        let response = self.connection().await?.send_request(request);
        let response = tokio::time::timeout(READ_TIMEOUT, response).await??;
        Ok(response.map(|incoming| ResponseBody { incoming, unread: BytesMut::new() }))
    }

    async fn connection(&mut self) -> Result<&mut SendRequest<Full<Bytes>>> {
        let open = match &mut self.requests {
            Some(requests) => requests.ready().await.is_ok(),
            None => false,
        };
        if !open {
            let socket = tokio::net::TcpStream::connect(self.address).await?;
            socket.set_nodelay(true)?;
            let (requests, connection) = http1::handshake(TokioIo::new(socket)).await?;
            // Pending requests report the end of the connection.
            tokio::spawn(async move { drop(connection.await) });
            self.requests = Some(requests);
        }
        self.requests.as_mut().ok_or_else(|| "there is no connection".into())
    }
}

/// The body of an answer while it arrives. Dropping it closes the connection.
#[derive(Debug)]
pub struct ResponseBody {
    incoming: Incoming,
    unread: BytesMut,
}

impl ResponseBody {
    /// The next line without its line break; None at the end of the body.
    pub async fn line(&mut self) -> Result<Option<Bytes>> {
        let mut searched = 0;
        loop {
            if self.unread[searched..].contains(&b'\n') {
                let end = self.unread.as_ref().skip_until(b'\n')?;
                return Ok(Some(self.unread.split_to(end).freeze().slice(..end - 1)));
            }
            searched = self.unread.len();
            if !self.read().await? {
                return Ok(Some(self.unread.split().freeze()).filter(|line| !line.is_empty()));
            }
        }
    }

    /// Discards the rest of the body while it arrives. Returns its size in bytes.
    pub async fn drain(&mut self) -> Result<u64> {
        let mut bytes = 0;
        loop {
            bytes += self.unread.len() as u64;
            self.unread.clear();
            if !self.read().await? {
                return Ok(bytes);
            }
        }
    }

    /// Waits for more bytes. Returns false at the end of the body.
    async fn read(&mut self) -> Result<bool> {
        let frame = match tokio::time::timeout(READ_TIMEOUT, self.incoming.frame()).await? {
            Some(frame) => frame?,
            None => return Ok(false),
        };
        // All other frames are trailers.
        if let Ok(data) = frame.into_data() {
            self.unread.extend_from_slice(&data);
        }
        Ok(true)
    }
}
