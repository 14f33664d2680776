//! The certificate verifiers for rustls: they check the chain, then etcd's allowed names and revoked serial numbers.

use std::collections::HashSet;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerMisbehaved, SignatureScheme,
};
use x509_parser::asn1_rs::{Any, FromDer};

use crate::certificate::{CertificateInfo, parse};
use crate::chain::{self, Purpose};
use crate::files::Authorities;
use crate::server_name;
use crate::signature::{Method, TLS_SCHEMES, is_tls13_scheme, verify};

/// etcd's checks beyond the chain.
#[derive(Debug, Clone, Default)]
pub(crate) struct Rules {
    /// If not empty, the certificate must have one of these common names.
    pub(crate) common_names: Vec<String>,
    /// If not empty, the certificate must be valid for one of these hosts. Ignored if `common_names` is not empty.
    pub(crate) hostnames: Vec<String>,
    /// Serial numbers that no certificate of the presented chain may have.
    pub(crate) revoked: HashSet<Vec<u8>>,
}

impl Rules {
    fn check(
        &self,
        leaf: &CertificateInfo,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), CertificateError> {
        let is_revoked = |info: &CertificateInfo| self.revoked.contains(&info.serial);
        if is_revoked(leaf) {
            return Err(CertificateError::Revoked);
        }
        // Without a revocation list, the other certificates are not parsed: a malformed one must not fail the
        // handshake if the chain does not need it.
        for other in intermediates.iter().filter(|_| !self.revoked.is_empty()) {
            if is_revoked(&CertificateInfo::parse(other)?) {
                return Err(CertificateError::Revoked);
            }
        }

        let allowed = if !self.common_names.is_empty() {
            self.common_names.contains(&leaf.common_name)
        } else {
            self.hostnames.is_empty() || self.hostnames.iter().any(|host| leaf.is_valid_for(host))
        };
        // Only this check returns `NotValidForName`, so `error_text` can translate it to etcd's text for it.
        if allowed { Ok(()) } else { Err(CertificateError::NotValidForName) }
    }
}

/// Verifies client certificates.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    authorities: Authorities,
    /// The subjects of the CAs. The server sends them, so that a client can choose the right certificate.
    hints: Vec<DistinguishedName>,
    rules: Rules,
    /// Whether the server name is hidden in the messages that a TLS 1.2 client signs.
    is_name_hidden: bool,
}

impl ClientVerifier {
    pub(crate) fn new(
        authorities: Authorities,
        rules: Rules,
        is_name_hidden: bool,
    ) -> Result<ClientVerifier, crate::error::Error> {
        if authorities.is_empty() {
            return Err(crate::error::Error::NoAuthorities);
        }
        let hints = authorities.subjects().filter_map(|subject| match Any::from_der(subject) {
            Ok((_, name)) => Some(DistinguishedName::in_sequence(name.data)),
            Err(_) => None,
        });
        Ok(ClientVerifier { hints: hints.collect(), authorities, rules, is_name_hidden })
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        chain::check(end_entity, intermediates, &self.authorities, Purpose::Client, now)?;
        self.rules.check(&CertificateInfo::parse(end_entity)?, intermediates)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let message = if self.is_name_hidden { server_name::restore(message) } else { message.into() };
        tls12_signature(&message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        TLS_SCHEMES.to_vec()
    }
}

/// Verifies server certificates.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    /// The trusted CAs. None accepts any certificate whose key the server has.
    pub(crate) authorities: Option<Authorities>,
    pub(crate) rules: Rules,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(authorities) = &self.authorities else { return Ok(ServerCertVerified::assertion()) };
        chain::check(end_entity, intermediates, authorities, Purpose::Server, now)?;

        let info = CertificateInfo::parse(end_entity)?;
        if !info.is_valid_for(&server_name.to_str()) {
            let addresses = info.ip_addresses.iter().map(ToString::to_string);
            let presented = info.dns_names.iter().cloned().chain(addresses).collect();
            let expected = server_name.to_owned();
            return Err(CertificateError::NotValidForNameContext { expected, presented }.into());
        }
        self.rules.check(&info, intermediates)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        TLS_SCHEMES.to_vec()
    }
}

fn tls12_signature(
    message: &[u8],
    cert: &CertificateDer<'_>,
    dss: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let unknown = PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme;
    let method = Method::from_scheme(dss.scheme).ok_or(unknown)?;
    match verify(parse(cert)?.public_key(), method, message, dss.signature()) {
        true => Ok(HandshakeSignatureValid::assertion()),
        false => Err(CertificateError::BadSignature.into()),
    }
}

/// Verifies a TLS 1.3 signature. Unlike TLS 1.2, it binds each ECDSA scheme to one curve and forbids PKCS #1
/// signatures.
fn tls13_signature(
    message: &[u8],
    cert: &CertificateDer<'_>,
    dss: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    if !is_tls13_scheme(dss.scheme, parse(cert)?.public_key()) {
        return Err(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme.into());
    }
    tls12_signature(message, cert, dss)
}
