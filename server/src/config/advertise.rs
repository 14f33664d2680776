//! Flags with the URLs that a member advertises to peers and clients.

use std::net::IpAddr;

use trilith_rpc::url::{self, Url};

use super::flags::{Flags, Note};
use super::table::flag;
use super::v2::may_be_proxy;

const PEER_FLAG: &str = "initial-advertise-peer-urls";
const CLIENT_FLAG: &str = "advertise-client-urls";

/// Finds the address by which other machines reach this one. The error says why there is none.
pub type DefaultHost = fn() -> Result<IpAddr, String>;

/// Parses the URLs that are advertised to peers and to clients, in that order. `listeners` has the same order.
///
/// A member that listens on 0.0.0.0 advertises the machine's address instead of the default `localhost`, as in etcd.
/// An exception is an --initial-cluster that lists this member at `localhost`: it keeps working as written.
pub(super) fn read(
    flags: &mut Flags,
    name: &str,
    listeners: [&[Url]; 2],
    default_host: DefaultHost,
) -> Result<[Vec<Url>; 2], String> {
    let mut advertised = [urls(flags, PEER_FLAG)?, urls(flags, CLIENT_FLAG)?];

    let own = format!("{name}={}", default_of(PEER_FLAG));
    let members = if lists_cluster(flags) { flags.string("initial-cluster") } else { Default::default() };
    let is_listed = members.split(',').any(|member| member.trim() == own);

    for ((flag, urls), listeners) in [PEER_FLAG, CLIENT_FLAG].into_iter().zip(&mut advertised).zip(listeners)
    {
        let listener = listeners.first().and_then(Url::host_port);
        let Some(("0.0.0.0", port)) = listener else { continue };
        if url::join(urls) != default_of(flag) || (flag == PEER_FLAG && is_listed) {
            continue;
        }

        match default_host() {
            Ok(host) => {
                let host = if host.is_ipv6() { format!("[{host}]") } else { host.to_string() };
                urls[0].address = format!("{host}:{port}");
                flags.notes.push(Note::DefaultHost { flag, host });
            }
            Err(error) => flags.notes.push(Note::NoDefaultHost { flag, error }),
        }
    }
    Ok(advertised)
}

/// Refuses a member that listens on its own client URLs, and would advertise the default ones.
pub(super) fn check_client_urls(flags: &Flags) -> Result<(), String> {
    if flags.is_set("listen-client-urls") && !flags.is_set(CLIENT_FLAG) && !may_be_proxy(flags) {
        return Err(
            "--advertise-client-urls is required when --listen-client-urls is set explicitly".to_owned()
        );
    }
    Ok(())
}

/// Whether --initial-cluster is set to something other than its default. The sample configurations of packages set
/// it to the default, and etcd then creates a cluster of this member alone, whatever its name is.
pub(super) fn lists_cluster(flags: &Flags) -> bool {
    flags.is_set("initial-cluster") && flags.string("initial-cluster") != default_of("initial-cluster")
}

fn default_of(name: &str) -> &'static str {
    flag(name).map_or("", |row| row.default)
}

fn urls(flags: &Flags, flag: &str) -> Result<Vec<Url>, String> {
    let urls = url::parse_list(flags.string(flag)).map_err(|error| format!("--{flag}: {error}"))?;
    match urls.iter().find(|url| url.host_port().is_some_and(|(host, _)| host.is_empty())) {
        Some(bad) => {
            let all = url::join(&urls);
            Err(format!("--{flag} {all:?} must be \"host:port\" (unexpected empty host ({bad}))"))
        }
        None => Ok(urls),
    }
}
