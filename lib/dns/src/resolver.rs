//! Lookups: tries each search domain and each name server in turn, and extracts the records from the response.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use simple_dns::TYPE;
use simple_dns::rdata::RData;

use crate::exchange;
use crate::srv::{Srv, by_priority_and_weight};

/// Why a lookup failed. The messages are those of Go's resolver.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    /// The name has no such records.
    #[error("lookup {name} on {server}: no such host")]
    NoSuchHost {
        /// The name in the query.
        name: String,
        /// The server that answered.
        server: SocketAddr,
    },
    /// A server answered with an error or with a malformed message.
    #[error("lookup {name} on {server}: server misbehaving")]
    Misbehaving {
        /// The name in the query.
        name: String,
        /// The last server that was queried.
        server: SocketAddr,
    },
    /// No server could be reached, or none answered in time.
    #[error("lookup {name} on {server}: {reason}")]
    Unreachable {
        /// The name in the query.
        name: String,
        /// The last server that was queried.
        server: SocketAddr,
        /// `i/o timeout`, or the operating system's error.
        reason: String,
    },
    /// The name is not valid in DNS, so no query was sent.
    #[error("lookup {name}: no such host")]
    BadName {
        /// The name as the caller gave it, or with a search domain.
        name: String,
    },
}

/// The resolver's configuration. Its methods perform lookups.
#[derive(Debug, Clone)]
pub struct Resolver {
    pub(crate) servers: Vec<SocketAddr>,
    /// The domains to append to short names.
    pub(crate) search: Vec<String>,
    /// Names with at least this many dots are tried without a search domain first.
    pub(crate) ndots: usize,
    /// The limit for one query to one server.
    pub(crate) timeout: Duration,
    /// How often each server is queried.
    pub(crate) attempts: usize,
    /// The entries of `/etc/hosts`, with names in lower case.
    pub(crate) hosts: Vec<(String, IpAddr)>,
}

impl Resolver {
    /// A resolver that only queries these servers: it has no search domains and ignores `/etc/hosts`. `servers` must
    /// not be empty.
    pub fn with_servers(servers: Vec<SocketAddr>) -> Resolver {
        assert!(!servers.is_empty(), "a resolver needs at least one server");
        Resolver {
            servers,
            search: Vec::new(),
            ndots: 1,
            timeout: Duration::from_secs(5),
            attempts: 2,
            hosts: Vec::new(),
        }
    }

    /// Changes the limit for one query to one server.
    pub fn with_timeout(self, timeout: Duration) -> Resolver {
        Resolver { timeout, ..self }
    }

    /// Looks up the instances of `_SERVICE._tcp.DOMAIN`. They are sorted by priority; within a priority, the order is
    /// random and weighted.
    ///
    /// # Errors
    /// There are no such records, or no server answers.
    pub fn srv(&self, service: &str, domain: &str) -> Result<Vec<Srv>, LookupError> {
        let name = format!("_{service}._tcp.{domain}");
        let found = self.lookup(&name, TYPE::SRV, |data| match data {
            RData::SRV(srv) => Some(Srv {
                priority: srv.priority,
                weight: srv.weight,
                port: srv.port,
                target: srv.target.to_string(),
            })
            .filter(|srv| is_host(&srv.target)),
            _ => None,
        })?;
        Ok(by_priority_and_weight(found, |bound| random() % bound))
    }

    /// Looks up the addresses of a host, IPv4 first. An IP address is returned as it is. `/etc/hosts` takes precedence
    /// over DNS.
    ///
    /// # Errors
    /// The host has no address, or no server answers.
    pub fn addresses(&self, host: &str) -> Result<Vec<IpAddr>, LookupError> {
        if let Ok(address) = host.parse() {
            return Ok(vec![address]);
        }

        let plain = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
        let mut local: Vec<IpAddr> =
            self.hosts.iter().filter(|(name, _)| *name == plain).map(|(_, address)| *address).collect();
        if local.is_empty() && plain == "localhost" {
            local.push(Ipv4Addr::LOCALHOST.into());
        }
        if !local.is_empty() {
            local.sort_by_key(IpAddr::is_ipv6);
            return Ok(local);
        }

        let v4 = self.lookup(host, TYPE::A, |data| match data {
            RData::A(a) => Some(IpAddr::from(a.address.to_be_bytes())),
            _ => None,
        });
        let v6 = self.lookup(host, TYPE::AAAA, |data| match data {
            RData::AAAA(a) => Some(IpAddr::from(a.address.to_be_bytes())),
            _ => None,
        });
        match (v4, v6) {
            (Ok(v4), v6) => Ok(v4.into_iter().chain(v6.unwrap_or_default()).collect()),
            (Err(_), Ok(v6)) => Ok(v6),
            (Err(error), Err(_)) => Err(error),
        }
    }

