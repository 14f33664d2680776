//! Name constraints (RFC 5280): the names for which a CA may sign certificates.

use rustls::CertificateError;
use x509_parser::oid_registry::OID_X509_EXT_SUBJECT_ALT_NAME;
use x509_parser::prelude::{GeneralName, GeneralSubtree, NameConstraints, X509Certificate};

use crate::error::chain_error;

/// Checks every subject alternative name of a certificate against the constraints of a CA above it.
pub(crate) fn check(
    certificate: &X509Certificate<'_>,
    rules: &NameConstraints<'_>,
) -> Result<(), CertificateError> {
    let names = certificate.subject_alternative_name().map_err(|_| CertificateError::BadEncoding)?;
    for name in names.iter().flat_map(|names| &names.value.general_names) {
        let mut permitted = of_kind(&rules.permitted_subtrees, name).peekable();
        let is_permitted = permitted.peek().is_none() || permitted.any(|rule| covers(rule, name, false));
        let is_excluded = of_kind(&rules.excluded_subtrees, name).any(|rule| covers(rule, name, true));
        if !is_comparable(name) || !is_permitted || is_excluded {
            return Err(chain_error(
                "x509: a root or intermediate certificate is not authorized to sign for this name",
            ));
        }
    }
    Ok(())
}

/// The encoded extension with the subject alternative names.
pub(crate) fn raw<'c>(certificate: &'c X509Certificate<'_>) -> Option<&'c [u8]> {
    let mut extensions = certificate.extensions().iter();
    extensions.find(|extension| extension.oid == OID_X509_EXT_SUBJECT_ALT_NAME).map(|names| names.value)
}

/// The constraints for names of the same kind. None apply to kinds that are not supported.
fn of_kind<'r>(
    rules: &'r Option<Vec<GeneralSubtree<'r>>>,
    name: &GeneralName<'_>,
) -> impl Iterator<Item = &'r GeneralName<'r>> {
    let kind = kind(name);
    rules
        .iter()
        .flatten()
        .map(|tree| &tree.base)
        .filter(move |rule| kind.is_some() && self::kind(rule) == kind)
}

/// The tag that certificates use for a kind of names (RFC 5280, `GeneralName`). None for kinds that are not supported.
pub(crate) fn kind(name: &GeneralName<'_>) -> Option<u8> {
    match name {
        GeneralName::RFC822Name(_) => Some(1),
        GeneralName::DNSName(_) => Some(2),
        GeneralName::URI(_) => Some(6),
        GeneralName::IPAddress(_) => Some(7),
        _ => None,
    }
}

/// Whether constraints can be applied to a name. As in Go's library, a CA with constraints of any kind cannot sign for
/// a malformed name or for a URI without a host name.
pub(crate) fn is_comparable(name: &GeneralName<'_>) -> bool {
    match name {
        GeneralName::DNSName(name) => is_domain(name),
        GeneralName::RFC822Name(mailbox) => domain_of(mailbox).is_some_and(is_domain),
        GeneralName::URI(uri) => host_of(uri).is_some_and(is_domain),
        _ => true,
    }
}

/// Whether a constraint covers a name of its kind. `excluding` says that the constraint excludes names.
pub(crate) fn covers(rule: &GeneralName<'_>, name: &GeneralName<'_>, excluding: bool) -> bool {
    match (rule, name) {
        (GeneralName::IPAddress(rule), GeneralName::IPAddress(address)) => network_contains(rule, address),
        (GeneralName::DNSName(rule), GeneralName::DNSName(name)) => {
            // A wildcard certificate is also valid for the excluded name if the wildcard matches it.
            let wildcard_matches = || {
                let parents = rule.split_once('.').zip(name.split_once('.'));
                name.starts_with('*')
                    && parents.is_some_and(|((_, rule), (_, name))| rule.eq_ignore_ascii_case(name))
            };
            domain_contains(rule, name) || (excluding && wildcard_matches())
        }
        (GeneralName::RFC822Name(rule), GeneralName::RFC822Name(mailbox)) => match rule.split_once('@') {
            Some((user, domain)) => mailbox
                .split_once('@')
                .is_some_and(|(own, at)| own == user && at.eq_ignore_ascii_case(domain)),
            None => domain_of(mailbox).is_some_and(|domain| domain_contains(rule, domain)),
        },
        (GeneralName::URI(rule), GeneralName::URI(uri)) => {
            host_of(uri).is_some_and(|host| domain_contains(rule, host))
        }
        _ => false,
    }
}

