//! TLS versions and cipher suites, configured by their Go names.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::{CipherSuite, SupportedProtocolVersion, version};

/// Cipher suites that Go knows but Trilith does not support: they are broken or lack forward secrecy.
const UNSUPPORTED_SUITES: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

/// The TLS versions and cipher suites that a handshake may negotiate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Limits {
    tls13_only: bool,
    tls12_only: bool,
    /// The allowed TLS 1.2 suites; None allows all. As in Go, the TLS 1.3 suites are always allowed.
    suites: Option<Vec<CipherSuite>>,
    /// The listed suites that Trilith does not support.
    unsupported: Vec<String>,
}

impl Limits {
    /// Parses the flags. `min` and `max` are `TLS1.2`, `TLS1.3` or empty; `suites` has Go's names.
    ///
    /// # Errors
    /// A value is invalid (etcd's error text), or Trilith supports none of the suites.
    pub fn parse(min: &str, max: &str, suites: &[String]) -> Result<Limits, String> {
        let (lowest, highest) = (parse_version(min)?, parse_version(max)?);
        if highest != 0 && lowest > highest {
            return Err(format!("min version ({min}) is greater than max version ({max})"));
        }
        if lowest == 13 && !suites.is_empty() {
            return Err("cipher suites cannot be configured when only TLS1.3 is enabled".to_owned());
        }

        // Leaving a suite out never allows more than the list does.
        let (unsupported, names): (Vec<String>, Vec<String>) =
            suites.iter().cloned().partition(|name| UNSUPPORTED_SUITES.contains(&name.as_str()));
        let suites = names.iter().map(|name| parse_suite(name)).collect::<Result<Vec<_>, _>>()?;
        let is_usable = |name: &String| highest != 12 || name.starts_with("TLS_ECDHE_");
        if !unsupported.is_empty() && !names.iter().any(is_usable) {
            return Err(format!(
                "no usable TLS cipher suite is left, because Trilith does not support {}; add one with ECDHE and \
                 GCM or CHACHA20, such as TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
                unsupported.join(",")
            ));
        }

        Ok(Limits {
            tls13_only: lowest == 13,
            tls12_only: highest == 12,
            suites: (!suites.is_empty()).then_some(suites),
            unsupported,
        })
    }

    /// The warning about listed suites that are left out, if there are any.
    pub fn warning(&self) -> Option<String> {
        let names = self.unsupported.join(",");
        (!names.is_empty()).then(|| {
            format!("Trilith does not support the TLS cipher suites {names}, and uses the others of the list")
        })
    }

    pub(crate) fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        match (self.tls12_only, self.tls13_only) {
            (true, _) => vec![&version::TLS12],
            (_, true) => vec![&version::TLS13],
            _ => vec![&version::TLS13, &version::TLS12],
        }
    }

    /// The cryptography provider, restricted to the allowed suites.
    pub(crate) fn provider(&self) -> Arc<CryptoProvider> {
        let mut provider = crate::cryptography();
        if let Some(suites) = &self.suites {
            let is_tls13 =
                |suite: &rustls::SupportedCipherSuite| suite.version().version == version::TLS13.version;
            provider.cipher_suites.retain(|suite| is_tls13(suite) || suites.contains(&suite.suite()));
        }
        Arc::new(provider)
    }
}

/// Returns 12 for TLS 1.2, 13 for TLS 1.3, and 0 if the flag is not set.
fn parse_version(text: &str) -> Result<u8, String> {
    match text {
        "" => Ok(0),
        "TLS1.2" => Ok(12),
        "TLS1.3" => Ok(13),
        _ => Err(format!("unexpected TLS version {text:?} (must be one of: TLS1.2, TLS1.3)")),
    }
}

fn parse_suite(name: &str) -> Result<CipherSuite, String> {
    // Go accepts these two names with and without the hash.
    let full = match name {
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305" | "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305" => {
            format!("{name}_SHA256")
        }
        _ => name.to_owned(),
    };
    let all = crate::cryptography().cipher_suites;
    let go_name = |suite: CipherSuite| format!("{suite:?}").replace("TLS13_", "TLS_");
    let found = all.iter().map(rustls::SupportedCipherSuite::suite).find(|suite| go_name(*suite) == full);
    found.ok_or_else(|| format!("unexpected TLS cipher suite {name:?}"))
}
