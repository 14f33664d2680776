//! A cluster whose members are some distance apart, with or without TLS.
//!
//! A relay in front of each peer port delays all bytes by the same time. Many chunks travel at once, so the distance
//! neither limits the bandwidth nor lets one message hold up the next. That needs no privileges and no kernel module.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::{Duration, Instant};

use trilith_system::Result;
use trilith_system::cluster::{Cluster, Network};
use trilith_system::member::Launch;
use trilith_testkit::free_address;

const CHUNK_BYTES: usize = 64 << 10;
const CHUNKS_IN_FLIGHT_MAX: usize = 1024;

/// The shape of a cluster.
#[derive(Debug, Clone, Copy)]
pub struct Zones {
    /// The number of members.
    pub members: usize,
    /// The round trip between any two members. Clients are next to their member.
    pub round_trip: Duration,
    /// Whether clients use TLS.
    pub client_tls: bool,
    /// Whether the members use TLS among themselves.
    pub peer_tls: bool,
}

/// A running cluster.
#[derive(Debug)]
pub struct Deployment {
    /// The members. Each keeps a client port without TLS for the harness.
    pub cluster: Cluster,
    /// The addresses for the measured clients. The leader's is first.
    pub endpoints: Vec<SocketAddr>,
    /// The certificate that those clients must trust, if they use TLS.
    pub certificate: Option<PathBuf>,
}

impl Zones {
    /// Starts the members in the empty directory `dir`, and waits for a leader.
    pub async fn start(self, binary: &Path, dir: &Path, flags: &[&str]) -> Result<Deployment> {
        let (certificate, key) = (dir.join("member.crt"), dir.join("member.key"));
        let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
        std::fs::create_dir_all(dir)?;
        std::fs::write(&certificate, issued.cert.pem())?;
        std::fs::write(&key, issued.signing_key.serialize_pem())?;

        let (mut launches, mut endpoints) = (Vec::new(), Vec::new());
        for index in 0..self.members {
            let name = format!("m{index}");
            let mut launch = Launch { name: name.clone(), ..Launch::new(binary, dir.join(name), flags)? };
            let endpoint = if self.client_tls { free_address() } else { launch.client };
            if self.client_tls {
                launch
                    .flags
                    .push(format!("--listen-client-urls=http://{},https://{endpoint}", launch.client));
                launch.flags.push(format!("--cert-file={}", certificate.display()));
                launch.flags.push(format!("--key-file={}", key.display()));
            }
            if self.peer_tls {
                launch.flags.push(format!("--listen-peer-urls=https://{}", launch.peer));
                launch.flags.push("--peer-auto-tls".into());
            }

            let scheme = if self.peer_tls { "https" } else { "http" };
            launch.custom_peer_url =
                Some(format!("{scheme}://{}", delayed(launch.peer, self.round_trip / 2)?));
            launches.push(launch);
            endpoints.push(endpoint);
        }

        let mut cluster = Cluster::of(launches, Network::Loopback)?;
        cluster.ready().await?;
        endpoints.swap(0, cluster.leader().await?);
        Ok(Deployment { cluster, endpoints, certificate: self.client_tls.then_some(certificate) })
    }
}

/// Returns an address that leads to `target`, with this delay in each direction.
fn delayed(target: SocketAddr, delay: Duration) -> io::Result<SocketAddr> {
    if delay.is_zero() {
        return Ok(target);
    }
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let connect = move |near: TcpStream| {
        let far = TcpStream::connect(target)?;
        forward(near.try_clone()?, far.try_clone()?, delay)?;
        forward(far, near, delay)
    };
    // After an error, the dialing member sees a closed connection.
    thread::spawn(move || listener.incoming().flatten().for_each(|near| drop(connect(near))));
    Ok(address)
}

/// Carries one direction of a connection. It uses threads, because Tokio's timers are up to a millisecond late.
fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, in_flight) = sync_channel(CHUNKS_IN_FLIGHT_MAX);
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            if sender.send((Instant::now() + delay, buffer[..len].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        let _ = in_flight.into_iter().try_for_each(|(arrival, chunk): (Instant, Vec<u8>)| {
            thread::sleep(arrival.saturating_duration_since(Instant::now()));
            to.write_all(&chunk)
        });
        // This also ends the other direction.
        to.shutdown(Shutdown::Both)
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relay_delivers_all_bytes_and_none_early() {
        let (listener, delay) = (TcpListener::bind("127.0.0.1:0").unwrap(), Duration::from_millis(30));
        let (sent, started) = (trilith_testkit::Rng::new(1).bytes(3 * CHUNK_BYTES), Instant::now());
        let relay = delayed(listener.local_addr().unwrap(), delay).unwrap();
        TcpStream::connect(relay).unwrap().write_all(&sent).unwrap();

        let mut received = Vec::new();
        listener.accept().unwrap().0.read_to_end(&mut received).unwrap();
        assert!(received == sent && started.elapsed() >= delay);
    }
}