/// Whether a network contains an address. The network is encoded as its address followed by its mask.
fn network_contains(network: &[u8], address: &[u8]) -> bool {
    let (base, mask) = network.split_at(network.len() / 2);
    let bytes = base.iter().zip(mask).zip(address);
    base.len() == address.len() && bytes.into_iter().all(|((base, mask), byte)| base & mask == byte & mask)
}

/// Whether a domain equals the constraint or is a subdomain of it. A constraint with a leading dot covers only
/// subdomains.
fn domain_contains(rule: &str, domain: &str) -> bool {
    let (rule, domain) = (rule.to_ascii_lowercase(), domain.to_ascii_lowercase());
    let Some(before) = domain.strip_suffix(&rule) else { return false };
    rule.is_empty() || before.is_empty() || before.ends_with('.') || rule.starts_with('.')
}

fn is_domain(name: &str) -> bool {
    !name.split('.').any(str::is_empty)
}

fn domain_of(mailbox: &str) -> Option<&str> {
    mailbox.split_once('@').filter(|(user, _)| is_domain(user)).map(|(_, domain)| domain)
}

/// The host name of a URI. None if it has no host, or an IP address.
fn host_of(uri: &str) -> Option<&str> {
    let (_, rest) = uri.split_once("//").filter(|(scheme, _)| scheme.is_empty() || scheme.ends_with(':'))?;
    let authority = rest.split(['/', '?', '#']).next()?;
    let host = authority.rsplit('@').next()?;
    let host = host.split_once(':').map_or(host, |(host, _)| host);
    (!host.starts_with('[') && host.parse::<std::net::IpAddr>().is_err()).then_some(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_below_a_constraint() {
        let (dns, mail, uri) = (GeneralName::DNSName, GeneralName::RFC822Name, GeneralName::URI);
        let (network, address) =
            (GeneralName::IPAddress(&[10, 0, 0, 0, 255, 0, 0, 0]), GeneralName::IPAddress);
        // A constraint, a name, and whether the constraint covers the name as a permitted and as an excluded one.
        for (rule, name, permits, excludes) in [
            (dns("example"), dns("a.EXAMPLE"), true, true),
            (dns("example"), dns("example"), true, true),
            (dns(".example"), dns("example"), false, false),
            (dns("example"), dns("anexample"), false, false),
            (dns(""), dns("example"), true, true),
            (dns("a.example"), dns("*.example"), false, true),
            (dns(".a.example"), dns("*.example"), false, false),
            (dns(".a.example"), dns("*.a.example"), true, true),
            (mail("example"), mail("me@a.example"), true, true),
            (mail("me@example"), mail("me@EXAMPLE"), true, true),
            (mail("me@example"), mail("ME@example"), false, false),
            (uri("example"), uri("spiffe://a.example:80/x"), true, true),
            (uri("example"), uri("//me@example"), true, true),
            (network.clone(), address(&[10, 1, 2, 3]), true, true),
            (network.clone(), address(&[11, 1, 2, 3]), false, false),
            (network, address(&[0; 16]), false, false),
        ] {
            assert_eq!(
                [covers(&rule, &name, false), covers(&rule, &name, true)],
                [permits, excludes],
                "{name:?}"
            );
            assert!(is_comparable(&name), "{name:?}");
        }
        let malformed = [dns("a..b"), dns("a."), mail("me"), mail(".me@example"), mail("me@")];
        let without_host = ["urn:a", "http://10.0.0.1/", "http://[::1]:80/", "a/b//c"].map(uri);
        for name in malformed.into_iter().chain(without_host) {
            assert!(!is_comparable(&name), "{name:?}");
        }
    }
}
