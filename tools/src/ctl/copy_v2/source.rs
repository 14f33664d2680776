//! Reads all nodes of a v2 server into memory, where the server has them too.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::Request;
use http::header::AUTHORIZATION;
use serde_json::Value;
use tokio::time::Instant;
use trilith_disk::RealDisk;
use trilith_gocompat::pflag::FlagSet;
use trilith_member::v2_nodes::V2Nodes;
use trilith_net::grpc::client::endpoint;
use trilith_net::http::client::{RequestError, call};
use trilith_net::tls::{Connector, Handshakes};
use trilith_tls::Settings;
use trilith_v2::Path;
use trilith_v2::import::SourceNode;

use crate::exit::Failure;
use crate::login::Login;

/// Limits for one recursive list.
const LIST_TIMEOUT: Duration = Duration::from_secs(300);
const LIST_BYTES_MAX: usize = 2 << 30;

/// The content of a v2 server.
pub(super) struct Source {
    /// In the order of their creation, so the root comes first, and a directory precedes its children.
    pub(super) nodes: Vec<SourceNode>,
    /// The root and the hidden nodes that were asked for.
    listed: BTreeSet<Path>,
    /// The server's index, and the time from which the TTLs count.
    pub(super) index: i64,
    pub(super) read_at: Instant,
    /// What the copy may lack.
    pub(super) warnings: Vec<String>,
}

impl Source {
    /// `named` has paths that lead through hidden nodes.
    pub(super) async fn read(flags: &FlagSet, url: &str, named: &[Vec<u8>]) -> Result<Source, Failure> {
        let server = Server::new(flags, url)?;
        let mut warnings = Vec::new();
        let mut listed = BTreeSet::from([Path::root()]);
        for text in named.iter().cloned().chain(stored_paths(flags, &mut warnings)?) {
            let path = parse(&text)?;
            let ancestors = (1..=path.depth()).map(|depth| (path.ancestor(depth - 1), path.ancestor(depth)));
            listed.extend(ancestors.filter(|(parent, node)| !parent.shows(node)).map(|(_, node)| node));
        }

        let (mut nodes, mut index) = (Vec::new(), 0);
        for path in &listed {
            if let Some((list, list_index)) = server.list(path).await? {
                collect(&list["node"], &mut nodes)?;
                index = index.max(list_index);
            }
        }
        nodes.sort_by_key(|(created, node)| (*created, node.path.depth()));
        let nodes: Vec<SourceNode> = nodes.into_iter().map(|(_, node)| node).collect();
        if nodes.first().is_none_or(|node| node.path != Path::root()) {
            return Err(Failure::error(format_args!(
                "{url} does not serve the v2 API; start it with --enable-v2"
            )));
        }

        for text in named {
            let path = parse(text)?;
            if !nodes.iter().any(|node| node.path == path) {
                warnings.push(format!("the source has no node {path}"));
            }
        }
        warnings.extend(nodes.iter().filter(|node| has_replacement(node)).map(|node| {
            format!(
                "{} contains U+FFFD, which the v2 API puts in place of bytes that are not UTF-8",
                node.path
            )
        }));
        Ok(Source { nodes, listed, index, read_at: Instant::now(), warnings })
    }

    /// Whether the lists would have included a node at this path.
    pub(super) fn would_list(&self, path: &Path) -> bool {
        let mut ancestors = (0..=path.depth()).map(|depth| path.ancestor(depth));
        ancestors.any(|ancestor| self.listed.contains(&ancestor) && ancestor.shows(path))
    }
}

fn parse(path: &[u8]) -> Result<Path, Failure> {
    let shown = || trilith_gocompat::quote(path);
    Path::parse(path)
        .map_err(|limit| Failure::error(format_args!("cannot copy {}: {limit}; nothing was copied", shown())))
}

fn has_replacement(node: &SourceNode) -> bool {
    let texts = [node.path.as_bytes(), node.value.as_deref().unwrap_or_default()];
    texts.iter().any(|text| String::from_utf8_lossy(text).contains(char::REPLACEMENT_CHARACTER))
}

