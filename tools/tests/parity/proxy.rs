//! A gRPC proxy that lets two tools send the same write to one server and get the same answer.
//!
//! It records the first tool's calls. An identical call of the second tool gets the recorded answer. All other calls
//! and all streams go to the server.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use h2::client::SendRequest;
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, HeaderValue, Request, Response};
use tokio::net::{TcpListener, TcpStream};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const STREAMS: [&str; 3] = ["Watch", "LeaseKeepAlive", "Snapshot"];

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Call {
    pub(crate) method: String,
    token: Option<HeaderValue>,
    body: Bytes,
}

/// Headers, messages and trailers.
type Answer = (Response<()>, Bytes, Option<HeaderMap>);

#[derive(Default)]
pub(crate) struct Tape {
    pub(crate) replaying: bool,
    /// The first tool's calls that the second has not repeated.
    pub(crate) recorded: Vec<(Call, Answer)>,
    /// The second tool's calls that the first has not made.
    pub(crate) unexpected: Vec<Call>,
}

#[derive(Clone)]
pub(crate) struct Proxy {
    pub(crate) address: SocketAddr,
    tape: Arc<Mutex<Tape>>,
}

impl Proxy {
    pub(crate) fn start(server: SocketAddr) -> Proxy {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let address = trilith_testkit::free_address();
        let listener = runtime.block_on(TcpListener::bind(address)).expect("a free port");
        let proxy = Proxy { address, tape: Arc::default() };
        let shared = proxy.clone();
        std::thread::spawn(move || {
            runtime.block_on(async {
                while let Ok((client, _)) = listener.accept().await {
                    tokio::spawn(shared.clone().serve(client, server));
                }
            });
        });
        proxy
    }

    pub(crate) fn tape(&self) -> MutexGuard<'_, Tape> {
        self.tape.lock().expect("no holder panics")
    }

    async fn serve(self, client: TcpStream, server: SocketAddr) -> Result<()> {
        let server = TcpStream::connect(server).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let (server, connection) = h2::client::handshake(server).await?;
        tokio::spawn(connection);
        let mut client = h2::server::handshake(client).await?;
        while let Some(Ok((request, respond))) = client.accept().await {
            tokio::spawn(self.clone().call(request, respond, server.clone().ready().await?));
        }
        Ok(())
    }

    async fn call(
        self,
        request: Request<RecvStream>,
        mut respond: SendResponse<Bytes>,
        mut server: SendRequest<Bytes>,
    ) -> Result<()> {
        let (head, mut body) = request.into_parts();
        let method = head.uri.path().rsplit('/').next().unwrap_or_default().to_owned();
        let token = head.headers.get("token").cloned();
        let request = Request::from_parts(head, ());
        if STREAMS.contains(&method.as_str()) {
            let (response, upstream) = server.send_request(request, false)?;
            tokio::spawn(forward(body, upstream));
            let (head, body) = response.await?.into_parts();
            let downstream = respond.send_response(Response::from_parts(head, ()), body.is_end_stream())?;
            return forward(body, downstream).await;
        }
        let call = Call { method, token, body: collect(&mut body).await? };
        let (head, body, trailers) = match self.replay(&call) {
            Some(answer) => answer,
            None => {
                let (response, mut upstream) = server.send_request(request, false)?;
                upstream.send_data(call.body.clone(), true)?;
                let (head, mut body) = response.await?.into_parts();
                let answer =
                    (Response::from_parts(head, ()), collect(&mut body).await?, body.trailers().await?);
                let mut tape = self.tape();
                if tape.replaying {
                    tape.unexpected.push(call);
                } else {
                    tape.recorded.push((call, answer.clone()));
                }
                answer
            }
        };
        let mut downstream = respond.send_response(head, trailers.is_none())?;
        if let Some(trailers) = trailers {
            downstream.send_data(body, false)?;
            downstream.send_trailers(trailers)?;
        }
        Ok(())
    }

    fn replay(&self, call: &Call) -> Option<Answer> {
        let mut tape = self.tape();
        let at = tape.recorded.iter().position(|(recorded, _)| tape.replaying && recorded == call)?;
        Some(tape.recorded.remove(at).1)
    }
}

async fn collect(from: &mut RecvStream) -> Result<Bytes> {
    let mut all = Vec::new();
    while let Some(part) = from.data().await.transpose()? {
        from.flow_control().release_capacity(part.len())?;
        all.extend(part);
    }
    Ok(all.into())
}

async fn forward(mut from: RecvStream, mut to: SendStream<Bytes>) -> Result<()> {
    while let Some(part) = from.data().await.transpose()? {
        from.flow_control().release_capacity(part.len())?;
        to.send_data(part, false)?;
    }
    match from.trailers().await? {
        Some(trailers) => to.send_trailers(trailers)?,
        None => to.send_data(Bytes::new(), true)?,
    }
    Ok(())
}
