//! Reads certificate, key, CA and CRL files, and detects when they change.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::sign::CertifiedKey;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use crate::certificate::{parse, without_zeros};
use crate::error::Error;
use crate::{keys, pem};

/// Where Linux distributions keep the system's trusted CAs. The first file that exists is used.
const SYSTEM_AUTHORITIES: [&str; 6] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

fn read(path: &Path) -> Result<Vec<u8>, Error> {
    std::fs::read(path).map_err(|source| Error::Open { path: path.to_owned(), source })
}

fn wrong(path: &Path, what: impl ToString) -> Error {
    Error::File { path: path.to_owned(), what: what.to_string() }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let (blocks, damage) = pem::intact_blocks(&read(path)?);
    // OpenSSL also writes X509 CERTIFICATE and TRUSTED CERTIFICATE. DER has no label.
    let is_certificate = |block: &pem::Block| block.label.is_empty() || block.label.ends_with("CERTIFICATE");
    let mut found = Vec::new();
    for block in blocks.into_iter().filter(is_certificate) {
        match X509Certificate::from_der(&block.der) {
            Ok(([], _)) => found.push(CertificateDer::from(block.der)),
            Ok(_) => {
                let name = path.display();
                return Err(wrong(
                    path,
                    format!(
                        "a certificate is followed by OpenSSL's trust settings, which are not supported; \
                     remove them with: openssl x509 -in {name} -out {name}.plain"
                    ),
                ));
            }
            Err(_) => {
                return Err(wrong(path, "a certificate in it is malformed, or it is a file of another kind"));
            }
        }
    }
    if found.is_empty() {
        let nothing = || "there is no certificate in it, neither in PEM nor in DER".to_owned();
        return Err(wrong(path, damage.unwrap_or_else(nothing)));
    }
    if let Some(damage) = damage {
        // As in etcd, the intact certificates of the file are used.
        let file = path.display().to_string();
        log::warn!(file = file.as_str(), error = damage.as_str(); "ignoring a damaged certificate");
    }
    Ok(found)
}

/// Reads a certificate with its intermediates, and the matching private key.
pub(crate) fn key_pair(cert: &Path, key: &Path, provider: &CryptoProvider) -> Result<CertifiedKey, Error> {
    let chain = certificates(cert)?;
    let der = pem::private_key(&read(key)?, key).map_err(|what| wrong(key, what))?;
    let cannot = |why: &dyn std::fmt::Display| {
        wrong(key, format!("the key of the certificate {} cannot be used: {why}", cert.display()))
    };
    let own = keys::load(&der, provider.key_provider).map_err(|error| cannot(&error))?;
    let shown = parse(&chain[0]).map_err(|error| wrong(cert, format!("{error:?}")))?;
    match keys::belong_together(&*own, shown.public_key()) {
        Ok(true) => Ok(CertifiedKey::new(chain, own)),
        Ok(false) => Err(cannot(&"it belongs to another certificate")),
        Err(error) => Err(cannot(&error)),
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
    pub(crate) fn has(&self, der: &CertificateDer<'_>) -> bool {
        self.0.iter().any(|own| own.certificate.as_ref() == der.as_ref())
    }

    /// The CAs with a subject. There are several after a key rotation.
    pub(crate) fn named(&self, subject: &[u8]) -> impl Iterator<Item = &CertificateDer<'static>> {
        self.0.iter().filter(move |own| own.subject == subject).map(|own| &own.certificate)
    }

    pub(crate) fn subjects(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(|own| own.subject.as_slice())
    }
}

/// Reads a file of trusted CAs.
pub(crate) fn authorities(path: &Path) -> Result<Authorities, Error> {
    Ok(Authorities::new(certificates(path)?.into_iter()))
}

/// The system's trusted CAs. Unreadable ones are ignored, and the result may be empty.
pub(crate) fn system_authorities() -> Authorities {
    let named = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from);
    let usual = SYSTEM_AUTHORITIES.into_iter().map(PathBuf::from);
    let bytes = named.into_iter().chain(usual).find_map(|path| std::fs::read(path).ok()).unwrap_or_default();
    Authorities::new(CertificateDer::pem_slice_iter(&bytes).filter_map(Result::ok))
}

/// Reads the serial numbers of revoked certificates. As in etcd, neither the signature nor the age of a list is
/// checked.
pub(crate) fn revoked(path: &Path) -> Result<HashSet<Vec<u8>>, Error> {
    let mut lists = pem::blocks(&read(path)?).map_err(|what| wrong(path, what))?;
    lists.retain(|block| block.label.is_empty() || block.label == "X509 CRL");
    if lists.is_empty() {
        return Err(wrong(path, "there is no list of revoked certificates in it"));
    }
    let mut numbers = HashSet::new();
    for list in &lists {
        let Ok(([], list)) = CertificateRevocationList::from_der(&list.der) else {
            return Err(wrong(path, "what stands there as a list of revoked certificates is none"));
        };
        numbers.extend(list.iter_revoked_certificates().map(|entry| without_zeros(entry.raw_serial())));
    }
    Ok(numbers)
}

/// A file's modification time (seconds, nanoseconds), length and inode number. Any difference means that the file was
/// rewritten. None if it does not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Stamp(Option<(i64, i64, u64, u64)>);

impl Stamp {
    pub(crate) fn of(path: &Path) -> Stamp {
        use std::os::unix::fs::MetadataExt;
        let found = std::fs::metadata(path).ok();
        Stamp(found.map(|found| (found.mtime(), found.mtime_nsec(), found.len(), found.ino())))
    }
}
