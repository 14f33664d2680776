//! Builds the TLS acceptors of the client and peer ports, and the peer dialer, from the configuration.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use trilith_net::tls::{Acceptor, Connector, Handshakes, self_signed};
use trilith_rpc::url::Url;
use trilith_tls::{Settings, Source};

use crate::config::Config;
use crate::config::tls::Port;

/// A member's TLS endpoints.
#[derive(Debug)]
pub struct Ports {
    /// The client port's acceptor; `None` if no client URL uses TLS.
    pub client: Option<Acceptor>,
    /// The peer port's acceptor; `None` if no peer URL uses TLS.
    pub peer: Option<Acceptor>,
    /// For dialing peers.
    pub dialer: Connector,
}

impl Ports {
    /// Reads all files, and makes the certificates of `--auto-tls` and `--peer-auto-tls`.
    ///
    /// # Errors
    /// A file cannot be read, written or used.
    pub fn open(config: &Config) -> Result<Ports, String> {
        let handshakes = Handshakes::default();
        let fixtures = config.member.data_dir.join("fixtures");
        let years = config.tls.validity_years;
        let source = |settings: &Settings, urls: &[Url]| match urls.iter().any(Url::is_tls) {
            true => Source::open(settings.clone()).map(Arc::new).map(Some).map_err(|error| error.to_string()),
            false => Ok(None),
        };

        let mut urls = [&*config.listen_client_urls, &*config.web.client_urls].concat();
        let client =
            effective_settings("client", &config.tls.client, &urls, &fixtures.join("client"), years)?;
        urls.extend_from_slice(&config.web.metrics_urls);
        let client = source(&client, &urls)?.map(|source| Acceptor::for_clients(source, handshakes.clone()));

        let urls = &config.listen_peer_urls;
        let settings = effective_settings("peer", &config.tls.peer, urls, &fixtures.join("peer"), years)?;
        let check_origin = !config.tls.skip_peer_origin;
        let acceptor = |source| Acceptor::for_peers(source, handshakes.clone(), check_origin);
        let peer = source(&settings, urls)?.map(acceptor);

        let is_enabled = config.gates.iter().any(|(gate, _, open)| *gate == "SetMemberLocalAddr" && *open);
        let from = if is_enabled { local_address(config) } else { None };
        let dialer = Connector::new(settings, handshakes)
            .from_address(from)
            .with_election_timeout(config.member.election);
        // An unusable file should fail the start, not the first connection to a peer.
        let others = config.initial_cluster.iter().flat_map(|(_, urls)| urls);
        if others.chain(urls).any(Url::is_tls) {
            dialer.check().map_err(|error| error.to_string())?;
        }
        Ok(Ports { client, peer, dialer })
    }

    /// The certificate source of each port that uses TLS.
    pub fn certificates(&self) -> Vec<(&'static str, Arc<Source>)> {
        let ports = [("client", &self.client), ("peer", &self.peer)];
        ports.into_iter().filter_map(|(name, port)| Some((name, port.as_ref()?.source()))).collect()
    }
}

/// Logs and returns the address for the SetMemberLocalAddr feature gate.
fn local_address(config: &Config) -> Option<IpAddr> {
    let (found, urls) = (config.local_address(), &config.advertise_peer_urls);
    match found {
        Some(address) => {
            log::info!("LocalAddr" = address.to_string().as_str(); "setting member local address");
        }
        None => log::warn!(
            "advertise-peer-urls" = trilith_rpc::url::join(urls).as_str();
            "unable to set a member local address due to lack of suitable local addresses"
        ),
    }
    found
}

/// Returns a port's settings, with a self-signed certificate under auto TLS. Warns about flags that have no effect.
fn effective_settings(
    name: &str,
    port: &Port,
    urls: &[Url],
    dir: &Path,
    years: u32,
) -> Result<Settings, String> {
    let settings = port.settings.clone();
    for url in urls.iter().filter(|url| !url.is_tls()) {
        let url = url.to_string();
        if !settings.is_empty() {
            log::warn!(port = name, url = url.as_str();
                "scheme is http or unix while key and cert files are present; ignoring key and cert files");
        }
        if settings.client_cert_auth {
            log::warn!(port = name, url = url.as_str();
                "scheme is http or unix while client cert auth is enabled; ignoring client cert auth for this URL");
        }
    }

    if !port.auto {
        return Ok(settings);
    }
    if !settings.is_empty() {
        log::warn!("ignoring {name} auto TLS since certs given");
        return Ok(settings);
    }
    self_signed(settings, dir, urls, years)
}
