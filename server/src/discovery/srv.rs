//! Finds the members of a new cluster in the SRV records `_etcd-server-ssl._tcp` and `_etcd-server._tcp` of a domain.
//!
//! A record belongs to this member if its target has the address of one of the member's peer URLs. It then gets the
//! member's name; other records get numbers as names. The lookups block.

use std::net::SocketAddr;

use trilith_dns::{LookupError, Resolver};
use trilith_rpc::url::{self, Url};

use super::{Members, format_cluster};
use crate::config::discovery::Srv;
use crate::config::parse_cluster;

/// Why the records do not yield a cluster. The messages are etcd's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SrvError {
    /// The host in one of this member's own URLs has no address.
    #[error("error setting up initial cluster: {0}")]
    Own(LookupError),
    /// There are no usable records, neither for the service with TLS nor for the one without.
    #[error("error setting up initial cluster: {0}")]
    NotFound(String),
    /// The records contain invalid or duplicate URLs.
    #[error("error setting up initial cluster: {0}")]
    Bad(String),
    /// This member is not among them.
    #[error("error setting up initial cluster: cannot find local etcd member {0:?} in SRV records")]
    NotListed(String),
    /// No record has one of this member's URLs.
    #[error("--initial-advertise-peer-urls has {missing} but missing from --initial-cluster={listed}")]
    UrlNotListed {
        /// The URLs without a record.
        missing: String,
        /// The records, as a list of members.
        listed: String,
    },
}

/// Looks up the cluster in a domain's records. `name` and `advertised` are this member's name and peer URLs.
///
/// # Errors
/// There are no records, or they do not match this member.
pub fn cluster_from_srv(
    resolver: &Resolver,
    srv: &Srv,
    name: &str,
    advertised: &[Url],
) -> Result<Members, SrvError> {
    let mut own = Vec::new();
    for url in advertised {
        let Some((host, port)) = url.host_port() else { continue };
        let address = address_of(resolver, host, port).map_err(SrvError::Own)?;
        own.push((address, url));
    }

    let members = members_of(resolver, srv, name, &own)?;
    check(resolver, &members, name, &own)?;
    Ok(members)
}

/// Looks up the cluster for a proxy, which is not among its members.
pub(crate) fn listed_members(resolver: &Resolver, srv: &Srv) -> Result<Members, SrvError> {
    members_of(resolver, srv, "", &[])
}

/// The members in the records. The one at an address in `own` gets `name`.
fn members_of(
    resolver: &Resolver,
    srv: &Srv,
    name: &str,
    own: &[(SocketAddr, &Url)],
) -> Result<Members, SrvError> {
    let advertised: Vec<Url> = own.iter().map(|(_, url)| (*url).clone()).collect();
    let mut listed = Vec::new();
    let mut errors = Vec::new();
    for (scheme, service) in [("https", "etcd-server-ssl"), ("http", "etcd-server")] {
        let suffix = if srv.service_name.is_empty() { "" } else { "-" };
        let service = format!("{service}{suffix}{}", srv.service_name);
        let outcome = service_members(resolver, srv, name, own, scheme, &service);
        let (found, error) = match outcome {
            Ok(found) => (found, None),
            Err(error) => {
                (Vec::new(), Some(format!("error querying DNS SRV records for _{service} {error}")))
            }
        };
        listed.extend(found);
        let (cluster, urls) = (listed.join(","), url::join(&advertised));
        log::info!(
            "service-scheme" = scheme, "service-name" = service.as_str(), "server-name" = name,
            "discovery-srv" = srv.domain.as_str(), "advertise-peer-urls" = urls.as_str(),
            "found-cluster" = cluster.as_str(), error = error.as_deref().unwrap_or_default();
            "get cluster for {} SRV", if scheme == "https" { "etcd-server-ssl" } else { "etcd-server" }
        );
        errors.extend(error);
    }

    if !errors.is_empty() {
        let error = errors.join("\n");
        log::warn!(error = error.as_str(); "failed to resolve during SRV discovery");
    }
    if listed.is_empty() {
        return Err(SrvError::NotFound(errors.join("\n")));
    }
    for node in &listed {
        log::info!(node = node.as_str(); "got bootstrap from DNS for etcd-server");
    }

    parse_cluster(&listed.join(",")).map_err(SrvError::Bad)
}