/// The paths with hidden nodes in the files of a source member.
fn stored_paths(flags: &FlagSet, warnings: &mut Vec<String>) -> Result<Vec<Vec<u8>>, Failure> {
    let data_dir = flags.string("source-data-dir");
    if data_dir.is_empty() {
        let text = "hidden nodes, whose names begin with '_', were copied only if you named them; \
                    --source-data-dir finds them all";
        warnings.push(text.to_owned());
        return Ok(Vec::new());
    }

    let member = PathBuf::from(data_dir).join("member");
    let log_dir = match flags.string("source-wal-dir") {
        "" => member.join("wal"),
        dir => dir.into(),
    };
    let unusable = |error: &dyn std::fmt::Display| {
        Failure::bad_args(format_args!("cannot read --source-data-dir: {error}"))
    };
    if !trilith_wal::Wal::exists(&RealDisk, &log_dir) {
        return Err(unusable(&format!(
            "there is no log in {}; check --source-wal-dir too",
            log_dir.display()
        )));
    }
    let stored =
        V2Nodes::read(&RealDisk, &member.join("snap"), &log_dir).map_err(|error| unusable(&error))?;
    if stored.has_users {
        warnings.push(
            "the users and roles of the v2 API were not copied; create them with 'etcdctl user' and 'role'"
                .to_owned(),
        );
    }

    // The source may have deleted a path that is too long. If it has not, its list fails the copy.
    let hidden =
        stored.paths.into_iter().filter(|path| path.contains("/_") && Path::parse(path.as_bytes()).is_ok());
    Ok(hidden.map(String::into_bytes).collect())
}

/// Adds a node and its subtree, each with its `createdIndex`.
fn collect(json: &Value, nodes: &mut Vec<(u64, SourceNode)>) -> Result<(), Failure> {
    // etcd shows a node that has expired until it has removed it.
    let ttl = json["ttl"].as_u64();
    if !json.is_object() || (ttl.is_none() && json["expiration"].is_string()) {
        return Ok(());
    }

    let path = parse(json["key"].as_str().unwrap_or_default().as_bytes())?;
    let is_directory = json["dir"].as_bool().unwrap_or(false);
    let value = (!is_directory).then(|| json["value"].as_str().unwrap_or_default().to_owned().into());
    nodes.push((json["createdIndex"].as_u64().unwrap_or(0), SourceNode { path, value, ttl }));
    json["nodes"].as_array().into_iter().flatten().try_for_each(|child| collect(child, nodes))
}

/// The client port of the v2 server.
struct Server {
    url: String,
    dialer: Connector,
    authorization: Option<String>,
}

impl Server {
    fn new(flags: &FlagSet, url: &str) -> Result<Server, Failure> {
        let path = |name: &str| PathBuf::from(flags.string(name));
        let tls = Settings {
            cert_file: path("source-cert"),
            key_file: path("source-key"),
            trusted_ca_file: path("source-cacert"),
            alpn: vec![b"http/1.1".to_vec()],
            ..Settings::default()
        };
        let secure = !tls.is_empty() || !flags.string("source-cacert").is_empty();
        let url = endpoint::parse(url, secure).map_err(Failure::bad_args)?.to_string();

        let authorization = match Login::user(
            flags.string("source-user"),
            "",
            &mut std::io::stdout(),
            "Source Password: ",
        )? {
            Login::User { name, password } => {
                Some(format!("Basic {}", STANDARD.encode(format!("{name}:{password}"))))
            }
            Login::Anonymous | Login::Token(_) => None,
        };
        Ok(Server { url, dialer: Connector::new(tls, Handshakes::default()), authorization })
    }

    /// The recursive list of a node with the server's index, or None if there is no such node.
    async fn list(&self, path: &Path) -> Result<Option<(Value, i64)>, Failure> {
        let escape = |byte: &u8| if *byte == b'/' { "/".to_owned() } else { format!("%{byte:02X}") };
        let escaped: String = path.as_bytes().iter().map(escape).collect();
        let mut request = Request::get(format!("/v2/keys{escaped}?recursive=true&quorum=true"));
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }

        let failed = |error: &dyn std::fmt::Display| {
            Failure::error(format_args!("cannot list {path} at the source: {error}"))
        };
        match call(&self.dialer, &self.url, request, Bytes::new(), LIST_TIMEOUT, LIST_BYTES_MAX).await {
            Ok((head, body)) => {
                let index =
                    head.headers.get("x-etcd-index").and_then(|index| index.to_str().ok()?.parse().ok());
                Ok(Some((serde_json::from_slice(&body).map_err(|error| failed(&error))?, index.unwrap_or(0))))
            }
            // 400 means that an ancestor is a file.
            Err(RequestError::Refused { code: 400 | 404, .. }) => Ok(None),
            Err(error) => Err(failed(&error)),
        }
    }
}
