//! Reads certificate, key, CA and CRL files. Each function records in a [`Usage`] what it has read and what it uses.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use crate::certificate::{parse, strip_leading_zeros};
use crate::error::Error;
use crate::ignored::Usage;
use crate::{keys, pem};

/// Where Linux distributions keep the system's trusted CAs. The first file that exists is used.
const SYSTEM_CA_FILES: [&str; 6] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

fn read(path: &Path, usage: &mut Usage) -> Result<Vec<u8>, Error> {
    let content = std::fs::read(path).map_err(|source| Error::Open { path: path.to_owned(), source })?;
    usage.add_file(path, &content);
    Ok(content)
}

fn invalid_file(path: &Path, reason: impl ToString) -> Error {
    Error::File { path: path.to_owned(), reason: reason.to_string() }
}

/// Parses the certificates among the blocks of a file. The result is never empty. As in etcd, a damaged block is
/// skipped.
fn certificates(
    path: &Path,
    (blocks, damage): (Vec<pem::Block>, Option<String>),
) -> Result<Vec<CertificateDer<'static>>, Error> {
    // OpenSSL also writes X509 CERTIFICATE and TRUSTED CERTIFICATE. DER has no label.
    let is_certificate = |block: &pem::Block| block.label.is_empty() || block.label.ends_with("CERTIFICATE");
    let mut found = Vec::new();
    for block in blocks.into_iter().filter(is_certificate) {
        match X509Certificate::from_der(&block.der) {
            Ok(([], _)) => found.push(CertificateDer::from(block.der)),
            Ok(_) => {
                let name = path.display();
                return Err(invalid_file(
                    path,
                    format!(
                        "a certificate is followed by OpenSSL's trust settings, which are not supported; \
                     remove them with: openssl x509 -in {name} -out {name}.plain"
                    ),
                ));
            }
            Err(_) => {
                return Err(invalid_file(
                    path,
                    "a certificate is malformed, or this is not a certificate file",
                ));
            }
        }
    }

    if found.is_empty() {
        let nothing = || "the file contains no certificate in PEM or DER".to_owned();
        return Err(invalid_file(path, damage.unwrap_or_else(nothing)));
    }
    Ok(found)
}

/// Reads a certificate with its intermediates, and the matching private key.
pub(crate) fn key_pair(
    cert: &Path,
    key: &Path,
    provider: &CryptoProvider,
    usage: &mut Usage,
) -> Result<CertifiedKey, Error> {
    let file = read(cert, usage)?;
    let mut with_key = |blocks| {
        let chain = certificates(cert, blocks)?;
        let der = pem::private_key(&read(key, usage)?, key).map_err(|reason| invalid_file(key, reason))?;
        usage.mark_used(&der);
        certified_key(chain, &der, cert, key, provider)
    };

    // A block with altered markers may be only annotated. If it is in the way, it was meant to be disabled.
    let pair = with_key(pem::intact_blocks(&file))
        .or_else(|error| with_key(pem::trusted_blocks(&file)).map_err(|_| error))?;
    pair.cert.iter().for_each(|certificate| usage.mark_used(certificate));
    Ok(pair)
}

/// Pairs a chain with a private key in DER. The paths are for the errors.
fn certified_key(
    chain: Vec<CertificateDer<'static>>,
    der: &[u8],
    cert: &Path,
    key: &Path,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, Error> {
    let unusable_key = |reason: &dyn std::fmt::Display| {
        invalid_file(key, format!("the key of the certificate {} cannot be used: {reason}", cert.display()))
    };
    let own = keys::load(der, provider.key_provider).map_err(|error| unusable_key(&error))?;

    let leaf = parse(&chain[0]).map_err(|error| invalid_file(cert, format!("{error:?}")))?;
    match keys::is_key_pair(&*own, leaf.public_key()) {
        Ok(true) => Ok(CertifiedKey::new(chain, own)),
        Ok(false) => Err(unusable_key(&"it belongs to another certificate")),
        Err(error) => Err(unusable_key(&error)),
    }
}

/// Trusted CAs.
#[derive(Debug, Clone, Default)]
pub(crate) struct Authorities(Vec<Authority>);

#[derive(Debug, Clone)]
struct Authority {
    certificate: CertificateDer<'static>,
    /// The subject in DER. Certificates that this CA signed have the same bytes as their issuer.
    subject: Vec<u8>,
}

impl Authorities {
    /// Certificates that cannot be parsed are ignored.
    pub(crate) fn new(certificates: impl Iterator<Item = CertificateDer<'static>>) -> Authorities {
        let with_subject = |certificate: CertificateDer<'static>| {
            let subject = parse(&certificate).ok()?.subject().as_raw().to_vec();
            Some(Authority { certificate, subject })
        };
        Authorities(certificates.filter_map(with_subject).collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a certificate is itself trusted.
    pub(crate) fn contains(&self, der: &CertificateDer<'_>) -> bool {
        self.0.iter().any(|own| own.certificate.as_ref() == der.as_ref())
    }

    /// The CAs with a subject. There are several after a key rotation.
    pub(crate) fn with_subject(&self, subject: &[u8]) -> impl Iterator<Item = &CertificateDer<'static>> {
        self.0.iter().filter(move |own| own.subject == subject).map(|own| &own.certificate)
    }

    pub(crate) fn subjects(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(|own| own.subject.as_slice())
    }
}

/// Reads a file of trusted CAs.
pub(crate) fn authorities(path: &Path, usage: &mut Usage) -> Result<Authorities, Error> {
    let blocks = pem::trusted_blocks(&read(path, usage)?);
    let found = certificates(path, blocks)?;
    found.iter().for_each(|certificate| usage.mark_used(certificate));
    Ok(Authorities::new(found.into_iter()))
}

/// The system's trusted CAs. Unreadable ones are ignored, and the result may be empty.
pub(crate) fn system_authorities(usage: &mut Usage) -> Authorities {
    let named = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from);
    let usual = SYSTEM_CA_FILES.into_iter().map(PathBuf::from);
    let bytes = named.into_iter().chain(usual).find_map(|path| read(&path, usage).ok()).unwrap_or_default();
    let authorities = Authorities::new(plain_certificates(&bytes));
    for authority in &authorities.0 {
        usage.mark_used(&authority.certificate);
    }
    authorities
}

