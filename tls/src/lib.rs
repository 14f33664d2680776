//! Builds rustls configurations from etcd's TLS flags: certificate, key, CA and CRL files, versions and cipher suites.
//!
//! - Once opened, a [`Source`] always has a working configuration. It reloads changed files. If the new files cannot
//!   be used, it logs the error and keeps the previous configuration.
//! - TLS sessions are never resumed, so every connection gets the full certificate check.
//! - The crate opens no sockets and reads no clock: callers pass the time in.
#![forbid(unsafe_code)]

mod certificate;
mod chain;
mod error_text;
mod files;
#[cfg(test)]
mod fuzz;
mod keys;
mod limits;
mod names;
pub mod pem;
mod signature;
mod source;
mod verify;

pub use certificate::Facts;
pub use error_text::words;
pub use limits::Limits;
pub use source::{Configs, Settings, Source};

use std::path::PathBuf;

/// Why no configuration could be built.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file cannot be read.
    #[error("open {}: {source}", path.display())]
    Open {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// A file has the wrong content.
    #[error("{}: {what}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        what: String,
    },
    /// Only one of `cert_file` and `key_file` is set.
    #[error("KeyFile and CertFile must both be present[key: {}, cert: {}]", key.display(), cert.display())]
    HalfPair {
        /// The key file, or empty.
        key: PathBuf,
        /// The certificate file, or empty.
        cert: PathBuf,
    },
    /// Only one of `client_cert_file` and `client_key_file` is set.
    #[error(
        "ClientKeyFile and ClientCertFile must both be present or both absent: key: {}, cert: {}]",
        key.display(), cert.display()
    )]
    HalfClientPair {
        /// The key file, or empty.
        key: PathBuf,
        /// The certificate file, or empty.
        cert: PathBuf,
    },
    /// Both allowed common names and allowed host names are set.
    #[error("AllowedCNs and AllowedHostnames are mutually exclusive (cns={cns:?}, hostnames={hostnames:?})")]
    TwoRules {
        /// The allowed common names.
        cns: Vec<String>,
        /// The allowed host names.
        hostnames: Vec<String>,
    },
    /// Client certificates are required, but no CA is trusted.
    #[error("no certificate authority is trusted: no file is named, and this system has none")]
    NoAuthorities,
    /// rustls rejected the configuration.
    #[error(transparent)]
    Tls(#[from] rustls::Error),
}
