//! Sends requests to both servers and compares the answers. After a difference, finds a short list of requests that
//! reproduces it.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use trilith_system::client::{Client, Stream};
use trilith_system::member::{Launch, Member};
use trilith_system::{Error, Result};

use crate::compare::difference;
use crate::gateway::GatewayClient;
use crate::op::{Op, Response};

/// The maximum number of concurrent reads.
pub(crate) const READS_MAX: usize = 32;
/// The remaining time of a lease is rounded to seconds, and the two servers are asked at slightly different times.
const TTL_SLACK_SECONDS: i64 = 2;

/// A server and the connection to it.
#[derive(Debug)]
pub(crate) struct Side {
    launch: Launch,
    member: Option<Member>,
    /// It keeps running while the member restarts.
    proxy: Option<Member>,
    /// The address of the proxy, if there is one, or of the member.
    address: SocketAddr,
    pub(crate) client: Client,
    json: GatewayClient,
    keep_alive: Option<Stream>,
}

impl Side {
    async fn start(launch: Launch, proxied: bool) -> Result<Side> {
        let member = Some(launch.start().await?);
        let proxy = if proxied { Some(launch.start_proxy(&launch.binary).await?) } else { None };
        let address = proxy.as_ref().map_or(launch.client, |proxy| proxy.address);
        let client = Client::connect(address).await?;
        let json = GatewayClient::new(address);
        Ok(Side { launch, member, proxy, address, client, json, keep_alive: None })
    }

    async fn restart(&mut self) -> Result<()> {
        self.keep_alive = None;
        if let Some(member) = self.member.take() {
            member.kill()?;
        }
        self.member = Some(self.launch.start().await?);
        if let Some(proxy) = &mut self.proxy {
            proxy.ready().await?;
        }
        self.client = self.connect().await?;
        Ok(())
    }

    /// Opens another connection. Unread data on one connection would block all its streams.
    pub(crate) async fn connect(&self) -> Result<Client> {
        Client::connect(self.address).await
    }

    /// Adds the end of the server's log to the error of a failed call.
    fn context(&self, op: &Op, error: Error) -> Error {
        let tail = self.member.as_ref().map(Member::log_tail).unwrap_or_default();
        let op: String = format!("{op:?}").chars().take(400).collect();
        format!("{}: {error} at {op}\n{tail}", self.launch.binary.display()).into()
    }

    async fn send(&mut self, op: &Op) -> Result<Response> {
        let sent = match op {
            Op::Json(request) => self.json.send(request).await.map(Response::Json),
            _ => op.send(&mut self.client, &mut self.keep_alive).await,
        };
        sent.map_err(|error| self.context(op, error))
    }
}

/// How to start a pair of servers.
#[derive(Debug, Clone)]
pub(crate) struct Setup {
    pub(crate) etcd: PathBuf,
    pub(crate) ours: PathBuf,
    pub(crate) ours_flags: Vec<String>,
    /// See [`Launch::io_threads`].
    pub(crate) io_threads: Vec<usize>,
    /// Whether Trilith is called through its gRPC proxy.
    pub(crate) proxy: bool,
    pub(crate) dir: PathBuf,
}

/// A real etcd and Trilith.
#[derive(Debug)]
pub(crate) struct Pair {
    pub(crate) etcd: Side,
    pub(crate) ours: Side,
    started: Instant,
}

/// The request whose answers differ, and the difference.
#[derive(Debug)]
pub(crate) struct Mismatch {
    pub(crate) op: usize,
    pub(crate) text: String,
}

impl Pair {
    /// Starts both servers with empty directories, which contain `name`.
    pub(crate) async fn start(setup: &Setup, name: &str) -> Result<Pair> {
        let flags: Vec<&str> = setup.ours_flags.iter().map(String::as_str).collect();
        let flags = [&flags[..], &["--bcrypt-cost=4"]].concat();
        let etcd_flags = ["--quota-backend-bytes=8589934592", "--log-level=error", "--bcrypt-cost=4"];
        let etcd = Launch::new(&setup.etcd, setup.dir.join(format!("{name}-etcd")), &etcd_flags)?;
        let mut ours = Launch::new(&setup.ours, setup.dir.join(format!("{name}-ours")), &flags)?;
        ours.io_threads.clone_from(&setup.io_threads);
        for dir in [&etcd.dir, &ours.dir] {
            if dir.exists() {
                std::fs::remove_dir_all(dir)?;
            }
        }
        let (etcd, ours) = (Side::start(etcd, false).await?, Side::start(ours, setup.proxy).await?);
        Ok(Pair { etcd, ours, started: Instant::now() })
    }

