//! Builds rustls configurations from etcd's TLS flags: certificate, key, CA and CRL files, versions and cipher suites.
//!
//! - Once opened, a [`Source`] always has a working configuration. It reloads changed files. If the new files cannot
//!   be used, it logs the error and keeps the previous configuration.
//! - TLS sessions are never resumed, so every connection gets the full certificate check.
//! - The crate opens no sockets and reads no clock: callers pass the time in.
#![forbid(unsafe_code)]

mod certificate;
mod chain;
mod error;
mod error_text;
mod files;
#[cfg(test)]
mod fuzz;
pub mod ignored;
mod keys;
mod limits;
mod names;
pub mod pem;
pub mod server_name;
mod signature;
mod source;
mod stamp;
mod verify;

pub use certificate::{CertificateInfo, not_after};
pub use error::Error;
pub use error_text::{NOT_A_HANDSHAKE, error_text};
pub use keys::signer;
pub use limits::Limits;
pub use signature::{is_pss_signature_with_any_salt, is_rsa_signature};
pub use source::{Configs, Settings, Source};

/// The algorithms and the random numbers that all configurations begin with.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, which docs/compatibility.md lists")]
pub fn cryptography() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}
