//! The members of the new cluster that `snapshot restore` creates. Derives their ids from the flags, exactly like
//! etcd.

use std::collections::BTreeMap;
use std::net::ToSocketAddrs;

use trilith_gocompat::quote;
use trilith_proto::ids;
use trilith_rpc::url::Url;
use trilith_state::apply::members::Member;

use crate::exit::Failure;

/// The new cluster.
#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) id: u64,
    /// The id of the member that gets the restored data directory.
    pub(super) own: u64,
    /// All members, sorted by id.
    pub(super) members: Vec<Member>,
}

impl Cluster {
    /// Creates the cluster from the flags `--name`, `--initial-cluster`, `--initial-cluster-token` and
    /// `--initial-advertise-peer-urls`.
    ///
    /// # Errors
    /// A flag is invalid, with etcd's error text.
    pub(super) fn new(
        name: &str,
        initial_cluster: &str,
        token: &str,
        advertised: &[String],
    ) -> Result<Cluster, Failure> {
        let advertised = urls(advertised.iter().map(String::as_str))?;
        let named = parse(initial_cluster)?;
        let Some(own) = named.get(name) else {
            let name = quote(name.as_bytes());
            return Err(Failure::error(format_args!(
                "couldn't find local name {name} in the initial cluster configuration"
            )));
        };

        let mut all: Vec<&String> = named.values().flatten().collect();
        let count = all.len();
        all.sort();
        all.dedup();
        if all.len() < count {
            return Err(Failure::error(format_args!("initial cluster {initial_cluster} has duplicate url")));
        }
        check_same_urls(name, own, &advertised)?;

        let mut members: Vec<Member> = named
            .iter()
            .map(|(name, peer_urls)| Member {
                id: ids::member_id(peer_urls, token, None),
                name: name.clone(),
                peer_urls: peer_urls.clone(),
                ..Member::default()
            })
            .collect();
        members.sort_by_key(|member| member.id);
        let numbers: Vec<u64> = members.iter().map(|member| member.id).collect();
        Ok(Cluster { id: ids::cluster_id(&numbers), own: ids::member_id(own, token, None), members })
    }
}

/// Parses `name=url,name=url`. A name may occur several times, once for each URL.
fn parse(text: &str) -> Result<BTreeMap<String, Vec<String>>, Failure> {
    let mut named: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for pair in text.split(',').map(str::trim).filter(|pair| !pair.is_empty()) {
        let (name, url) = pair.split_once('=').unwrap_or((pair, ""));
        named.entry(name.to_owned()).or_default().push(url);
    }
    named.into_iter().map(|(name, list)| Ok((name, urls(list.into_iter())?))).collect()
}

/// Checks that a member's advertised URLs are the same as those in `--initial-cluster`. Both lists must be sorted. A
/// host name equals its IP address.
fn check_same_urls(name: &str, own: &[String], advertised: &[String]) -> Result<(), Failure> {
    let Err(reason) = compare_urls(advertised, own) else { return Ok(()) };
    let missing = |from: &[String], list: &[String], prefix: &str| {
        let missing = from.iter().filter(|url| !list.contains(url));
        missing.map(|url| format!("{prefix}{url}")).collect::<Vec<_>>().join(",")
    };
    let named = format!("{name}=");
    let text = match missing(own, advertised, &named) {
        urls if urls.is_empty() => format!(
            "--initial-advertise-peer-urls has {} but missing from --initial-cluster={}",
            missing(advertised, own, ""),
            missing(advertised, &[], &named)
        ),
        urls => {
            let advertised = advertised.join(",");
            format!(
                "--initial-cluster has {urls} but missing from --initial-advertise-peer-urls={advertised} ({reason})"
            )
        }
    };
    Err(Failure::error(text))
}

/// Compares two lists of URLs. The error describes the first difference.
fn compare_urls(one: &[String], other: &[String]) -> Result<(), String> {
    let quoted = |list: &[String]| list.iter().map(|url| quote(url.as_bytes())).collect::<Vec<_>>().join(" ");
    if one.len() != other.len() {
        return Err(format!("len([{}]) != len([{}])", quoted(one), quoted(other)));
    }
    if one == other {
        return Ok(());
    }
    let resolved = |list: &[String]| {
        let mut urls = list.iter().map(|url| resolve(url)).collect::<Result<Vec<_>, _>>()?;
        urls.sort();
        Ok::<_, String>(urls)
    };
    match resolved(one)?.iter().zip(&resolved(other)?).find(|(one, other)| one != other) {
        Some((one, other)) => {
            Err(format!("resolved urls: {} != {}", quote(one.as_bytes()), quote(other.as_bytes())))
        }
        None => Ok(()),
    }
}