/// Skips OpenSSL's other labels, which may come with settings that distrust the certificate.
fn plain_certificates(file: &[u8]) -> impl Iterator<Item = CertificateDer<'static>> {
    let (blocks, _) = pem::trusted_blocks(file);
    blocks.into_iter().filter(|block| block.label == "CERTIFICATE").map(|block| block.der.into())
}

/// Reads the serial numbers of revoked certificates. As in etcd, neither the signature nor the age of a list is
/// checked.
pub(crate) fn revoked(path: &Path, usage: &mut Usage) -> Result<HashSet<Vec<u8>>, Error> {
    let mut lists = pem::blocks(&read(path, usage)?).map_err(|reason| invalid_file(path, reason))?;
    lists.retain(|block| block.label.is_empty() || block.label == "X509 CRL");
    if lists.is_empty() {
        return Err(invalid_file(path, "the file contains no certificate revocation list"));
    }

    let mut serials = HashSet::new();
    for list in &lists {
        usage.mark_used(&list.der);
        let Ok(([], list)) = CertificateRevocationList::from_der(&list.der) else {
            return Err(invalid_file(path, "the certificate revocation list is malformed"));
        };
        serials.extend(list.iter_revoked_certificates().map(|entry| strip_leading_zeros(entry.raw_serial())));
    }
    Ok(serials)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_systems_bundle_may_be_pasted_together() {
        const CA: &str = include_str!("../tests/keys/p521/ca.crt");
        let indented: String = CA.lines().map(|line| format!("  {line}\n")).collect();
        let trusted = CA.replace("CERTIFICATE", "TRUSTED CERTIFICATE");
        let bundle = format!("{}{CA}\u{feff}{CA}{indented}{trusted}", CA.trim_end());
        assert_eq!(plain_certificates(bundle.as_bytes()).count(), 4);
    }

    #[test]
    fn a_ca_whose_first_line_is_commented_out_is_not_trusted() {
        const CA: &str = include_str!("../tests/keys/p521/ca.crt");
        for mark in ["#", "# ", "  // ", ";"] {
            let bundle = format!("{mark}{CA}{CA}{mark}{CA}");
            assert_eq!(pem::blocks(bundle.as_bytes()).unwrap().len(), 1, "{mark}");
        }
    }

    #[test]
    fn an_altered_block_in_a_chain_is_skipped_only_if_it_is_in_the_way() {
        const LEAF: &str = include_str!("../tests/keys/p521/leaf.crt");
        const OTHER: &str = include_str!("../tests/keys/rsa1024/ca.crt");
        let key = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/keys/p521/leaf.key");
        let path = std::env::temp_dir().join(format!("trilith-altered-chain-{}", std::process::id()));
        for chain in [
            format!("DISABLED {OTHER}{LEAF}"),
            format!("{LEAF}{}", OTHER.replacen('\n', " DISABLED\n", 1)),
            format!("{} # the leaf\n", LEAF.trim_end()),
        ] {
            std::fs::write(&path, &chain).unwrap();
            let pair = key_pair(&path, &key, &crate::cryptography(), &mut Usage::default()).unwrap();
            assert_eq!(pair.cert.len(), 1, "{chain}");
        }
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn a_ca_whose_markers_were_altered_is_not_trusted() {
        const CA: &str = include_str!("../tests/keys/p521/ca.crt");
        const OTHER: &str = include_str!("../tests/keys/rsa1024/ca.crt");
        let path = std::env::temp_dir().join(format!("trilith-altered-ca-{}", std::process::id()));
        for altered in [
            format!("DISABLED {OTHER}"),
            format!("-- {OTHER}"),
            format!("-{OTHER}"),
            format!("{}REM {OTHER}", &OTHER[..100]),
            format!("{} # old\n", OTHER.trim_end()),
            OTHER.replacen('\n', " # disabled: 2026\n", 1),
            OTHER.replacen('\n', " DISABLED\n", 1),
            OTHER.replacen('\n', " MIGRATED\n", 1),
            OTHER.replace('=', "A").replace("-----END", "XXXX-----END"),
            OTHER.replace("-----END", "# disabled: -----END"),
            OTHER.replace("-----END", "# disabled: 2026\n-----END"),
            OTHER.replace("BEGIN ", "BEGIN DISABLED "),
            OTHER.replace("END CERTIFICATE", "END X"),
        ] {
            std::fs::write(&path, format!("{CA}{altered}")).unwrap();
            assert_eq!(authorities(&path, &mut Usage::default()).unwrap().0.len(), 1, "{altered}");
        }

        for intact in [
            OTHER.replace('\n', " "),
            OTHER.replacen('\n', "", 1),
            OTHER.replacen('\n', "\nComment: kept\n\n", 1),
            OTHER.replace("CERTIFICATE", "X.509 CERTIFICATE"),
        ] {
            std::fs::write(&path, format!("{CA}{intact}")).unwrap();
            assert_eq!(authorities(&path, &mut Usage::default()).unwrap().0.len(), 2, "{intact}");
        }
        std::fs::remove_file(path).unwrap();
    }
}
