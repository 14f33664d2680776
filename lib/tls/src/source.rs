//! Builds TLS configurations from flags and files, and rebuilds them when a file changes.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustls::client::{Resumption, danger::ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig};

use crate::certificate::not_after;
use crate::error::Error;
use crate::files;
use crate::ignored::Usage;
use crate::limits::Limits;
use crate::server_name::restoring_provider;
use crate::stamp::FileStamp;
use crate::verify::{ClientVerifier, Rules, ServerVerifier};

/// The minimum time between two checks for changed files.
const RELOAD_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The TLS flags of a listener or a client. An empty path means that the flag is not set.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings {
    /// The certificate of a listener. Outgoing connections also present it if `client_cert_file` is not set.
    pub cert_file: PathBuf,
    /// The private key of `cert_file`.
    pub key_file: PathBuf,
    /// The certificate for outgoing connections.
    pub client_cert_file: PathBuf,
    /// The private key of `client_cert_file`.
    pub client_key_file: PathBuf,
    /// The trusted CAs. The system's CAs are used if it is not set.
    pub trusted_ca_file: PathBuf,
    /// Certificate revocation lists: one in DER, or any number in PEM.
    pub crl_file: PathBuf,
    /// Whether a listener requires client certificates. Setting `trusted_ca_file` implies it.
    pub client_cert_auth: bool,
    /// If not empty, the other side's certificate must have one of these common names.
    pub allowed_cns: Vec<String>,
    /// If not empty, the other side's certificate must be valid for one of these hosts.
    pub allowed_hostnames: Vec<String>,
    /// Whether outgoing connections accept any server certificate.
    pub insecure_skip_verify: bool,
    /// The allowed TLS versions and cipher suites.
    pub limits: Limits,
    /// The application protocols to offer (ALPN), in order of preference.
    pub alpn: Vec<Vec<u8>>,
}

impl Settings {
    /// Whether neither `cert_file` nor `key_file` is set, so that a listener cannot use TLS.
    pub fn is_empty(&self) -> bool {
        self.cert_file.as_os_str().is_empty() && self.key_file.as_os_str().is_empty()
    }

    /// Whether a listener refuses clients without a certificate.
    pub fn wants_client_certificates(&self) -> bool {
        self.client_cert_auth || !self.trusted_ca_file.as_os_str().is_empty()
    }

    fn paths(&self) -> impl Iterator<Item = &Path> {
        let all = [
            &self.cert_file,
            &self.key_file,
            &self.client_cert_file,
            &self.client_key_file,
            &self.trusted_ca_file,
            &self.crl_file,
        ];
        all.into_iter().map(PathBuf::as_path).filter(|path| !path.as_os_str().is_empty())
    }

    fn stamps(&self) -> Vec<FileStamp> {
        self.paths().map(FileStamp::of).collect()
    }

    /// Reads all files and builds the configurations.
    fn load(&self) -> Result<Configs, Error> {
        let is_set = |path: &PathBuf| !path.as_os_str().is_empty();
        if !self.is_empty() && (is_set(&self.cert_file) != is_set(&self.key_file)) {
            return Err(Error::IncompleteKeyPair {
                key: self.key_file.clone(),
                cert: self.cert_file.clone(),
            });
        }
        if is_set(&self.client_cert_file) != is_set(&self.client_key_file) {
            let (key, cert) = (self.client_key_file.clone(), self.client_cert_file.clone());
            return Err(Error::IncompleteClientKeyPair { key, cert });
        }
        if !self.allowed_cns.is_empty() && !self.allowed_hostnames.is_empty() {
            let (cns, hostnames) = (self.allowed_cns.clone(), self.allowed_hostnames.clone());
            return Err(Error::ConflictingAllowedNames { cns, hostnames });
        }

        let provider = self.limits.provider();
        let mut usage = Usage::default();
        let mut pair = |cert: &PathBuf, key: &PathBuf| match is_set(cert) {
            true => files::key_pair(cert, key, &provider, &mut usage).map(|pair| Some(Arc::new(pair))),
            false => Ok(None),
        };
        let server_pair = pair(&self.cert_file, &self.key_file)?;
        let client_pair =
            pair(&self.client_cert_file, &self.client_key_file)?.or_else(|| server_pair.clone());

        let rules = Rules {
            common_names: self.allowed_cns.clone(),
            hostnames: self.allowed_hostnames.clone(),
            revoked: match is_set(&self.crl_file) {
                true => files::revoked(&self.crl_file, &mut usage)?,
                false => Default::default(),
            },
        };
        let authorities = match is_set(&self.trusted_ca_file) {
            true => files::authorities(&self.trusted_ca_file, &mut usage)?,
            false => files::system_authorities(&mut usage),
        };
        usage.warn();

        let expires =
            server_pair.as_ref().and_then(|server_pair| server_pair.cert.first()).and_then(not_after);
        let server_config = |is_name_hidden| {
            let build = |pair| self.server(pair, &authorities, &rules, &provider, is_name_hidden);
            server_pair.clone().map(|pair| build(pair).map(Arc::new)).transpose()
        };
        let (server, server_for_hidden_name) = (server_config(false)?, server_config(true)?);

        let authorities = (!self.insecure_skip_verify).then_some(authorities);
        let verifier = ServerVerifier { authorities, rules };
        let client = Arc::new(self.client(client_pair, Arc::new(verifier), provider)?);
        Ok(Configs { server, server_for_hidden_name, client, expires })
    }

