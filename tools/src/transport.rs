//! The TLS flags and the endpoints of the command line.
//!
//! Endpoints with the scheme `https` or `unixs` use TLS, and those with `http` do not. All others use TLS if a TLS
//! flag is set. Certificates are verified by `trilith-tls`, as in the server: rustls's own verifier accepts fewer
//! certificates than etcd.

use std::path::PathBuf;

use http::uri::Authority;
use tokio_rustls::rustls::pki_types::ServerName;
use trilith_gocompat::pflag::FlagSet;
use trilith_net::grpc::client::{Endpoint, endpoint};
use trilith_net::tls::{Connector, Handshakes};
use trilith_tls::Settings;

use crate::exit::Failure;

/// The TLS settings from the flags.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tls {
    settings: Settings,
    /// Whether endpoints use TLS if their scheme does not decide it.
    by_default: bool,
    /// The name that certificates must be valid for. `None` means the host name of the endpoint.
    server_name: Option<String>,
    /// The connector for gRPC.
    pub(crate) connector: Connector,
}

impl Tls {
    /// Reads `--cacert`, `--cert` and `--key`, and further TLS flags as far as the tool has them.
    ///
    /// # Errors
    /// Code 128: a file cannot be used.
    pub(crate) fn from_flags(flags: &FlagSet) -> Result<Tls, Failure> {
        Tls::from_prefixed_flags(flags, "")
    }

    /// Like [`Tls::from_flags`], for flags whose names begin with `prefix`.
    pub(crate) fn from_prefixed_flags(flags: &FlagSet, prefix: &str) -> Result<Tls, Failure> {
        let path = |name: &str| PathBuf::from(flags.string(&format!("{prefix}{name}")));
        let is = |name: &str, value: bool| {
            let name = format!("{prefix}{name}");
            flags.has(&name) && flags.bool(&name) == value
        };

        let settings = Settings {
            cert_file: path("cert"),
            key_file: path("key"),
            trusted_ca_file: path("cacert"),
            insecure_skip_verify: is("insecure-skip-tls-verify", true),
            alpn: vec![b"h2".to_vec()],
            ..Settings::default()
        };

        let has_files = !settings.is_empty() || !settings.trusted_ca_file.as_os_str().is_empty();
        let secure_transport = is("insecure-transport", false);
        // Endpoints from DNS must have a certificate for the queried domain, unless insecure discovery is allowed. DNS
        // answers could be forged.
        let secure_discovery = is("insecure-discovery", false);
        let server_name = secure_discovery
            .then(|| flags.string("discovery-srv").to_owned())
            .filter(|name| !name.is_empty());
        let by_default =
            has_files || secure_transport || settings.insecure_skip_verify || server_name.is_some();

        let connector =
            Connector::new(settings.clone(), Handshakes::default()).with_server_name(server_name.as_deref());
        // Loads the TLS files now, so that an unusable one is reported before any connection.
        if by_default {
            connector.check().map_err(Failure::bad_args)?;
        }
        Ok(Tls { settings, by_default, server_name, connector })
    }

    /// The certificates, and whether endpoints without a scheme use them.
    pub(crate) fn settings(&self) -> (Settings, bool) {
        (self.settings.clone(), self.by_default)
    }

    /// The connector for the pages of a member.
    pub(crate) fn http_connector(&self) -> Connector {
        let settings = Settings { alpn: vec![b"http/1.1".to_vec()], ..self.settings.clone() };
        Connector::new(settings, Handshakes::default()).with_server_name(self.server_name.as_deref())
    }

    /// Parses an endpoint of the command line. Its port defaults to that of its scheme.
    ///
    /// # Errors
    /// Code 128: the endpoint is invalid, or a TLS file cannot be used.
    pub(crate) fn endpoint(&self, name: &str) -> Result<Endpoint, Failure> {
        let refuse = |reason: &str| Failure::bad_args(format_args!("endpoint {name:?}: {reason}"));
        let mut url = endpoint::split(name, self.by_default);
        let authority = match url.scheme.as_str() {
            "http" | "https" => {
                let authority =
                    url.address.parse::<Authority>().map_err(|error| refuse(&error.to_string()))?;
                let port = authority.port_u16().unwrap_or(if url.is_tls() { 443 } else { 80 });
                url.address = format!("{}:{port}", authority.host());
                if url.host_port().is_none_or(|(host, _)| host.is_empty()) {
                    return Err(refuse("no host"));
                }
                Some(authority)
            }
            "unix" | "unixs" => None,
            scheme => return Err(refuse(&format!("the scheme {scheme} is not supported"))),
        };

        if url.is_tls() {
            let server_name = self.server_name.as_deref().unwrap_or(url.host());
            ServerName::try_from(server_name).map_err(|error| refuse(&error.to_string()))?;
            self.connector.check().map_err(Failure::bad_args)?;
        }
        Ok(Endpoint { name: name.to_owned(), url, authority })
    }
}
