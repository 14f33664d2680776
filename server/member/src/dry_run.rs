//! Predicts what a start will do with a data directory, by running that start without changing any file.

use std::path::Path;
use std::sync::Arc;

use trilith_disk::{Disk, Overlay};
use trilith_rpc::runtime::Inline;

use crate::config::{Config, Peer};
use crate::decision::{Action, Flags, Local, Mode, Peers, decide, inspect};
use crate::error::{Fatal, StartError};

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

/// Predicts a start with default flags. A database of etcd or a store of an older format would be converted in memory,
/// so the caller must not pass one.
pub fn predict(disk: Arc<dyn Disk>, data_dir: &Path, log_dir: &Path) -> StartOutcome {
    let decide_with = |initial_cluster| {
        let config = Config {
            wal_dir: Some(log_dir.to_owned()),
            initial_cluster,
            ..Config::new(data_dir.to_owned(), Arc::new(Overlay::new(disk.clone())), &Inline)
        };
        let local = inspect(&config).local;
        let decision = decide(&Flags::new(&config, Mode::New, Vec::new()), &local, &Peers::default());
        (decision.action, local)
    };
    let any_peer = Peer { name: "any peer".to_owned(), peer_urls: vec![String::new()] };

    match decide_with(Vec::new()) {
        (Action::Repair, Local::Damaged { error, .. }) => StartOutcome::Repairs(error),
        (_, Local::Damaged { error, .. }) => match decide_with(vec![any_peer]) {
            (Action::Repair, _) => StartOutcome::RepairsWithFlags(error),
            _ => StartOutcome::Refuses(error),
        },
        // This continues a first start, which only the flags decide.
        (_, Local::Unusable(Fatal::Start(StartError::NotInInitialCluster(_)))) => StartOutcome::Starts,
        (_, Local::Unusable(error)) => StartOutcome::Refuses(error),
        (_, Local::Empty { .. } | Local::Unreached(_) | Local::Intact) => StartOutcome::Starts,
    }
}
