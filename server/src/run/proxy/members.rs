//! Finds the members behind the proxy of the v2 API, by asking them at their peer URLs.
//!
//! As in etcd, the proxy keeps those URLs in the file `proxy/cluster`. So it still finds its cluster when all members
//! that its flags name have been replaced.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use trilith_dns::Resolver;
use trilith_net::http::client::{RequestError, call};
use trilith_net::tls::Connector;
use trilith_rpc::url::Url;

use crate::config::Config;
use crate::config::discovery::Discovery;
use crate::discovery::{Members, directory, listed_members};
use crate::peer::fetch_members;
use crate::run::data_dir;

/// Time limit for a request to one member.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between attempts while no member has answered yet.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const MACHINES_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Serialize, Deserialize)]
struct ClusterFile {
    #[serde(rename = "PeerURLs")]
    peer_urls: Vec<String>,
}

/// What the members have said about their cluster.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) cluster_id: u64,
    /// Those of the voters; never empty.
    pub(super) client_urls: Vec<String>,
    /// False if any of them is known to lack the v2 API.
    pub(super) serves_v2: bool,
}

/// Whether the data directory is that of a proxy.
pub(in crate::run) fn has_run_before(config: &Config) -> bool {
    file_of(config).exists()
}

fn file_of(config: &Config) -> PathBuf {
    config.member.data_dir.join("proxy").join("cluster")
}

/// Tracks the members of the cluster.
pub(super) struct Finder {
    file: PathBuf,
    peer_urls: Vec<String>,
    is_saved: bool,
    peer_dialer: Connector,
    client_dialer: Connector,
}

impl Finder {
    /// Takes the peer URLs from the file, or else as the flags say.
    pub(super) async fn new(
        config: &Config,
        peer_dialer: Connector,
        client_dialer: Connector,
    ) -> Result<Finder, String> {
        let file = file_of(config);
        let is_saved = file.exists();
        let peer_urls = if is_saved {
            let advice = "remove the file to use the flags instead";
            load(&file).map_err(|error| format!("cannot read {}: {error}; {advice}", file.display()))?
        } else {
            initial_members(config).await?.iter().flat_map(|(_, urls)| urls).map(Url::to_string).collect()
        };
        log::info!("peer-urls" = peer_urls.join(",").as_str(), "from-cluster-file" = is_saved;
            "proxy using peer URLs");
        Ok(Finder { file, peer_urls, is_saved, peer_dialer, client_dialer })
    }

    /// Waits until a member answers.
    pub(super) async fn first(&mut self) -> Found {
        loop {
            if let Some(found) = self.refresh().await {
                return found;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Reads the member list. Returns None if no member answers, or none serves clients yet.
    pub(super) async fn refresh(&mut self) -> Option<Found> {
        let fetched = fetch_members(&self.peer_dialer, &self.peer_urls, FETCH_TIMEOUT).await;
        let warn = |error: &_| log::warn!(error:%; "failed to get cluster from remote peers");
        let (cluster_id, members) = fetched.inspect_err(warn).ok()?;

        let peer_urls: Vec<String> = members.iter().flat_map(|member| member.peer_urls.clone()).collect();
        if !self.is_saved || peer_urls != self.peer_urls {
            let saved = save(&self.file, &ClusterFile { peer_urls: peer_urls.clone() });
            self.is_saved =
                saved.inspect_err(|error| log::warn!(error:%; "proxy failed to write cluster file")).is_ok();
            self.peer_urls = peer_urls;
        }

        let voters = members.into_iter().filter(|member| !member.is_learner);
        let client_urls: Vec<String> =
            voters.flat_map(|member| member.client_urls).filter(|url| Url::parse(url).is_ok()).collect();
        let mut serves_v2 = true;
        for url in &client_urls {
            let request = Request::get("/v2/machines");
            let response =
                call(&self.client_dialer, url, request, Bytes::new(), FETCH_TIMEOUT, MACHINES_BYTES_MAX)
                    .await;
            // A port for gRPC alone closes the connection.
            serves_v2 &=
                !matches!(response, Err(RequestError::Refused { code: 404, .. } | RequestError::Http { .. }));
        }
        (!client_urls.is_empty()).then_some(Found { cluster_id, client_urls, serves_v2 })
    }
}

async fn initial_members(config: &Config) -> Result<Members, String> {
    match &config.discovery {
        Discovery::Off => Ok(config.initial_cluster.clone()),
        Discovery::Srv(srv) => listed_members(&Resolver::system(), srv).map_err(|error| error.to_string()),
        Discovery::Directory(settings) => {
            directory::cluster(settings).await.map_err(|error| error.to_string())
        }
        Discovery::Service(_) => {
            Err("--proxy does not use --discovery-endpoints; name the members with --initial-cluster"
                .to_owned())
        }
    }
}

fn load(file: &Path) -> io::Result<Vec<String>> {
    let ClusterFile { peer_urls } = serde_json::from_slice(&std::fs::read(file)?)?;
    if peer_urls.is_empty() { Err(io::Error::other("it lists no members")) } else { Ok(peer_urls) }
}

/// Replaces the file. A crash leaves its old or its new content.
fn save(file: &Path, content: &ClusterFile) -> Result<(), String> {
    data_dir::create(file.parent().expect("the file is in a directory"))?;
    let new = file.with_extension("bak");
    let written = std::fs::File::create(&new).and_then(|mut open| {
        open.write_all(&serde_json::to_vec(content)?)?;
        open.sync_all()?;
        std::fs::rename(&new, file)
    });
    written.map_err(|error| format!("{}: {error}", file.display()))
}
