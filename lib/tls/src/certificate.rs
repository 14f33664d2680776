//! Reads the fields of a certificate that etcd's rules need: names, serial number and validity period. Also decides
//! whether a certificate is valid for a host.

use std::net::IpAddr;

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// The names and the serial number of a certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CertificateInfo {
    /// The last common name of the subject, or empty.
    pub common_name: String,
    /// The IP addresses among its subject alternative names.
    pub ip_addresses: Vec<IpAddr>,
    /// The DNS names among its subject alternative names, unchanged.
    pub dns_names: Vec<String>,
    /// The serial number, without leading zeros.
    pub serial: Vec<u8>,
}

/// When a certificate expires, in seconds since 1970. None if it cannot be parsed.
pub fn not_after(der: &CertificateDer<'_>) -> Option<i64> {
    parse(der).ok().map(|parsed| parsed.validity().not_after.timestamp())
}

impl CertificateInfo {
    /// Parses a certificate in DER.
    ///
    /// # Errors
    /// The bytes are not a certificate.
    pub fn parse(der: &CertificateDer<'_>) -> Result<CertificateInfo, CertificateError> {
        Ok(CertificateInfo::from_parsed(&parse(der)?))
    }

    fn from_parsed(parsed: &X509Certificate<'_>) -> CertificateInfo {
        let names = parsed.subject().iter_common_name().filter_map(|name| name.as_str().ok());
        let mut info = CertificateInfo {
            common_name: names.last().unwrap_or_default().to_owned(),
            serial: strip_leading_zeros(parsed.raw_serial()),
            ..CertificateInfo::default()
        };

        let alternatives = parsed.subject_alternative_name().ok().flatten();
        for name in alternatives.iter().flat_map(|names| &names.value.general_names) {
            match name {
                GeneralName::DNSName(name) => info.dns_names.push((*name).to_owned()),
                GeneralName::IPAddress(bytes) => info.ip_addresses.extend(ip_of(bytes)),
                _ => {}
            }
        }
        info
    }

    /// Whether the certificate is valid for an IP address (with or without brackets) or a host name. A `*` matches the
    /// first label of a name. The common name is ignored.
    pub fn is_valid_for(&self, host: &str) -> bool {
        let bare = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
        match bare.parse::<IpAddr>() {
            Ok(ip) => self.ip_addresses.iter().any(|own| own.to_canonical() == ip.to_canonical()),
            Err(_) => self.dns_names.iter().any(|pattern| matches(pattern, host)),
        }
    }
}

/// Whether a DNS name of a certificate matches a host name. As in Go's library, a string that is not a host name, such
/// as `*.example.com` in a list of allowed names, matches only itself.
fn matches(pattern: &str, name: &str) -> bool {
    let bare = name.strip_suffix('.').unwrap_or(name);
    let wildcard = pattern.strip_prefix("*.");
    if !is_host_name(bare) || !is_host_name(wildcard.unwrap_or(pattern)) {
        return !bare.is_empty() && pattern.eq_ignore_ascii_case(name);
    }
    match wildcard {
        Some(rest) => bare.split_once('.').is_some_and(|(_, parent)| parent.eq_ignore_ascii_case(rest)),
        None => pattern.eq_ignore_ascii_case(bare),
    }
}

fn is_host_name(text: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty()
            && !label.starts_with('-')
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
    };
    text.split('.').all(is_label)
}

fn ip_of(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        16 => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
        _ => None,
    }
}

/// Parses a certificate. Trailing bytes are an error.
pub(crate) fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CertificateError> {
    match X509Certificate::from_der(der) {
        Ok(([], parsed)) => Ok(parsed),
        _ => Err(CertificateError::BadEncoding),
    }
}

/// Checks that the current time is within the certificate's validity period.
pub(crate) fn check_validity_period(
    certificate: &X509Certificate<'_>,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let validity = certificate.validity();
    if now < validity.not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > validity.not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    Ok(())
}

pub(crate) fn strip_leading_zeros(bytes: &[u8]) -> Vec<u8> {
    let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
    bytes[zeros..].to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_match_addresses_names_and_wildcards() {
        let info = CertificateInfo {
            ip_addresses: vec!["10.0.0.1".parse().unwrap(), "::1".parse().unwrap()],
            dns_names: ["a.example.com", "*.b.example", "*", "*.*.c", "d."].map(str::to_owned).to_vec(),
            common_name: "cn.example".into(),
            ..CertificateInfo::default()
        };
        let valid = "10.0.0.1 ::1 [::1] ::ffff:10.0.0.1 A.example.COM a.example.com. x.b.example \
                     *.B.example * *.*.c d.";
        for good in valid.split(' ') {
            assert!(info.is_valid_for(good), "{good}");
        }
        for bad in
            "10.0.0.2 b.example x.y.b.example .b.example cn.example  x *.example.com a.example.com.. x.y.c d \
                    -.b.example \u{fc}.b.example ."
                .split(' ')
        {
            assert!(!info.is_valid_for(bad), "{bad}");
        }
    }
}
