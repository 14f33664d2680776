//! Two gRPC endpoints that answer from one script and record what they receive.
//!
//! They share the script, so a test does not depend on which of them a client reaches first.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use h2::server::SendResponse;
use http::{HeaderMap, Request, Response};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Notify, oneshot};
use tonic::{Code, Status};

#[derive(Clone, Debug)]
pub(crate) enum Step {
    /// Sends these messages and ends the call.
    Answer(Vec<Vec<u8>>),
    Refuse(Code, &'static str),
    Http(u16),
    Disconnect,
    Reset,
    /// Keeps the call open without a response.
    Hang,
    /// Sends an empty message after this time.
    Late(Duration),
    /// Sends headers, then an error in the trailers.
    FailLate,
}

#[derive(Debug)]
pub(crate) struct Received {
    pub(crate) method: String,
    pub(crate) token: String,
    pub(crate) message: Bytes,
}

#[derive(Default)]
struct Calls {
    script: VecDeque<Step>,
    /// The steps for methods that are not part of the script.
    always: HashMap<&'static str, Step>,
    received: Vec<Received>,
}

type State = Arc<Mutex<Calls>>;

pub(crate) struct Mock {
    pub(crate) endpoints: [String; 2],
    state: State,
    _stop: oneshot::Sender<()>,
}

impl Mock {
    pub(crate) fn start(script: &[Step]) -> Mock {
        let state =
            Arc::new(Mutex::new(Calls { script: script.iter().cloned().collect(), ..Calls::default() }));
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let endpoints = [listen(&runtime, state.clone()), listen(&runtime, state.clone())];
        let (_stop, stopped) = oneshot::channel();
        std::thread::spawn(move || runtime.block_on(stopped));
        Mock { endpoints, state, _stop }
    }

    /// Answers all further calls of a method in one way: for calls whose order is not fixed.
    pub(crate) fn always(&self, method: &'static str, step: Step) {
        self.state.lock().unwrap().always.insert(method, step);
    }

    pub(crate) fn received(self) -> Vec<Received> {
        std::mem::take(&mut self.state.lock().unwrap().received)
    }
}

fn listen(runtime: &Runtime, state: State) -> String {
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    runtime.spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(serve(socket, state.clone()));
        }
    });
    address
}

async fn serve(socket: TcpStream, state: State) -> Option<()> {
    let mut connection = h2::server::handshake(socket).await.ok()?;
    let disconnect = Arc::new(Notify::new());
    loop {
        let (request, reply) = tokio::select! {
            call = connection.accept() => call?.ok()?,
            () = disconnect.notified() => return None,
        };
        tokio::spawn(answer(request, reply, state.clone(), disconnect.clone()));
    }
}

async fn answer(
    mut request: Request<h2::RecvStream>,
    mut reply: SendResponse<Bytes>,
    state: State,
    disconnect: Arc<Notify>,
) -> Option<()> {
    let method = request.uri().path().rsplit('/').next()?.to_owned();
    let token = request.headers().get("token").map_or("", |token| token.to_str().unwrap()).to_owned();
    let message = request.body_mut().data().await?.ok()?.slice(5..);
    // The client's check for a leader is not part of the script.
    let step = if method == "Check" {
        state.lock().unwrap().always.get("Check").cloned().unwrap_or(Step::Answer(vec![Vec::new()]))
    } else {
        let mut state = state.lock().unwrap();
        let step = state.always.get(method.as_str()).cloned().or_else(|| state.script.pop_front());
        state.received.push(Received { method, token, message });
        step.unwrap_or(Step::Refuse(Code::Aborted, "end of the script"))
    };
    let mut stream = |messages: Vec<Vec<u8>>, status: Status| {
        let mut body = reply.send_response(Response::new(()), false).ok()?;
        for message in messages {
            let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
            body.send_data(frame.into(), false).ok()?;
        }
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers).ok()?;
        body.send_trailers(trailers).ok()
    };
    match step {
        Step::Answer(messages) => stream(messages, Status::ok(""))?,
        Step::FailLate => stream(Vec::new(), Status::unavailable("etcdserver: leader changed"))?,
        Step::Refuse(code, text) => drop(reply.send_response(Status::new(code, text).into_http(), true)),
        Step::Http(code) => drop(reply.send_response(Response::builder().status(code).body(()).ok()?, true)),
        Step::Reset => reply.send_reset(h2::Reason::INTERNAL_ERROR),
        Step::Hang => {}
        Step::Late(delay) => {
            tokio::time::sleep(delay).await;
            stream(vec![Vec::new()], Status::ok(""))?;
        }
        Step::Disconnect => disconnect.notify_one(),
    }
    // Dropping the call would reset its stream.
    std::future::pending().await
}
