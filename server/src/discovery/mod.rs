//! Finds the members of a new cluster: through another etcd cluster (`registry`), a directory of the v2 API
//! (`directory`), or DNS SRV records (`srv`).
//!
//! All return what `--initial-cluster` would list. Only a first start uses them, since a member with a log knows its
//! cluster. Data from the service or DNS is validated like the value of a flag.
//!
//! Invariants of `registry` and `directory`:
//! - The cluster consists of the oldest `size` registrations. So all members compute the same one, whenever they read.
//! - A member's key derives from its peer URLs and the token, and it never deletes the key. So a restart or a repeated
//!   request keeps the member's position, and takes no second one.
//! - A member that finds `size` older registrations fails. It never starts a cluster of its own.
//! - No two members of the result have the same name or URL.
//! - Failed reads and registrations are retried without limit. Invalid data is an error, and never a panic.

pub(crate) mod directory;
mod registry;
mod srv;

use trilith_rpc::url::{self, Url};

pub use crate::config::discovery::Members;
pub(crate) use registry::client;
pub use registry::{JoinError, join};
pub(crate) use srv::listed_members;
pub use srv::{SrvError, cluster_from_srv};

/// The members as the value of `--initial-cluster`, sorted.
fn format_cluster(members: &Members) -> String {
    let mut parts: Vec<String> =
        members.iter().flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}"))).collect();
    parts.sort();
    parts.join(",")
}

/// The URLs as sorted strings, from which member ids are computed.
fn sorted_strings(urls: &[Url]) -> Vec<String> {
    let mut strings: Vec<String> = urls.iter().map(url::Url::to_string).collect();
    strings.sort();
    strings
}
