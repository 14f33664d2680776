//! Checks that a peer's certificate matches the source address of its connection.
//!
//! A certificate without IP addresses and DNS names matches every address. DNS lookups run on blocking threads.

use std::net::IpAddr;

use trilith_dns::Resolver;
use trilith_tls::CertificateInfo;

/// Checks a certificate against an address. The error explains the mismatch.
pub(super) async fn check(info: &CertificateInfo, from: IpAddr) -> Result<(), String> {
    let (addresses, names) = (&info.ip_addresses, &info.dns_names);
    if addresses.is_empty() && names.is_empty() {
        return Ok(());
    }
    let from = from.to_canonical();
    if info.is_valid_for(&from.to_string()) {
        return Ok(());
    }
    if names.is_empty() {
        let addresses: Vec<_> = addresses.iter().map(ToString::to_string).collect();
        return Err(format!("x509: certificate is valid for {}, not {from}", addresses.join(", ")));
    }

    let own = names.iter().map(|name| name.to_ascii_lowercase()).collect::<Vec<_>>();
    let found = tokio::task::spawn_blocking(move || is_one_of(from, &own, &Resolver::system())).await;
    match found {
        Ok(true) => Ok(()),
        Ok(false) => Err(format!("tls: {:?} does not match any of DNSNames {names:?}", from.to_string())),
        Err(error) => Err(error.to_string()),
    }
}

/// Whether a non-wildcard name resolves to the address, or a reverse lookup matches one of the names. All reverse
/// names count: a Kubernetes pod has one per service.
fn is_one_of(from: IpAddr, names: &[String], resolver: &Resolver) -> bool {
    let has_address = |name: &String| {
        resolver.addresses(name).is_ok_and(|found| found.iter().any(|ip| ip.to_canonical() == from))
    };
    if names.iter().filter(|name| !name.starts_with("*.")).any(has_address) {
        return true;
    }

    let fits = |found: &String| {
        names.iter().any(|name| {
            match name.strip_prefix('*').filter(|end| end.starts_with('.') && end.len() > 1) {
                Some(end) => found.len() > end.len() && found.ends_with(end),
                None => found == name,
            }
        })
    };
    resolver.names(from).is_ok_and(|found| found.iter().any(fits))
}

#[cfg(test)]
mod tests {
    use trilith_dns::testing::{Record, serve};

    use super::*;

    #[tokio::test]
    async fn addresses_and_names() {
        let info = |ips: &[&str], names: &[&str]| CertificateInfo {
            ip_addresses: ips.iter().map(|ip| ip.parse().unwrap()).collect(),
            dns_names: names.iter().map(|name| (*name).to_owned()).collect(),
            ..CertificateInfo::default()
        };
        let ours: IpAddr = "127.0.0.1".parse().unwrap();
        for good in [
            info(&[], &[]),
            info(&["10.0.0.1", "127.0.0.1"], &[]),
            info(&["10.0.0.1"], &["localhost"]),
            info(&[], &["localhost", "nowhere.invalid"]),
        ] {
            assert_eq!(check(&good, ours).await, Ok(()), "{good:?}");
        }
        check(&info(&["127.0.0.1"], &[]), "::ffff:127.0.0.1".parse().unwrap()).await.unwrap();
        for (bad, error) in [
            (info(&["10.0.0.1"], &[]), "x509: certificate is valid for 10.0.0.1, not 127.0.0.1"),
            (
                info(&["10.0.0.1"], &["*.Example", "*."]),
                "tls: \"127.0.0.1\" does not match any of DNSNames [\"*.Example\", \"*.\"]",
            ),
        ] {
            assert_eq!(check(&bad, ours).await.unwrap_err(), error);
        }
    }

    /// A pod has a name for each service, in any order.
    #[test]
    fn all_names_of_an_address_count() {
        let name = |name: &str| ("4.3.2.10.in-addr.arpa".to_owned(), Record::Name(name.to_owned()));
        let address = |name: &str, ip: &str| (name.to_owned(), Record::Address(ip.parse().unwrap()));
        let server = serve(vec![
            name("10-2-3-4.etcd-client.default.svc"),
            name("etcd-0.etcd.default.svc"),
            address("by-address.example", "10.2.3.4"),
            address("other.example", "10.2.3.5"),
        ]);
        let resolver = Resolver::with_servers(vec![server]);
        let from = "10.2.3.4".parse().unwrap();
        let fits = |name: &str| is_one_of(from, &[name.to_owned()], &resolver);
        for good in [
            "*.etcd.default.svc",
            "*.etcd-client.default.svc",
            "etcd-0.etcd.default.svc",
            "by-address.example",
        ] {
            assert!(fits(good), "{good}");
        }
        for bad in ["*.other.default.svc", "*.tcd.default.svc", "*tcd.default.svc", "*.", "other.example"] {
            assert!(!fits(bad), "{bad}");
        }
    }
}
