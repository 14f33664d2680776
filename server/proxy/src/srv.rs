//! Finds a cluster's client endpoints in DNS, for `etcd gateway` and `etcd grpc-proxy`.

use trilith_dns::{Endpoint, Resolver};
use trilith_gocompat::pflag::FlagSet;
use trilith_net::tcp;

/// The SRV records to look up.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Lookup {
    /// The domain whose records name the endpoints; empty for none.
    pub(crate) domain: String,
    pub(crate) suffix: String,
    /// Accept records without TLS, and do not probe the endpoints.
    pub(crate) insecure: bool,
    pub(crate) ca_file: String,
}

impl Lookup {
    /// Reads the discovery flags. The commands differ in the name of the flag for the CA file.
    pub(crate) fn read(values: &FlagSet, ca_flag: &str) -> Lookup {
        Lookup {
            domain: values.string("discovery-srv").to_owned(),
            suffix: values.string("discovery-srv-name").to_owned(),
            insecure: values.bool("insecure-discovery"),
            ca_file: values.string(ca_flag).to_owned(),
        }
    }
}

/// Looks up the endpoints in DNS if --discovery-srv is set. Without --insecure-discovery, keeps only the TLS
/// endpoints that accept a connection.
pub(crate) async fn discover(lookup: &Lookup, resolver: &Resolver) -> Result<Vec<Endpoint>, String> {
    let domain = lookup.domain.as_str();
    if domain.is_empty() {
        return Ok(Vec::new());
    }
    let found = resolver.endpoints(domain, &lookup.suffix);
    let found = found.map_err(|error| error.to_string())?;
    log::info!("srv-server" = domain, endpoints = list(&found).as_str(); "discovered cluster from SRV");
    if lookup.insecure {
        return Ok(found);
    }
    if !lookup.ca_file.is_empty()
        && let Err(error) = std::fs::File::open(&lookup.ca_file)
    {
        log::warn!("srv-server" = domain, error:%; "failed to validate discovered endpoints");
        return Ok(Vec::new());
    }
    let mut valid = Vec::new();
    for endpoint in found {
        let reason = match endpoint.secure {
            true => tcp::connect((&endpoint.srv.target, endpoint.srv.port), None).await.err(),
            false => Some(std::io::Error::other("it is insecure")),
        };
        match reason {
            None => valid.push(endpoint),
            Some(error) => log::warn!("srv-server" = domain, endpoint:%, error:%;
                "failed to validate discovered endpoints"),
        }
    }
    log::info!("srv-server" = domain, endpoints = list(&valid).as_str();
        "using validated discovered SRV endpoints");
    Ok(valid)
}

fn list(endpoints: &[Endpoint]) -> String {
    endpoints.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}