/// Replaces the host name of a URL with its IP address. As in etcd, `localhost` is kept.
fn resolve(url: &str) -> Result<String, String> {
    let Some((scheme, host)) = url.split_once("://").filter(|(scheme, _)| scheme.starts_with("http")) else {
        return Ok(url.to_owned());
    };
    if host.starts_with("localhost:") {
        return Ok(url.to_owned());
    }
    let address = host.to_socket_addrs().map(|mut found| found.next());
    match address {
        Ok(Some(address)) => Ok(format!("{scheme}://{address}")),
        Ok(None) => Err(format!("failed to resolve {} (no address)", quote(url.as_bytes()))),
        Err(error) => Err(format!("failed to resolve {} ({error})", quote(url.as_bytes()))),
    }
}

/// Checks URLs and sorts them.
fn urls<'a>(list: impl Iterator<Item = &'a str>) -> Result<Vec<String>, Failure> {
    let parsed = list.map(|url| Url::parse(url).map(|url| url.to_string()).map_err(Failure::error));
    let mut out = parsed.collect::<Result<Vec<_>, _>>()?;
    if out.is_empty() {
        return Err(Failure::error("no valid URLs given"));
    }
    out.sort();
    Ok(out)
}

#[cfg(test)]
mod tests {
    use trilith_state::apply::members;

    use super::*;

    #[test]
    fn the_case_of_a_scheme_does_not_matter() {
        let urls = ["Http://localhost:2380".to_owned()];
        let cluster =
            Cluster::new("default", "default=HTTP://localhost:2380,", "etcd-cluster", &urls).unwrap();
        assert_eq!(
            (cluster.own, &*cluster.members[0].peer_urls[0]),
            (0x8e9e_05c5_2164_694d, "http://localhost:2380")
        );
    }

    #[test]
    fn the_members_of_a_default_restore_are_etcds() {
        let urls = ["http://localhost:2380".to_owned()];
        let cluster =
            Cluster::new("default", "default=http://localhost:2380", "etcd-cluster", &urls).unwrap();
        assert_eq!((cluster.own, cluster.id), (0x8e9e_05c5_2164_694d, 0xcdf8_1819_4e3a_8c32));
        assert_eq!(
            String::from_utf8(members::encode(&cluster.members[0])).unwrap(),
            r#"{"id":10276657743932975437,"peerURLs":["http://localhost:2380"],"name":"default"}"#
        );
    }

    #[test]
    fn invalid_flags_have_etcds_errors() {
        let urls = |url: &str| [url.to_owned()];
        for (name, all, own, text) in [
            (
                "x",
                "a=http://b:1",
                "http://b:1",
                "couldn't find local name \"x\" in the initial cluster configuration",
            ),
            ("a", "a=", "http://b:1", "URL scheme must be http, https, unix, or unixs: "),
            ("a", "a=ftp://b:1", "http://b:1", "URL scheme must be http, https, unix, or unixs: ftp://b:1"),
            ("a", "a=http://b", "http://b:1", "URL address does not have the form \"host:port\": http://b"),
            ("a", "a=http://b:1/c", "http://b:1", "URL must not contain a path: http://b:1/c"),
            (
                "a",
                "a=http://b:1,c=http://b:1",
                "http://b:1",
                "initial cluster a=http://b:1,c=http://b:1 has duplicate url",
            ),
            (
                "a",
                "a=http://127.0.0.1:1",
                "http://127.0.0.1:2",
                "--initial-cluster has a=http://127.0.0.1:1 but missing from \
                 --initial-advertise-peer-urls=http://127.0.0.1:2 \
                 (resolved urls: \"http://127.0.0.1:2\" != \"http://127.0.0.1:1\")",
            ),
            (
                "a",
                "a=http://b:1,a=http://b:2",
                "http://b:1",
                "--initial-cluster has a=http://b:2 but missing from --initial-advertise-peer-urls=http://b:1 \
                 (len([\"http://b:1\"]) != len([\"http://b:1\" \"http://b:2\"]))",
            ),
        ] {
            let failure = Cluster::new(name, all, "t", &urls(own)).unwrap_err();
            assert_eq!((failure.code, failure.text.as_str()), (1, text));
        }
    }

    #[test]
    fn members_are_sorted_by_id() {
        let urls = ["http://h:1".to_owned()];
        let cluster = Cluster::new("a", "a=http://h:1,b=http://h:2,c=http://h:3", "t", &urls).unwrap();
        assert!(cluster.members.is_sorted_by_key(|member| member.id));
        assert_eq!(cluster.members.len(), 3);
        let own = cluster.members.iter().find(|member| member.id == cluster.own).unwrap();
        assert_eq!(own.name, "a");
    }
}
