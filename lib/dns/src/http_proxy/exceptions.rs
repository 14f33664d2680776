//! The targets that need no proxy: this machine, and those in `NO_PROXY`. Names are never resolved for the comparison.

use std::net::IpAddr;

/// The items of `NO_PROXY`, each with the port that it is limited to.
pub(super) struct Exceptions(Vec<(Hosts, Option<u16>)>);

enum Hosts {
    All,
    /// An address, and the number of its leading bits that must match.
    Network(IpAddr, u32),
    /// A name and its subdomains.
    Domain(String),
    /// Only the subdomains. The string begins with a dot.
    Subdomains(String),
}

impl Exceptions {
    /// Parses a comma-separated list. Invalid items match nothing.
    pub(super) fn parse(list: &str) -> Exceptions {
        Exceptions(list.to_ascii_lowercase().split(',').filter_map(|item| parse_item(item.trim())).collect())
    }

    pub(super) fn contains(&self, host: &str, port: u16) -> bool {
        let name = host.to_ascii_lowercase();
        let ip = host.parse::<IpAddr>().ok().map(|ip| ip.to_canonical());
        if name.is_empty() || name == "localhost" || ip.is_some_and(|ip| ip.is_loopback()) {
            return true;
        }

        let for_port = self.0.iter().filter(|(_, only)| only.is_none_or(|only| only == port));
        for_port.map(|(hosts, _)| hosts).any(|hosts| match (hosts, ip) {
            (Hosts::All, _) => true,
            (Hosts::Network(network, bits), Some(ip)) => common_bits(*network, ip) >= Some(*bits),
            (Hosts::Domain(domain), None) => {
                name.strip_suffix(domain.as_str()).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
            }
            (Hosts::Subdomains(suffix), None) => name.ends_with(suffix.as_str()),
            _ => false,
        })
    }
}

fn parse_item(item: &str) -> Option<(Hosts, Option<u16>)> {
    if item == "*" {
        return Some((Hosts::All, None));
    }
    if let Some((network, bits)) = item.split_once('/') {
        return Some((Hosts::Network(network.parse().ok()?, bits.parse().ok()?), None));
    }

    let (host, port) = split_port(item).filter(|(host, _)| !host.is_empty())?;
    let hosts = match host.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        Ok(ip) => Hosts::Network(ip, if ip.is_ipv4() { 32 } else { 128 }),
        Err(_) if host.starts_with("*.") => Hosts::Subdomains(host[1..].to_owned()),
        Err(_) if host.starts_with('.') => Hosts::Subdomains(host.to_owned()),
        Err(_) => Hosts::Domain(host.to_owned()),
    };
    Some((hosts, port))
}

/// The number of equal leading bits. None for addresses of different families.
fn common_bits(one: IpAddr, other: IpAddr) -> Option<u32> {
    match (one, other) {
        (IpAddr::V4(one), IpAddr::V4(other)) => Some((one.to_bits() ^ other.to_bits()).leading_zeros()),
        (IpAddr::V6(one), IpAddr::V6(other)) => Some((one.to_bits() ^ other.to_bits()).leading_zeros()),
        _ => None,
    }
}

/// Splits an address into its host, without brackets, and its optional port. None if the port is invalid.
pub(super) fn split_port(address: &str) -> Option<(&str, Option<u16>)> {
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if host.ends_with(']') || !host.contains(':') => (host, Some(port.parse().ok()?)),
        _ => (address, None),
    };
    Some((host.trim_start_matches('[').trim_end_matches(']'), port))
}