    /// How much the remaining times of a lease may differ: a restart renews all leases, and etcd sometimes renews the
    /// lease of a lock request.
    fn ttl_slack(&self) -> i64 {
        TTL_SLACK_SECONDS + self.started.elapsed().as_secs() as i64
    }

    fn compare(&self, index: usize, op: &Op, etcd: &Response, ours: &Response) -> Option<Mismatch> {
        let text = difference(op, etcd, ours, self.ttl_slack())?;
        Some(Mismatch { op: index, text: format!("with {}: {text}", self.ours.launch.describe_io_threads()) })
    }

    /// Sends requests in order, consecutive reads concurrently. Returns the answers of the real etcd, or the first
    /// difference. `base` is the index of the first request.
    pub(crate) async fn exchange(
        &mut self,
        ops: &[Op],
        base: usize,
    ) -> Result<std::result::Result<Vec<Response>, Mismatch>> {
        let mut answers = Vec::with_capacity(ops.len());
        let mut at = 0;
        while at < ops.len() {
            let reads = ops[at..].iter().take(READS_MAX).take_while(|op| op.is_read()).count();
            let step = reads.max(1);
            let batch = &ops[at..at + step];
            let pairs = if reads > 1 { self.reads(batch).await? } else { vec![self.one(&batch[0]).await?] };
            for (i, (op, (etcd, ours))) in batch.iter().zip(pairs).enumerate() {
                if let Some(mismatch) = self.compare(base + at + i, op, &etcd, &ours) {
                    return Ok(Err(mismatch));
                }
                answers.push(etcd);
            }
            at += step;
        }
        Ok(Ok(answers))
    }

    async fn one(&mut self, op: &Op) -> Result<(Response, Response)> {
        if let Op::Restart = op {
            self.ours.restart().await?;
            return Ok((Response::Restarted, Response::Restarted));
        }
        let (etcd, ours) = tokio::join!(self.etcd.send(op), self.ours.send(op));
        Ok((etcd?, ours?))
    }

    async fn reads(&mut self, ops: &[Op]) -> Result<Vec<(Response, Response)>> {
        let spawn = |side: &Side, op: &Op| {
            let (mut client, op) = (side.client.clone(), op.clone());
            tokio::spawn(async move { op.send_unary(&mut client).await })
        };
        let calls: Vec<_> = ops.iter().map(|op| (spawn(&self.etcd, op), spawn(&self.ours, op))).collect();
        let mut pairs = Vec::with_capacity(ops.len());
        for (op, (etcd, ours)) in ops.iter().zip(calls) {
            let etcd = etcd.await?.map_err(|error| self.etcd.context(op, error))?;
            let ours = ours.await?.map_err(|error| self.ours.context(op, error))?;
            pairs.push((etcd, ours));
        }
        Ok(pairs)
    }
}

/// Reduces a list of requests: removes parts as long as two new servers still differ, until the time is over.
pub(crate) async fn shrink(setup: &Setup, mut ops: Vec<Op>, time: Duration) -> Result<(Vec<Op>, Mismatch)> {
    let begin = Instant::now();
    let mut mismatch = match replay(setup, &ops).await? {
        Some(mismatch) => mismatch,
        None => return Err("a replay does not reproduce the difference".into()),
    };
    ops.truncate(mismatch.op + 1);
    let mut chunk_len = ops.len().div_ceil(2);
    while chunk_len > 0 && begin.elapsed() < time {
        let mut at = 0;
        let mut shorter = false;
        // The last request shows the difference and must stay.
        while at + 1 < ops.len() && begin.elapsed() < time {
            let mut fewer = ops.clone();
            fewer.drain(at..(at + chunk_len).min(ops.len() - 1));
            match replay(setup, &fewer).await? {
                Some(reproduced) => {
                    fewer.truncate(reproduced.op + 1);
                    (ops, mismatch, shorter) = (fewer, reproduced, true);
                }
                None => at += chunk_len,
            }
        }
        chunk_len = if chunk_len == 1 && shorter { 1 } else { chunk_len / 2 };
    }
    Ok((ops, mismatch))
}

async fn replay(setup: &Setup, ops: &[Op]) -> Result<Option<Mismatch>> {
    let mut pair = Pair::start(setup, "replay").await?;
    Ok(pair.exchange(ops, 0).await?.err())
}
