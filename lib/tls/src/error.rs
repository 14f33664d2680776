//! Errors of invalid TLS settings, and of certificate chains that are refused.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::{CertificateError, OtherError};

/// Why no configuration could be built.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file cannot be read.
    #[error("open {}: {source}", path.display())]
    Open {
        /// The path from the flag.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// A file has the wrong content.
    #[error("{}: {reason}", path.display())]
    File {
        /// The path from the flag.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// Only one of `cert_file` and `key_file` is set.
    #[error("KeyFile and CertFile must both be present[key: {}, cert: {}]", key.display(), cert.display())]
    IncompleteKeyPair {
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
    IncompleteClientKeyPair {
        /// The key file, or empty.
        key: PathBuf,
        /// The certificate file, or empty.
        cert: PathBuf,
    },
    /// Both allowed common names and allowed host names are set.
    #[error("AllowedCNs and AllowedHostnames are mutually exclusive (cns={cns:?}, hostnames={hostnames:?})")]
    ConflictingAllowedNames {
        /// The allowed common names.
        cns: Vec<String>,
        /// The allowed host names.
        hostnames: Vec<String>,
    },
    /// Client certificates are required, but no CA is trusted.
    #[error("no certificate authority is trusted: the system has none; set a trusted CA file")]
    NoAuthorities,
    /// rustls rejected the configuration.
    #[error(transparent)]
    Tls(#[from] rustls::Error),
}

/// A verification error that `CertificateError` has no variant for.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ChainError(&'static str);

pub(crate) fn chain_error(reason: &'static str) -> CertificateError {
    CertificateError::Other(OtherError(Arc::new(ChainError(reason))))
}
