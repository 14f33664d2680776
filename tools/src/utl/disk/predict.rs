//! Predicts puts per second from short trials against scratch members.
//!
//! On a good disk the processors limit the rate, so it cannot be derived from the disk's figures. Each round tries
//! every number of clients, so a passing disturbance spoils at most a few trials of each, which the median drops.

use std::io;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use indicatif::ProgressBar;
use trilith_wal::disk_check::CLIENTS;

use super::child::{Child, SETUP_TIMEOUT, find_program};
use super::scratch::Scratch;
use crate::bench::put_rate;
use crate::exit::Failure;

pub(super) const ROUNDS: u32 = 5;
const MAX_CONNECTIONS: usize = 10;
const WARM_UP_CLIENTS: usize = 10;

pub(super) struct Prediction {
    pub(super) server: PathBuf,
    /// For [`CLIENTS`].
    pub(super) puts_per_second: [f64; CLIENTS.len()],
}

pub(super) fn connections(clients: usize) -> usize {
    clients.min(MAX_CONNECTIONS)
}

/// The time of all trials and warm-ups.
pub(super) fn total_time(trial: Duration) -> Duration {
    (trial / 2 + trial * CLIENTS.len() as u32) * ROUNDS
}

pub(super) async fn predict(
    scratch: &Scratch,
    trial: Duration,
    bar: &ProgressBar,
) -> Result<Prediction, Failure> {
    let own = std::env::current_exe().unwrap_or_default();
    let server = find_program("etcd", own.parent());
    let server = server.ok_or_else(|| Failure::error("there is no etcd beside etcdutl or on PATH"))?;

    let mut rates = CLIENTS.map(|_| Vec::new());
    for _ in 0..ROUNDS {
        // A new member for each round bounds the space that its history takes.
        let started = start_member(&server, scratch.path()).await;
        let (member, endpoint) =
            started.map_err(|error| Failure::error(format_args!("cannot start {server:?}: {error}")))?;

        put_rate(&endpoint, WARM_UP_CLIENTS, connections(WARM_UP_CLIENTS), trial / 2).await?;
        for (rates, clients) in rates.iter_mut().zip(CLIENTS) {
            rates.push(put_rate(&endpoint, clients, connections(clients), trial).await?);
        }

        drop(member);
        scratch.clear()?;
        bar.inc(1);
    }

    let median = |mut rates: Vec<f64>| {
        rates.sort_by(f64::total_cmp);
        rates[rates.len() / 2]
    };
    Ok(Prediction { server, puts_per_second: rates.map(median) })
}

async fn start_member(server: &Path, dir: &Path) -> io::Result<(Child, String)> {
    let endpoint = format!("http://{}", TcpListener::bind("127.0.0.1:0")?.local_addr()?);
    let mut command = Command::new(server);
    // ETCD_* variables could point the member at a real cluster or its files.
    command.env_clear().args(["--data-dir=data", "--listen-peer-urls=http://127.0.0.1:0"]);
    command.args(["--listen-client-urls", &endpoint, "--advertise-client-urls", &endpoint]);
    let mut member = Child::spawn(&mut command, dir)?;
    // Only the member's own log proves that no other server has taken the port.
    member.wait(Some("ready to serve client requests"), SETUP_TIMEOUT).await?;
    Ok((member, endpoint))
}
