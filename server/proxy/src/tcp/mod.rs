//! `etcd gateway`: a TCP proxy in front of a cluster's client ports, for clients that know a single address.
//!
//! Flags, texts and the choice of endpoints match etcd. All flags are checked before the gateway listens; an error
//! prints one line and ends with exit status 1.

mod flags;
mod forward;

use std::ffi::OsString;
use std::net::IpAddr;
use std::process::ExitCode;

use tokio::net::TcpListener;
use tokio::task::LocalSet;
use trilith_dns::{Resolver, Srv};
use trilith_net::socket::raise_backlog;
use trilith_process::{logging, systemd};

use crate::srv::discover;
use flags::Flags;

const CLIENT_PORT: u16 = 2379;

/// A startup error, with the stream that etcd prints it to.
enum Failure {
    Stdout(String),
    Stderr(String),
}

/// Runs the gateway with the arguments after the subcommand. Returns only if the gateway does not start.
pub fn main(args: &[OsString]) -> ExitCode {
    let flags = match Flags::read(args) {
        Ok(flags) => flags,
        Err(usage) => return usage.report(),
    };
    match start(&flags) {
        Ok(()) => {}
        Err(Failure::Stdout(text)) => println!("{text}"),
        Err(Failure::Stderr(text)) => eprintln!("{text}"),
    }
    ExitCode::FAILURE
}

fn start(flags: &Flags) -> Result<(), Failure> {
    logging::init(&logging::Options::default()).map_err(Failure::Stderr)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime =
        runtime.map_err(|error| Failure::Stderr(format!("failed to start the runtime: {error}")))?;

    let resolver = Resolver::system();
    let found = runtime.block_on(discover(&flags.lookup, &resolver)).map_err(Failure::Stderr)?;
    let mut endpoints: Vec<Srv> = found.into_iter().map(|endpoint| endpoint.srv).collect();
    if endpoints.is_empty() {
        endpoints =
            flags.endpoints.iter().map(|endpoint| parse_endpoint(endpoint)).collect::<Result<_, _>>()?;
    }

    check_listen_address(&flags.listen_addr, &endpoints, &resolver)?;
    if endpoints.is_empty() {
        return Err(Failure::Stdout("no endpoints found".to_owned()));
    }

    LocalSet::new().block_on(&runtime, async {
        let listener = listen(&flags.listen_addr)
            .await
            .map_err(|error| Failure::Stderr(format!("listen tcp {}: bind: {error}", flags.listen_addr)))?;
        systemd::ready();
        forward::run(listener, endpoints, flags.retry_delay).await;
        Ok(())
    })
}

async fn listen(address: &str) -> std::io::Result<TcpListener> {
    let listener = TcpListener::bind(address).await?;
    raise_backlog(&listener)?;
    Ok(listener)
}

/// Parses an endpoint: a URL, or an address with or without a port.
fn parse_endpoint(endpoint: &str) -> Result<Srv, Failure> {
    let host = match endpoint.split_once("://") {
        Some((_, rest)) => rest.split(['/', '?', '#']).next().unwrap_or_default(),
        None => endpoint,
    };
    let ends_with_port = host.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let address = if ends_with_port { host.to_owned() } else { format!("{host}:{CLIENT_PORT}") };
    let (target, port) = split_host_port(&address)
        .ok_or_else(|| Failure::Stdout(format!("error parsing endpoint {address:?}")))?;
    Ok(Srv { priority: 0, weight: 0, port, target })
}

/// Splits an address into host and port, and removes the brackets of an IPv6 host.
fn split_host_port(address: &str) -> Option<(String, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let plain = bare.or(Some(host).filter(|host| !host.contains([':', '[', ']'])));
    Some((plain?.to_owned(), port.parse().ok()?))
}

/// Refuses a listen address at which the gateway would proxy to itself.
fn check_listen_address(listen_addr: &str, endpoints: &[Srv], resolver: &Resolver) -> Result<(), Failure> {
    let failed = |what: &str, which: &str| Failure::Stdout(format!("failed to {what}: {which}"));
    let (host, port) =
        split_host_port(listen_addr).ok_or_else(|| failed("validate listen address", listen_addr))?;
    let own: Vec<IpAddr> = resolver.addresses(&host).map_err(|_| failed("resolve listen host", &host))?;
    for Srv { target, port: other, .. } in endpoints {
        let addresses = resolver.addresses(target).map_err(|_| failed("resolve endpoint host", target))?;
        if let Some(address) = addresses.iter().find(|address| *other == port && own.contains(address)) {
            return Err(Failure::Stdout(format!(
                "SRV or endpoint ({target}:{other}->{address}:{other}) should not resolve to the gateway listen addr \
                 ({listen_addr})"
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn the_listen_backlog_holds_a_burst_of_clients() {
        let listener = listen("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        // With a full queue the system ignores a client's first packet, and the client repeats it after a second.
        let connect = |_| std::net::TcpStream::connect_timeout(&address, Duration::from_millis(900));
        let clients: Vec<_> = (0..400).map(connect).collect::<Result<_, _>>().unwrap();
        assert_eq!(clients.len(), 400);
    }
}