    /// Looks up all names of an address, in lower case. `/etc/hosts` takes precedence over DNS.
    ///
    /// # Errors
    /// The address has no name, or no server answers.
    pub fn names(&self, address: IpAddr) -> Result<Vec<String>, LookupError> {
        let local = self.hosts.iter().filter(|(_, other)| *other == address);
        let local: Vec<String> = local.map(|(name, _)| name.clone()).collect();
        if !local.is_empty() {
            return Ok(local);
        }
        self.lookup(&reverse_name(address), TYPE::PTR, |data| match data {
            RData::PTR(name) => Some(name.0.to_string().to_ascii_lowercase()).filter(|name| is_host(name)),
            _ => None,
        })
    }

    /// Looks up a name with and without the search domains. Returns the first records that are found.
    pub(crate) fn lookup<T>(
        &self,
        name: &str,
        kind: TYPE,
        extract: impl Fn(&RData<'_>) -> Option<T>,
    ) -> Result<Vec<T>, LookupError> {
        let mut first_error = None;
        for full in self.candidates(name) {
            match self.query_servers(&full, kind, &extract) {
                Ok(found) => return Ok(found),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or_else(|| LookupError::BadName { name: name.to_owned() }))
    }

    /// The full names to query, in order.
    pub(crate) fn candidates(&self, name: &str) -> Vec<String> {
        let Some(short) = Some(name).filter(|name| !name.ends_with('.')) else {
            return vec![name.to_owned()];
        };
        let mut names: Vec<String> = self.search.iter().map(|suffix| format!("{short}.{suffix}")).collect();
        let at = if short.matches('.').count() >= self.ndots { 0 } else { names.len() };
        names.insert(at, short.to_owned());
        names
    }

    /// Queries the servers in turn until one responds without an error. A response without records is final.
    fn query_servers<T>(
        &self,
        name: &str,
        kind: TYPE,
        extract: impl Fn(&RData<'_>) -> Option<T>,
    ) -> Result<Vec<T>, LookupError> {
        let mut last_error = LookupError::BadName { name: name.to_owned() };
        let Some(question) = exchange::encode_query(random() as u16, name, kind) else {
            return Err(last_error);
        };

        for _ in 0..self.attempts {
            for &server in &self.servers {
                match exchange::query(&question, server, self.timeout, &extract) {
                    Ok(Some(found)) if !found.is_empty() => return Ok(found),
                    Ok(Some(_)) => return Err(LookupError::NoSuchHost { name: name.to_owned(), server }),
                    Ok(None) => last_error = LookupError::Misbehaving { name: name.to_owned(), server },
                    Err(error) => {
                        let reason = match error.kind() {
                            std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut => {
                                "i/o timeout".to_owned()
                            }
                            _ => error.to_string(),
                        };
                        last_error = LookupError::Unreachable { name: name.to_owned(), server, reason };
                    }
                }
            }
        }
        Err(last_error)
    }
}

/// The domain name for reverse lookups of an address.
fn reverse_name(address: IpAddr) -> String {
    match address {
        IpAddr::V4(v4) => {
            let [a, b, c, d] = v4.octets();
            format!("{d}.{c}.{b}.{a}.in-addr.arpa.")
        }
        IpAddr::V6(v6) => {
            let digits = v6.octets().into_iter().rev().flat_map(|byte| [byte & 15, byte >> 4]);
            digits.map(|digit| format!("{digit:x}.")).collect::<String>() + "ip6.arpa."
        }
    }
}

/// Whether a name from a record can be used as the host of a URL. Other records are ignored.
fn is_host(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= 253
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'))
}

/// An unpredictable number: other hosts must not be able to guess the ids of queries.
fn random() -> u64 {
    RandomState::new().hash_one(std::process::id())
}