    fn server(
        &self,
        server_pair: Arc<CertifiedKey>,
        authorities: &files::Authorities,
        rules: &Rules,
        provider: &Arc<CryptoProvider>,
        is_name_hidden: bool,
    ) -> Result<ServerConfig, Error> {
        let provider = if is_name_hidden { Arc::new(restoring_provider(provider)) } else { provider.clone() };
        let builder = ServerConfig::builder_with_provider(provider);
        let builder = builder.with_protocol_versions(&self.limits.versions())?;
        let builder = match self.wants_client_certificates() {
            true => {
                let verifier = ClientVerifier::new(authorities.clone(), rules.clone(), is_name_hidden)?;
                builder.with_client_cert_verifier(Arc::new(verifier))
            }
            false => builder.with_no_client_auth(),
        };

        let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(server_pair)));
        config.alpn_protocols.clone_from(&self.alpn);
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    fn client(
        &self,
        client_pair: Option<Arc<CertifiedKey>>,
        verifier: Arc<dyn ServerCertVerifier>,
        provider: Arc<CryptoProvider>,
    ) -> Result<ClientConfig, Error> {
        let builder = ClientConfig::builder_with_provider(provider);
        let builder = builder.with_protocol_versions(&self.limits.versions())?;
        let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
        let mut config = match client_pair {
            Some(client_pair) => {
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(client_pair)))
            }
            None => builder.with_no_client_auth(),
        };

        config.alpn_protocols.clone_from(&self.alpn);
        config.resumption = Resumption::disabled();
        Ok(config)
    }
}

/// The rustls configurations for both directions.
#[derive(Debug, Clone)]
pub struct Configs {
    /// For incoming connections. None if no certificate is configured.
    pub server: Option<Arc<ServerConfig>>,
    /// Replaces `server` for a connection whose [server name](crate::server_name) is hidden.
    pub server_for_hidden_name: Option<Arc<ServerConfig>>,
    /// For outgoing connections.
    pub client: Arc<ClientConfig>,
    /// When the certificate of `server` expires, in seconds since 1970.
    pub expires: Option<i64>,
}

/// Provides the current TLS configurations, and reloads them when their files change.
#[derive(Debug)]
pub struct Source {
    settings: Settings,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    configs: Configs,
    stamps: Vec<FileStamp>,
    last_check: Option<Instant>,
    /// The next check reloads the files even if they look unchanged. Set after a change: a file may have been read
    /// half written, and its modification time may not change again within the same tick of the file system's clock.
    force_reload: bool,
    /// The last logged error, so that the same one is not repeated with every check.
    last_error: String,
}

impl Source {
    /// Reads all files for the first time.
    ///
    /// # Errors
    /// A file is missing or invalid; the error names it.
    pub fn open(settings: Settings) -> Result<Source, Error> {
        // The stamps come first, so that a file that changes while it is read is noticed by the next check.
        let stamps = settings.stamps();
        let configs = settings.load()?;
        let state =
            State { configs, stamps, last_check: None, force_reload: true, last_error: String::new() };
        Ok(Source { settings, state: Mutex::new(state) })
    }

    /// The settings that it was opened with.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The current configurations. Blocks while it reads changed files.
    pub fn current(&self, now: Instant) -> Configs {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let due = |last_check: Instant| now.saturating_duration_since(last_check) >= RELOAD_CHECK_INTERVAL;
        if state.last_check.is_none_or(due) {
            state.last_check = Some(now);
            self.reload_if_changed(&mut state);
        }
        state.configs.clone()
    }

    fn reload_if_changed(&self, state: &mut State) {
        let stamps = self.settings.stamps();
        let changed = stamps != state.stamps;
        if !changed && !state.force_reload {
            return;
        }

        state.stamps = stamps;
        match self.settings.load() {
            Ok(configs) => {
                state.configs = configs;
                state.force_reload = changed;
                state.last_error.clear();
                if changed {
                    log::info!("TLS files have changed; new connections use them");
                }
            }
            Err(error) => {
                state.force_reload = true;
                let error = error.to_string();
                if changed || state.last_error != error {
                    log::warn!(error = error.as_str(); "cannot reload TLS files; keeping the previous ones");
                    state.last_error = error;
                }
            }
        }
    }
}
