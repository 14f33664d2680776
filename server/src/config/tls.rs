//! TLS flags of the client and peer ports: certificates, keys, authorities, versions and cipher suites.

use std::path::PathBuf;

use trilith_rpc::url::Url;
use trilith_tls::{Limits, Settings};

use super::file;
use super::flags::{Flags, Note};

/// The TLS configuration of a port.
#[derive(Debug, Clone, Default)]
pub struct Port {
    /// Settings from the flags. With `auto`, the certificate is added at the start.
    pub settings: Settings,
    /// Generate a self-signed certificate.
    pub auto: bool,
}

/// The TLS configuration of both ports.
#[derive(Debug, Clone, Default)]
pub struct Tls {
    /// From `--cert-file`, `--auto-tls` and the other flags without a prefix.
    pub client: Port,
    /// From the flags that begin with `--peer-`.
    pub peer: Port,
    /// Accept a peer whose certificate does not contain the address that it connects from.
    pub skip_peer_origin: bool,
    /// Validity of self-signed certificates, in years.
    pub validity_years: u32,
}

impl Tls {
    /// Parses the flags, and checks that each listener with TLS has a certificate.
    pub(super) fn read<'u>(
        flags: &mut Flags,
        mut listen_client: impl Iterator<Item = &'u Url>,
        listen_metrics: &[Url],
        listen_peer: &[Url],
    ) -> Result<Tls, String> {
        let suites = flags.list("cipher-suites");
        let limits =
            Limits::parse(flags.string("tls-min-version"), flags.string("tls-max-version"), &suites)?;
        flags.notes.extend(limits.warning().map(Note::Warning));

        let path = |name: &str| flags.path(name).map(PathBuf::from).unwrap_or_default();
        let client = Settings {
            cert_file: path("cert-file"),
            key_file: path("key-file"),
            client_cert_file: path("client-cert-file"),
            client_key_file: path("client-key-file"),
            trusted_ca_file: path("trusted-ca-file"),
            crl_file: path("client-crl-file"),
            client_cert_auth: flags.bool("client-cert-auth"),
            allowed_cns: flags.list(file::CLIENT_CNS),
            allowed_hostnames: flags.list("client-cert-allowed-hostname"),
            insecure_skip_verify: false,
            limits: limits.clone(),
            // The port decides what to do with clients that only speak HTTP/1.1.
            alpn: vec![b"h2".to_vec(), b"http/1.1".to_vec()],
        };

        let peer = Settings {
            cert_file: path("peer-cert-file"),
            key_file: path("peer-key-file"),
            client_cert_file: path("peer-client-cert-file"),
            client_key_file: path("peer-client-key-file"),
            trusted_ca_file: path("peer-trusted-ca-file"),
            crl_file: path("peer-crl-file"),
            client_cert_auth: flags.bool("peer-client-cert-auth"),
            allowed_cns: flags.list("peer-cert-allowed-cn"),
            allowed_hostnames: flags.list("peer-cert-allowed-hostname"),
            insecure_skip_verify: false,
            limits,
            alpn: vec![b"http/1.1".to_vec()],
        };

        let tls = Tls {
            client: Port { settings: client, auto: flags.bool("auto-tls") },
            peer: Port { settings: peer, auto: flags.bool("peer-auto-tls") },
            skip_peer_origin: flags.bool("peer-skip-client-san-verification"),
            validity_years: flags.uint("self-signed-cert-validity")?,
        };

        let secure = listen_client.find(|url| url.is_tls());
        if let Some(url) = secure.filter(|_| !tls.client.has_certificate()) {
            return Err(format!(
                "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with HTTPS scheme"
            ));
        }

        let secure = listen_metrics.iter().find(|url| url.is_tls());
        if let Some(url) = secure.filter(|_| !tls.client.has_certificate()) {
            return Err(format!(
                "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url {url}"
            ));
        }

        let secure = listen_peer.iter().find(|url| url.is_tls());
        if let Some(url) = secure.filter(|_| !tls.peer.has_certificate()) {
            return Err(format!("cannot listen on TLS for {url}: KeyFile and CertFile are not presented"));
        }
        Ok(tls)
    }
}

impl Port {
    /// Whether the port has a certificate to listen with, or generates one.
    fn has_certificate(&self) -> bool {
        self.auto || !self.settings.is_empty()
    }
}
