//! Predicts what a start will do with a data directory, by running that start without changing any file.

use std::path::Path;
use std::sync::Arc;

use trilith_disk::{Disk, Overlay};
use trilith_rpc::runtime::Inline;

use crate::config::{Config, Peer};
use crate::core::Core;
use crate::error::{Fatal, StartError};
use crate::start::repair::StartupRepair;

/// The outcome of a start.
#[derive(Debug)]
pub enum StartOutcome {
    /// The member opens its files.
    Starts,
    /// It cannot open them, and repairs them if its peers have a quorum.
    Repairs(Fatal),
    /// As `Repairs`, but the files name no peer. So it depends on --initial-cluster.
    RepairsWithFlags(Fatal),
    /// It exits.
    Refuses(Fatal),
}

/// Predicts a start with default flags. A database of etcd would be converted in memory, so the caller must not pass
/// one.
pub fn predict(disk: Arc<dyn Disk>, data_dir: &Path, log_dir: &Path) -> StartOutcome {
    let config = Config {
        wal_dir: Some(log_dir.to_owned()),
        ..Config::new(data_dir.to_owned(), Arc::new(Overlay::new(disk)), &Inline)
    };
    let error = match Core::open(config.clone()) {
        Ok(_) => return StartOutcome::Starts,
        // This is a first start, which only the flags decide.
        Err(Fatal::Start(StartError::NotInInitialCluster(_) | StartError::WrongMember { .. })) => {
            return StartOutcome::Starts;
        }
        Err(error) => error,
    };

    let with_peers =
        |initial_cluster| StartupRepair::after(&error, &Config { initial_cluster, ..config.clone() });
    let any_peer = Peer { name: format!("not {}", config.name), peer_urls: vec![String::new()] };
    if with_peers(Vec::new()).is_some() {
        StartOutcome::Repairs(error)
    } else if with_peers(vec![any_peer]).is_some() {
        StartOutcome::RepairsWithFlags(error)
    } else {
        StartOutcome::Refuses(error)
    }
}