/// Returns `name=url` for each record of one service.
fn service_members(
    resolver: &Resolver,
    srv: &Srv,
    name: &str,
    own: &[(SocketAddr, &Url)],
    scheme: &str,
    service: &str,
) -> Result<Vec<String>, String> {
    let records = resolver.srv(service, &srv.domain).map_err(|error| error.to_string())?;
    let mut found = Vec::new();
    let mut last_error = None;
    let mut others = 0;
    for record in records {
        let host_port = format!("{}:{}", record.target, record.port);
        let address = match address_of(resolver, &record.target, record.port) {
            Ok(address) => address,
            Err(error) => {
                last_error = Some(error.to_string());
                continue;
            }
        };

        let mine = own.iter().find(|(own, _)| *own == address).map(|(_, url)| *url);
        match mine {
            Some(url) if url.scheme != scheme => {
                last_error = Some(format!(
                    "bootstrap at {scheme}://{host_port} from DNS for {service} has scheme mismatch with \
                     expected peer {url}"
                ));
            }
            Some(_) => found.push(format!("{name}={scheme}://{host_port}")),
            None => {
                found.push(format!("{others}={scheme}://{host_port}"));
                others += 1;
            }
        }
    }

    match last_error {
        Some(error) if found.is_empty() => Err(error),
        _ => Ok(found),
    }
}

/// Checks that the cluster contains this member with all its URLs, and no URL twice.
fn check(
    resolver: &Resolver,
    members: &Members,
    name: &str,
    own: &[(SocketAddr, &Url)],
) -> Result<(), SrvError> {
    let Some((_, mine)) = members.iter().find(|(other, _)| other == name) else {
        return Err(SrvError::NotListed(name.to_owned()));
    };

    let mut urls: Vec<&Url> = members.iter().flat_map(|(_, urls)| urls).collect();
    let count = urls.len();
    urls.sort();
    urls.dedup();
    if urls.len() < count {
        return Err(SrvError::Bad(format!("initial cluster {} has duplicate url", format_cluster(members))));
    }

    let mut listed = Vec::new();
    for url in mine {
        if let Some((host, port)) = url.host_port() {
            listed.push(address_of(resolver, host, port).map_err(SrvError::Own)?);
        }
    }
    let missing: Vec<String> =
        own.iter().filter(|(address, _)| !listed.contains(address)).map(|(_, url)| url.to_string()).collect();
    if missing.is_empty() {
        return Ok(());
    }
    Err(SrvError::UrlNotListed { missing: missing.join(","), listed: format_cluster(members) })
}

/// The first address of a host, to which a connection would go.
fn address_of(resolver: &Resolver, host: &str, port: u16) -> Result<SocketAddr, LookupError> {
    let addresses = resolver.addresses(host)?;
    let first = addresses.first().ok_or_else(|| LookupError::BadName { name: host.to_owned() })?;
    Ok(SocketAddr::new(*first, port))
}

#[cfg(test)]
mod tests {
    use trilith_dns::testing::{Record, serve};

    use super::*;

    const DOMAIN: &str = "example.com";

    fn record(service: &str, port: u16, target: &str) -> (String, Record) {
        (format!("_{service}._tcp.{DOMAIN}"), Record::Srv(0, 0, port, target.to_owned()))
    }

    fn host(name: &str, ip: &str) -> (String, Record) {
        (name.to_owned(), Record::Address(ip.parse().unwrap()))
    }

    fn zone(mut records: Vec<(String, Record)>) -> Resolver {
        records.extend([
            host("a.example.com", "10.0.0.1"),
            host("b.example.com", "10.0.0.2"),
            host("c.example.com", "10.0.0.3"),
        ]);
        Resolver::with_servers(vec![serve(records)])
    }

