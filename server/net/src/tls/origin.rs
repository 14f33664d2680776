//! Checks that a peer's certificate matches the source address of its connection.
//!
//! A certificate without IP addresses and DNS names matches every address. DNS lookups run on blocking threads.

use std::future::ready;
use std::net::IpAddr;
use std::pin::pin;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::timeout;
use trilith_tls::CertificateInfo;

use crate::lookup;
use crate::tcp::HEAD_START;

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
    let has_address = move |name: String| async move { lookup::has_address(&name, from).await };
    match is_one_of(&own, has_address, lookup::names(from)).await {
        true => Ok(()),
        false => Err(format!("tls: {:?} does not match any of DNSNames {names:?}", from.to_string())),
    }
}

/// Whether a non-wildcard name resolves to the address, or a reverse lookup matches one of the names.
async fn is_one_of<F: Future<Output = bool>>(
    names: &[String],
    has_address: impl Fn(String) -> F,
    reverse_lookup: impl Future<Output = Vec<String>>,
) -> bool {
    let lookups = FuturesUnordered::new();
    for name in names.iter().filter(|name| !name.starts_with("*.")) {
        lookups.push(has_address(name.clone()));
    }
    let mut by_address = pin!(lookups.any(ready));
    let mut by_name = pin!(async { has_match(names, &reverse_lookup.await) });

    // A name that is slow to fail must not use up the time of the handshake.
    match timeout(HEAD_START, &mut by_address).await {
        Ok(is_found) => is_found || by_name.await,
        Err(_) => tokio::select! {
            is_found = &mut by_address => is_found || by_name.await,
            is_found = &mut by_name => is_found || by_address.await,
        },
    }
}

/// All reverse names count: a Kubernetes pod has one per service.
fn has_match(names: &[String], reverse_names: &[String]) -> bool {
    let fits = |found: &String| {
        names.iter().any(|name| {
            match name.strip_prefix('*').filter(|end| end.starts_with('.') && end.len() > 1) {
                Some(end) => found.len() > end.len() && found.ends_with(end),
                None => found == name,
            }
        })
    };
    reverse_names.iter().any(fits)
}

#[cfg(test)]
mod tests {
    use trilith_dns::Resolver;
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
    #[tokio::test]
    async fn all_names_of_an_address_count() {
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
        let has_address =
            |name: String| ready(resolver.addresses(&name).is_ok_and(|found| found.contains(&from)));
        let fits = async |name: &str| {
            is_one_of(&[name.to_owned()], &has_address, async { resolver.names(from).unwrap() }).await
        };
        for good in [
            "*.etcd.default.svc",
            "*.etcd-client.default.svc",
            "etcd-0.etcd.default.svc",
            "by-address.example",
        ] {
            assert!(fits(good).await, "{good}");
        }
        for bad in ["*.other.default.svc", "*.tcd.default.svc", "*tcd.default.svc", "*.", "other.example"] {
            assert!(!fits(bad).await, "{bad}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_whose_lookup_hangs_hides_no_other() {
        let has_address = async |name: String| name == "own.example" || std::future::pending().await;
        for other in ["own.example", "*.etcd.svc"] {
            let names = ["silent.example".to_owned(), other.to_owned()];
            assert!(is_one_of(&names, &has_address, ready(vec!["m1.etcd.svc".to_owned()])).await);
        }
    }
}
