//! A network with a namespace for each member, joined by a bridge. Cut and slow links behave like real ones: packets
//! are lost, and no process is notified.
//!
//! Each member has one link to the other members and one to its clients. Faults affect only the first, so an isolated
//! member still answers clients, possibly with stale data.
//!
//! The network is created in the namespace of the calling process. This process must be root and have a namespace of
//! its own, which `tests/cluster-faults` creates. The network disappears with the process.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::time::Duration;

use crate::grpc::Result;

/// The bandwidth of a slow link is this number divided by its delay in milliseconds, in bits per second. With a delay
/// of one second, it barely carries heartbeats.
const BANDWIDTH_DELAY_PRODUCT: u64 = 200_000_000;

/// The network; contains the number of members.
#[derive(Debug)]
pub struct Namespaces(usize);

fn run(tool: &str, arguments: &str) -> Result<()> {
    crate::run_tool(Command::new(tool).args(arguments.split(' '))).map(drop)
}

impl Namespaces {
    /// Creates the network for `count` members.
    pub fn new(count: usize) -> Result<Namespaces> {
        run("ip", "link add peers type bridge")?;
        run("ip", "link set peers up")?;
        for index in 0..count {
            let (peer, client, net) = (index + 1, index + 1, format!("m{index}"));
            for command in [
                format!("netns add {net}"),
                format!("-n {net} link set lo up"),
                format!("link add p{index} type veth peer name peers netns {net}"),
                format!("link set p{index} master peers up"),
                format!("-n {net} addr add 10.77.0.{peer}/24 dev peers"),
                format!("-n {net} link set peers up"),
                format!("link add c{index} type veth peer name clients netns {net}"),
                format!("addr add 10.77.{client}.1/24 dev c{index}"),
                format!("link set c{index} up"),
                format!("-n {net} addr add 10.77.{client}.2/24 dev clients"),
                format!("-n {net} link set clients up"),
            ] {
                run("ip", &command)?;
            }
        }
        Ok(Namespaces(count))
    }

    /// The address where a member listens for clients.
    pub fn client(&self, index: usize) -> SocketAddr {
        (Ipv4Addr::new(10, 77, index as u8 + 1, 2), 2379).into()
    }

    /// The address where a member listens for peers.
    pub fn peer(&self, index: usize) -> SocketAddr {
        (Ipv4Addr::new(10, 77, 0, index as u8 + 1), 2380).into()
    }

    /// The command prefix that runs a program in a member's namespace.
    pub fn command_prefix(&self, index: usize) -> Vec<String> {
        vec!["nsenter".to_owned(), format!("--net=/run/netns/m{index}")]
    }

    /// Cuts the link between a member and the others.
    pub fn cut(&self, index: usize) -> Result<()> {
        run("ip", &format!("link set p{index} down"))
    }

    /// Limits the bandwidth of a member's link. Packets that would wait longer than `delay` are lost.
    pub fn slow_down(&self, index: usize, delay: Duration) -> Result<()> {
        let ms = delay.as_millis().max(1) as u64;
        let rate = BANDWIDTH_DELAY_PRODUCT / ms;
        run("tc", &format!("qdisc replace dev p{index} root tbf rate {rate}bit burst 32kb latency {ms}ms"))
    }

    /// Restores all links.
    pub fn heal(&self) -> Result<()> {
        for index in 0..self.0 {
            run("ip", &format!("link set p{index} up"))?;
            // This fails if the link is not slow.
            let _ = run("tc", &format!("qdisc del dev p{index} root"));
        }
        Ok(())
    }
}