    fn discover(resolver: &Resolver, service_name: &str, name: &str, urls: &str) -> Result<String, String> {
        let srv = Srv { domain: DOMAIN.to_owned(), service_name: service_name.to_owned() };
        let found = cluster_from_srv(resolver, &srv, name, &url::parse_list(urls).unwrap());
        found.map(|members| format_cluster(&members)).map_err(|error| error.to_string())
    }

    #[test]
    fn a_member_finds_itself_by_its_address() {
        let resolver = zone(vec![
            record("etcd-server", 2380, "a.example.com"),
            record("etcd-server", 2380, "b.example.com"),
            record("etcd-server", 2381, "a.example.com"),
        ]);
        // The member finds itself by name and by address. The numbers of the others depend on the order of the
        // records.
        for urls in ["http://a.example.com:2380", "http://10.0.0.1:2380"] {
            let found = discover(&resolver, "", "me", urls).unwrap();
            assert!(found.contains("me=http://a.example.com:2380"), "{found}");
            let others =
                found.split(',').filter_map(|part| part.split_once('=')).filter(|(name, _)| *name != "me");
            let (names, mut urls): (Vec<_>, Vec<_>) = others.unzip();
            urls.sort_unstable();
            assert_eq!(names, ["0", "1"]);
            assert_eq!(urls, ["http://a.example.com:2381", "http://b.example.com:2380"]);
        }
        let both = discover(&resolver, "", "me", "http://10.0.0.1:2380,http://10.0.0.1:2381").unwrap();
        assert_eq!(
            both,
            "0=http://b.example.com:2380,me=http://a.example.com:2380,me=http://a.example.com:2381"
        );
    }

    #[test]
    fn the_service_suffix_applies_with_and_without_tls() {
        let resolver = zone(vec![
            record("etcd-server-ssl-x", 1, "a.example.com"),
            record("etcd-server-x", 2, "b.example.com"),
        ]);
        let found = discover(&resolver, "x", "me", "https://10.0.0.1:1").unwrap();
        assert_eq!(found, "0=http://b.example.com:2,me=https://a.example.com:1");
        let error = discover(&resolver, "", "me", "https://10.0.0.1:1").unwrap_err();
        assert!(
            error.starts_with(
                "error setting up initial cluster: error querying DNS SRV records for _etcd-server-ssl lookup \
                 _etcd-server-ssl._tcp.example.com on 127.0.0.1:"
            ) && error.contains(
                ": no such host\nerror querying DNS SRV records for _etcd-server lookup _etcd-server._tcp"
            ),
            "{error}"
        );
    }

    #[test]
    fn mismatched_records_are_refused() {
        let resolver = zone(vec![
            record("etcd-server", 1, "a.example.com"),
            record("etcd-server", 1, "gone.example.com"),
            record("etcd-server", 2, "b.example.com"),
        ]);
        for (urls, error) in [
            (
                "http://c.example.com:1",
                "error setting up initial cluster: cannot find local etcd member \"me\" in SRV records",
            ),
            (
                "https://a.example.com:1",
                "error setting up initial cluster: cannot find local etcd member \"me\" in SRV records",
            ),
            (
                "http://10.0.0.1:1,http://10.0.0.1:9",
                "--initial-advertise-peer-urls has http://10.0.0.1:9 but missing from \
                 --initial-cluster=0=http://b.example.com:2,me=http://a.example.com:1",
            ),
        ] {
            assert_eq!(discover(&resolver, "", "me", urls).unwrap_err(), error);
        }
        let error = discover(&resolver, "", "me", "http://gone.example.com:1").unwrap_err();
        assert!(
            error.starts_with("error setting up initial cluster: lookup gone.example.com on "),
            "{error}"
        );
        let alone = zone(vec![record("etcd-server", 1, "a.example.com")]);
        let error = discover(&alone, "", "me", "https://a.example.com:1").unwrap_err();
        assert!(
            error.ends_with(
                "bootstrap at http://a.example.com:1 from DNS for etcd-server has scheme mismatch with expected peer \
                 https://a.example.com:1"
            ),
            "{error}"
        );
    }
}
