//! Shorthands around the testkit's gRPC client. They panic on errors, or return them as strings to compare.

use std::net::SocketAddr;

use bytes::Bytes;
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use trilith_proto::etcdserverpb::{PutRequest, PutResponse};
use trilith_testkit::grpc::{self, Answer, frame, path};

/// A gRPC connection with the small default windows of HTTP/2, so that a test soon stalls a stream that it ignores.
#[derive(Clone)]
pub struct Client(grpc::Client);

/// A call in progress.
pub struct Stream(grpc::Stream);

/// The gRPC code and message, as tests spell them.
fn status(answer: &Answer) -> String {
    format!("{} {}", answer.code, answer.message)
}

impl Client {
    pub async fn connect(address: SocketAddr) -> Client {
        Client::try_connect(address).await.unwrap()
    }

    pub async fn try_connect(address: SocketAddr) -> Result<Client, String> {
        Client::over(TcpStream::connect(address).await.map_err(|error| error.to_string())?).await
    }

    /// Uses an established connection.
    pub async fn over(io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Result<Client, String> {
        grpc::Client::over(io).await.map(Client).map_err(|error| error.to_string())
    }

    /// A client on the same connection with one more metadata entry.
    pub fn with(&self, name: &str, value: &str) -> Client {
        Client(self.0.with_metadata(name, value.as_bytes()))
    }

    /// Sends the first bytes of a call, and waits for the response's headers. The error is the transport's, or the
    /// status of a call that ends with its headers.
    async fn try_open(&self, path: &str, first: Bytes, last: bool) -> Result<Stream, String> {
        let open = async {
            let mut stream = self.0.clone().stream(path).await?;
            stream.send_bytes(first, last)?;
            grpc::Result::Ok((stream.early_status().await?, stream))
        };
        match open.await.map_err(|error| error.to_string())? {
            (Some(answer), _) => Err(status(&answer)),
            (None, stream) => Ok(Stream(stream)),
        }
    }

    /// Opens a call and sends its first message.
    pub async fn open<M: Message>(&self, path: &str, first: &M, last: bool) -> Stream {
        self.try_open(path, frame(first), last).await.unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    /// A unary call. The error is the gRPC code and message, or the transport error.
    pub async fn try_call<M: Message, R: Message + Default>(
        &self,
        path: &str,
        request: &M,
    ) -> Result<R, String> {
        self.try_open(path, frame(request), true).await?.next().await
    }

    pub async fn call<M: Message, R: Message + Default>(&self, path: &str, request: &M) -> R {
        let mut stream = self.open(path, request, true).await;
        let response = stream.next().await.unwrap();
        assert_eq!(stream.next::<R>().await.err().as_deref(), Some("0 "));
        response
    }

    /// Runs a call to its end and returns the gRPC code and message: `0 ` on success. `request` is already framed.
    pub async fn status_of(&self, path: &str, request: Bytes, headers: &[(&str, &[u8])]) -> String {
        let mut client =
            headers.iter().fold(self.0.clone(), |client, (name, value)| client.with_metadata(name, value));
        let mut stream = client.stream(path).await.unwrap();
        stream.send_bytes(request, true).unwrap();
        stream.early_status().await.unwrap();

        let mut stream = Stream(stream);
        loop {
            if let Err(status) = stream.next::<()>().await {
                return status;
            }
        }
    }

    /// Puts a key and returns the new revision.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> i64 {
        let request = PutRequest { key: key.to_owned().into(), value: value.into(), ..PutRequest::default() };
        let response: PutResponse = self.call(path::PUT, &request).await;
        response.header.unwrap().revision
    }

    /// A put that returns connection errors. The server must not refuse it.
    pub async fn try_put(&self, key: &str) -> grpc::Result<()> {
        let request = PutRequest { key: key.to_owned().into(), ..PutRequest::default() };
        let mut stream = self.0.clone().stream(path::PUT).await?;
        stream.send_bytes(frame(&request), true)?;
        assert_eq!(stream.early_status().await?, None);
        Ok(())
    }
}

impl Stream {
    pub fn send<M: Message>(&mut self, message: &M) {
        self.0.send(message).unwrap();
    }

    /// Sends bytes as they are, without a frame.
    pub fn send_bytes(&mut self, bytes: Bytes, last: bool) {
        self.0.send_bytes(bytes, last).unwrap();
    }

    /// The next message. At the end of the stream, the error is the gRPC code and message, or the transport error.
    pub async fn next<R: Message + Default>(&mut self) -> Result<R, String> {
        match self.0.next_bytes().await.map_err(|error| error.to_string())? {
            Ok(Some(message)) => Ok(R::decode(message).unwrap()),
            Ok(None) => Err("0 ".to_owned()),
            Err(answer) => Err(status(&answer)),
        }
    }
}
