//! Verifies certificate chains by the rules of Go's library, which etcd uses.
//!
//! These rules are both looser and stricter than those of rustls's own verifier. A client or server may present a CA
//! certificate or a version 1 certificate. On the other hand, every certificate of the chain, including the trusted
//! root, must be within its validity period, allow the purpose, and satisfy the path length and name constraints.

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::prelude::{ParsedExtension, X509Certificate, X509Version};

use crate::certificate::{check_validity_period, parse};
use crate::error::chain_error;
use crate::files::Authorities;
use crate::names;
use crate::signature::{Method, verify};

/// Limits the signature checks for one certificate: a client could send many intermediates with the same name.
const SIGNATURE_CHECKS_MAX: usize = 100;

/// The role in which the other side presents its certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Client,
    Server,
}

/// Checks a certificate. `intermediates` are the certificates that were sent with it, in any order.
pub(crate) fn check(
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    authorities: &Authorities,
    purpose: Purpose,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let leaf = parse(certificate)?;
    check_usable(&leaf, now)?;
    if authorities.contains(certificate) {
        return check_constraints(&[&leaf], purpose);
    }
    // A certificate that cannot be parsed cannot complete a chain either, so it is ignored.
    let intermediates: Vec<_> = intermediates.iter().filter_map(|der| parse(der).ok()).collect();
    Search { authorities, intermediates: &intermediates, purpose, now, signatures_left: SIGNATURE_CHECKS_MAX }
        .extend(&[&leaf])
}

/// A depth-first search for a chain that satisfies all rules.
struct Search<'s> {
    authorities: &'s Authorities,
    intermediates: &'s [X509Certificate<'s>],
    purpose: Purpose,
    now: UnixTime,
    signatures_left: usize,
}

impl Search<'_> {
    /// Extends a chain until it ends at a trusted CA. The chain begins with the presented certificate, and each
    /// further certificate signed the one before it.
    fn extend(&mut self, chain: &[&X509Certificate<'_>]) -> Result<(), CertificateError> {
        let issuer = chain[chain.len() - 1].issuer().as_raw();
        let mut error = CertificateError::UnknownIssuer;

        // A trusted CA ends the chain, so those are tried before the intermediates.
        for authority in self.authorities.with_subject(issuer) {
            let Ok(authority) = parse(authority) else { continue };
            let complete = [chain, &[&authority]].concat();
            match self
                .check_issuer(chain, &authority)
                .and_then(|()| check_constraints(&complete, self.purpose))
            {
                Ok(()) => return Ok(()),
                Err(CertificateError::UnknownIssuer) => {}
                Err(other) => error = other,
            }
        }

        let intermediates = self.intermediates;
        for other in intermediates.iter().filter(|other| other.subject().as_raw() == issuer) {
            // An intermediate must declare that it is a CA, which only version 3 certificates can do.
            let longer = [chain, &[other]].concat();
            match self.check_issuer(chain, other).and_then(|()| match other.is_ca() {
                true => self.extend(&longer),
                false => Err(CertificateError::UnknownIssuer),
            }) {
                Ok(()) => return Ok(()),
                Err(CertificateError::UnknownIssuer) => {}
                Err(other) => error = other,
            }
        }
        Err(error)
    }

    /// Checks that an authority signed the last certificate of a chain, and that it was allowed to.
    fn check_issuer(
        &mut self,
        chain: &[&X509Certificate<'_>],
        authority: &X509Certificate<'_>,
    ) -> Result<(), CertificateError> {
        let unknown = CertificateError::UnknownIssuer;
        // Prevents loops. A self-signed certificate that was renewed with other names counts as a different one: its
        // predecessor has the same key and may vouch for it.
        let is_same = |other: &&X509Certificate<'_>| {
            other.subject().as_raw() == authority.subject().as_raw()
                && other.public_key().raw == authority.public_key().raw
                && names::raw(other) == names::raw(authority)
        };
        if self.signatures_left == 0 || chain.iter().any(is_same) || !may_sign(authority) {
            return Err(unknown);
        }

        self.signatures_left -= 1;
        let child = chain[chain.len() - 1];
        let algorithm = &child.signature_algorithm;
        if *algorithm != child.tbs_certificate.signature {
            return Err(unknown);
        }
        let method = Method::from_algorithm(algorithm).ok_or(unknown.clone())?;
        let signature = &child.signature_value.data;
        if !verify(authority.public_key(), method, child.tbs_certificate.as_ref(), signature) {
            return Err(unknown);
        }

        check_usable(authority, self.now)?;
        let length_max =
            authority.basic_constraints().ok().flatten().and_then(|basic| basic.value.path_len_constraint);
        if length_max.is_some_and(|max| chain.len() - 1 > max as usize) {
            return Err(chain_error("x509: too many intermediates for path length constraint"));
        }
        Ok(())
    }
}

/// Whether a certificate may sign others. Version 3 certificates must declare it.
fn may_sign(authority: &X509Certificate<'_>) -> bool {
    let usage = authority.key_usage();
    usage.is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
        && (authority.is_ca() || authority.version() != X509Version::V3)
}

/// Checks that a certificate is within its validity period and has no unsupported critical extension.
fn check_usable(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let is_known = |extension: &ParsedExtension<'_>| match extension {
        ParsedExtension::KeyUsage(_)
        | ParsedExtension::BasicConstraints(_)
        | ParsedExtension::ExtendedKeyUsage(_)
        | ParsedExtension::CRLDistributionPoints(_)
        // Policies only matter together with policy constraints, which are not supported.
        | ParsedExtension::CertificatePolicies(_)
        | ParsedExtension::PolicyMappings(_)
        | ParsedExtension::InhibitAnyPolicy(_) => true,
        ParsedExtension::SubjectAlternativeName(names) => {
            names.general_names.iter().any(|name| names::kind(name).is_some())
        }
        ParsedExtension::NameConstraints(names) => {
            let both = [&names.permitted_subtrees, &names.excluded_subtrees];
            both.into_iter().flatten().flatten().all(|tree| names::kind(&tree.base).is_some())
        }
        _ => false,
    };

    let mut critical = certificate.extensions().iter().filter(|extension| extension.critical);
    if !critical.all(|extension| is_known(extension.parsed_extension())) {
        return Err(CertificateError::UnhandledCriticalExtension);
    }
    check_validity_period(certificate, now)
}

/// Checks that every certificate of a chain allows the purpose, and permits the names of the certificates below it.
fn check_constraints(chain: &[&X509Certificate<'_>], purpose: Purpose) -> Result<(), CertificateError> {
    for (at, certificate) in chain.iter().enumerate() {
        let usage = certificate.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
        let allowed = usage.is_none_or(|usage| {
            usage.value.any
                || match purpose {
                    Purpose::Client => usage.value.client_auth,
                    Purpose::Server => usage.value.server_auth,
                }
        });
        if !allowed {
            return Err(CertificateError::InvalidPurpose);
        }

        let rules = certificate.name_constraints().map_err(|_| CertificateError::BadEncoding)?;
        if let Some(rules) = rules {
            chain[..at].iter().try_for_each(|below| names::check(below, rules.value))?;
        }
    }
    Ok(())
}
