//! Binds ports, and runs the threads that serve them.
//!
//! One thread accepts connections and serves HTTP/1.1 (`accept.rs`). It assigns HTTP/2 connections to workers
//! round-robin. A sole worker is the runtime that calls [`Server::run`]. Otherwise each has its own thread, and the
//! caller serves nothing. A connection stays with its worker.

use std::io;
use std::net::SocketAddr;

use tokio::sync::mpsc;
use trilith_process::runtime::{share_blocking_pool, spawn_thread};
use trilith_rpc::url::Url;

use super::accept::{self, Incoming, Port};
use super::stop::SHUTDOWN_GRACE;
use super::{Options, Routes, Stop, conn};
use crate::socket::Listener;
use crate::tls::Acceptor;

/// Bound listeners, not yet served.
#[derive(Debug)]
pub struct Server {
    ports: Vec<Port>,
}

impl Server {
    /// Binds all addresses; URLs with an acceptor speak TLS. URLs with the same address share its port. With
    /// `reuse_port`, other listeners that have the option may share them too. The error names the address.
    pub fn bind(urls: Vec<(Url, Option<Acceptor>)>, reuse_port: bool) -> io::Result<Server> {
        let mut ports: Vec<Port> = Vec::new();
        for (url, acceptor) in urls {
            let same = |port: &&mut Port| {
                port.url.address == url.address && port.url.host_port().is_some() == url.host_port().is_some()
            };
            let plain = acceptor.is_none();
            match ports.iter_mut().find(same) {
                Some(port) => {
                    port.acceptor = port.acceptor.take().or(acceptor);
                    port.plain |= plain;
                }
                None => {
                    ports.push(Port { listener: Listener::bind(&url, reuse_port)?, url, acceptor, plain })
                }
            }
        }
        Ok(Server { ports })
    }

    /// The bound TCP addresses, with port 0 resolved.
    pub fn local_addrs(&self) -> io::Result<Vec<SocketAddr>> {
        self.ports.iter().filter_map(|port| port.listener.local_addr().transpose()).collect()
    }

    /// The bound addresses as text, and whether they speak TLS. An address that serves both kinds of clients is listed
    /// twice.
    pub fn addresses(&self) -> io::Result<Vec<(String, bool)>> {
        let mut addresses = Vec::new();
        for port in &self.ports {
            let served = [(port.plain, false), (port.acceptor.is_some(), true)];
            for (_, secure) in served.into_iter().filter(|(served, _)| *served) {
                addresses.push((port.address()?, secure));
            }
        }
        Ok(addresses)
    }

    /// Serves until `stop`, then until calls in flight have ended or the grace period is over. Runs inside a
    /// `LocalSet` of a current-thread runtime. Without ports it ends at once.
    pub async fn run<R: Routes>(self, routes: R, options: Options, stop: Stop) -> io::Result<()> {
        self.start(routes, options, stop)?.await
    }

    /// Like [`Server::run`], but the other threads start at once, and serve while the calling one is blocked.
    pub fn start<R: Routes>(
        self,
        routes: R,
        options: Options,
        stop: Stop,
    ) -> io::Result<impl Future<Output = io::Result<()>> + use<R>> {
        let has_ports = !self.ports.is_empty();
        let io_threads = if has_ports { options.io_threads } else { 0 };
        let (workers, mut incoming): (Vec<_>, Vec<_>) =
            (0..io_threads).map(|_| mpsc::unbounded_channel()).unzip();
        let own = if io_threads == 1 { incoming.pop() } else { None };

        let mut threads = Vec::new();
        for (number, incoming) in (1..).zip(incoming) {
            let (routes, stop) = (routes.clone(), stop.clone());
            let parent = tokio::runtime::Handle::try_current();
            let worker = move || async move {
                if let Ok(parent) = parent {
                    share_blocking_pool(parent);
                }
                routes.begin_thread();
                serve(incoming, routes, options, stop).await
            };
            threads.push(spawn_thread(format!("io-{number}"), worker)?);
        }
        if has_ports {
            let (routes, stop) = (routes.clone(), stop.clone());
            let accept = move || accept::run(self.ports, workers, routes, options, stop);
            threads.push(spawn_thread("http".to_owned(), accept)?);
        }

        Ok(async move {
            if let Some(incoming) = own {
                serve(incoming, routes, options, stop).await?;
            }
            for ended in threads {
                let panicked = |_| io::Error::other("a thread that serves client connections has panicked");
                ended.await.map_err(panicked)???;
            }
            Ok(())
        })
    }
}

/// Runs one worker: serves the HTTP/2 connections assigned to it.
async fn serve<R: Routes>(
    mut incoming: Incoming,
    routes: R,
    options: Options,
    mut stop: Stop,
) -> io::Result<()> {
    // Each connection task holds a sender, so the channel closes with the last one.
    let (alive, mut ended) = mpsc::channel::<()>(1);
    loop {
        let next = tokio::select! {
            next = incoming.recv() => next,
            () = stop.wait() => None,
        };
        let Some((parked, permit)) = next else { break };

        match parked.adopt() {
            Ok(stream) => {
                let (alive, routes, stop) = (alive.clone(), routes.clone(), stop.clone());
                tokio::task::spawn_local(async move {
                    conn::serve(stream, routes, options, stop).await;
                    drop((alive, permit));
                });
            }
            Err(error) => log::warn!(error:% = error; "failed to take over a client connection"),
        }
    }

    drop(alive);
    let _ = tokio::time::timeout(SHUTDOWN_GRACE, ended.recv()).await;
    Ok(())
}
