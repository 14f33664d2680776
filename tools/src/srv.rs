//! Finds endpoints by DNS SRV records. The lookups block the calling thread.

use trilith_dns::Resolver;

use crate::exit::Failure;
use crate::terminal::print_err;

/// Looks up a cluster's endpoints, those with TLS first. Without `insecure`, only those with TLS are returned. A
/// non-empty `service_name` is appended to the names of the services.
///
/// # Errors
/// Code 1: there are no such records.
pub(crate) fn endpoints(
    resolver: &Resolver,
    domain: &str,
    service_name: &str,
    insecure: bool,
) -> Result<Vec<String>, Failure> {
    let found = resolver.endpoints(domain, service_name).map_err(Failure::error)?;
    let (accepted, ignored): (Vec<_>, Vec<_>) =
        found.iter().partition(|endpoint| endpoint.secure || insecure);
    for endpoint in ignored {
        print_err(format_args!("ignoring discovered insecure endpoint \"{endpoint}\""));
    }
    Ok(accepted.iter().map(ToString::to_string).collect())
}

#[cfg(test)]
mod tests {
    use trilith_dns::testing::{Record, serve};

    use super::*;

    #[test]
    fn records_are_endpoints() {
        let record = |service: &str, priority, port, target: &str| {
            (format!("_{service}._tcp.example.com"), Record::Srv(priority, 0, port, target.to_owned()))
        };
        let server = serve(vec![
            record("etcd-client", 1, 2379, "a.example.com"),
            record("etcd-client", 0, 2380, "b.example.com"),
            record("etcd-client-ssl", 0, 2381, "c.example.com"),
            record("etcd-client-x", 0, 2382, "d.example.com"),
        ]);
        let resolver = Resolver::with_servers(vec![server]);
        assert_eq!(
            endpoints(&resolver, "example.com", "", true).unwrap(),
            ["https://c.example.com.:2381", "http://b.example.com.:2380", "http://a.example.com.:2379"]
        );
        assert_eq!(endpoints(&resolver, "example.com", "", false).unwrap(), ["https://c.example.com.:2381"]);
        assert_eq!(endpoints(&resolver, "example.com", "x", true).unwrap(), ["http://d.example.com.:2382"]);
        assert!(endpoints(&resolver, "example.com", "x", false).unwrap().is_empty());
        let failure = endpoints(&resolver, "example.org", "", true).unwrap_err();
        assert_eq!(
            (failure.code, failure.text),
            (
                1,
                format!(
                    "dns lookup errors: lookup _etcd-client-ssl._tcp.example.org on {server}: no such host and lookup \
                     _etcd-client._tcp.example.org on {server}: no such host"
                )
            )
        );
    }
}
