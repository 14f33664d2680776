//! A certificate authority for tests, and a temporary directory for its files.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used, reason = "each test binary uses a part")]

use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
    date_time_ymd,
};
use trilith_testkit::TempDir;

pub struct Authority(CertifiedIssuer<'static, KeyPair>);

/// A certificate and its key, as PEM.
#[derive(Clone)]
pub struct Pair {
    pub cert: String,
    pub key: String,
}

/// Changes the default parameters of a certificate.
pub type Change = fn(&mut CertificateParams);

/// Moves the validity period into the past.
pub fn expired(params: &mut CertificateParams) {
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(2021, 1, 1);
}

/// Makes the certificate a CA.
pub fn ca(params: &mut CertificateParams) {
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
}

/// Restricts the extended key usage to servers.
pub fn server_only(params: &mut CertificateParams) {
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
}

/// Declares that the certificate is not a CA.
pub fn no_ca(params: &mut CertificateParams) {
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
}

/// Restricts the key usage to signing revocation lists.
pub fn signs_no_certificates(params: &mut CertificateParams) {
    params.key_usages = vec![KeyUsagePurpose::CrlSign];
}

pub fn unchanged(_: &mut CertificateParams) {}

fn params(common_name: &str, names: &[&str], serial: u64, change: Change) -> CertificateParams {
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.serial_number = Some(SerialNumber::from(serial));
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    change(&mut params);
    params
}

/// Creates a self-signed certificate with a new key.
pub fn self_signed(common_name: &str, names: &[&str], change: Change) -> Pair {
    signed_with(KeyPair::generate().unwrap(), common_name, names, change)
}

/// Creates a self-signed certificate with the key of an older one.
pub fn renewed(old: &Pair, common_name: &str, names: &[&str], change: Change) -> Pair {
    signed_with(KeyPair::from_pem(&old.key).unwrap(), common_name, names, change)
}

fn signed_with(key: KeyPair, common_name: &str, names: &[&str], change: Change) -> Pair {
    let cert = params(common_name, names, 9, change).self_signed(&key).unwrap();
    Pair { cert: cert.pem(), key: key.serialize_pem() }
}

impl Authority {
    pub fn new(name: &str) -> Authority {
        Authority::changed(name, unchanged)
    }

    /// Creates a root CA with changed parameters.
    pub fn changed(name: &str, change: Change) -> Authority {
        let mut own = params(name, &[], 1, ca);
        own.extended_key_usages.clear();
        own.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        change(&mut own);
        Authority(CertifiedIssuer::self_signed(own, KeyPair::generate().unwrap()).unwrap())
    }

    /// Creates an intermediate CA that this one signs.
    pub fn below(&self, name: &str) -> Authority {
        let own = params(name, &[], 2, ca);
        Authority(CertifiedIssuer::signed_by(own, KeyPair::generate().unwrap(), &self.0).unwrap())
    }

    pub fn pem(&self) -> String {
        self.0.pem()
    }

    pub fn pair(&self, common_name: &str, names: &[&str], serial: u64, change: Change) -> Pair {
        let key = KeyPair::generate().unwrap();
        let cert = params(common_name, names, serial, change).signed_by(&key, &self.0).unwrap();
        Pair { cert: cert.pem(), key: key.serialize_pem() }
    }

    /// Creates a revocation list, in PEM and in DER. The list itself has expired, which must not matter.
    pub fn revoke(&self, serials: &[u64]) -> (String, Vec<u8>) {
        let revoked = |serial: &u64| RevokedCertParams {
            serial_number: SerialNumber::from(*serial),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2021, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = list.signed_by(&self.0).unwrap();
        (list.pem().unwrap(), list.der().to_vec())
    }
}

/// A temporary directory for certificates and keys.
pub struct Files(TempDir);

impl Files {
    pub fn new(name: &str) -> Files {
        Files(TempDir::new(&format!("tls-{name}")))
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Replaces a file atomically, like a careful certificate rotation.
    pub fn put(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let (path, temporary) = (self.path(name), self.path("temporary"));
        std::fs::write(&temporary, content).unwrap();
        std::fs::rename(&temporary, &path).unwrap();
        path
    }

    /// Writes `NAME.crt` and `NAME.key`.
    pub fn pair(&self, name: &str, pair: &Pair) -> (PathBuf, PathBuf) {
        (self.put(&format!("{name}.crt"), &pair.cert), self.put(&format!("{name}.key"), &pair.key))
    }

    pub fn folder(&self) -> &Path {
        &self.0
    }
}
