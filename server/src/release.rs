//! What this build is: its release, its commit, and the formats that it writes. See `docs/releases.md`.

/// The release of the programs and packages. The crates' version is that of their Rust API.
pub(crate) const RELEASE: &str = "0.2.0";

/// The commit that this program was built from.
pub const GIT_SHA: &str = match option_env!("TRILITH_GIT_SHA") {
    Some(sha) => sha,
    None => "Not provided",
};

/// An image consists of a store's pages, so the two have one version.
pub(crate) const STORE_FORMAT: u32 = trilith_engine::IMAGE_VERSION;
/// etcd's format, whose files carry no version.
pub(crate) const LOG_FORMAT: u32 = 1;
pub(crate) const BACKUP_FORMAT: u32 = trilith_backup::FORMAT;
