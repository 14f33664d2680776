//! Says what the member's next start will do, from a dry run of that start.

use trilith_disk::RealDisk;
use trilith_engine::bolt::{Kind, kind_of};
use trilith_engine::needs_conversion;
use trilith_member::dry_run::{self, StartOutcome};
use trilith_member::quarantine::Quarantine;

use crate::utl::data_dir::DataDir;
use crate::utl::files::disk;

/// The outcome of the next start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Start {
    /// The database is etcd's. Its conversion is too large for a dry run.
    #[default]
    Converts,
    /// The store has an older format. Its conversion is too large as well.
    Upgrades,
    Starts,
    Repairs,
    RepairsWithFlags,
    Refuses,
}

impl Start {
    /// Returns the outcome, and the error that the start runs into.
    pub(super) fn predict(dir: &DataDir) -> (Start, Option<String>) {
        if kind_of(&RealDisk, &dir.db).is_ok_and(|kind| kind == Kind::Bolt) {
            return (Start::Converts, None);
        }
        // A quarantine ends the start before the conversion.
        let is_quarantined = Quarantine::find(&RealDisk, &dir.snap).is_some();
        if !is_quarantined && needs_conversion(&RealDisk, &dir.db).unwrap_or(false) {
            return (Start::Upgrades, None);
        }

        let (start, error) = match dry_run::predict(disk(), &dir.path, &dir.wal) {
            StartOutcome::Starts => return (Start::Starts, None),
            StartOutcome::Repairs(error) => (Start::Repairs, error),
            StartOutcome::RepairsWithFlags(error) => (Start::RepairsWithFlags, error),
            StartOutcome::Refuses(error) => (Start::Refuses, error),
        };
        (start, Some(error.to_string()))
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Start::Converts | Start::Upgrades => "converts",
            Start::Starts => "starts",
            Start::Repairs | Start::RepairsWithFlags => "repairs",
            Start::Refuses => "refuses",
        }
    }

    pub(super) fn explanation(self) -> &'static str {
        match self {
            Start::Converts => {
                "The member converts etcd's database first. It exits if that or the log is damaged, or if etcd's v2 \
                 store holds keys."
            }
            Start::Upgrades => {
                "The member converts the store of an older release first. If that or the log is damaged, it repairs \
                 its files if the other members have a quorum, and exits otherwise."
            }
            Start::Starts => {
                "The member opens its files. Only its peers can tell whether these are out of date: it then fetches \
                 what it lacks, or stops if its history differs."
            }
            Start::Repairs => {
                "The member repairs its files if the other members have a quorum, and exits otherwise."
            }
            Start::RepairsWithFlags => {
                "The files name no peer. The member repairs them if --initial-cluster lists other members and they \
                 have a quorum, and exits otherwise."
            }
            Start::Refuses => "The member exits, and keeps its files.",
        }
    }

    /// What depends on a problem that keeps the member from opening its files.
    pub(super) fn affects(self) -> String {
        format!("the member, which {}", self.reaction())
    }

    /// What the member does about damage that keeps it from opening its files.
    pub(super) fn reaction(self) -> &'static str {
        match self {
            Start::Repairs | Start::RepairsWithFlags => "needs a repair from its peers to start",
            Start::Upgrades => "may need a repair from its peers to start",
            Start::Starts => "starts nevertheless",
            Start::Converts | Start::Refuses => "refuses to start",
        }
    }
}
