//! Converts a member to the other server, which continues with its data directory.

use std::process::Command;

use trilith_benches::Result;
use trilith_testkit::Rng;

use crate::group::{Group, Kind};

/// Stops or kills a member, and starts the other server on its data directory.
pub(crate) async fn convert(group: &mut Group<'_>, at: usize, to: Kind, rng: &mut Rng) -> Result<()> {
    match rng.chance(50) {
        true => group.cluster.kill(at)?,
        false => group.cluster.stop(at).await?,
    }
    if to == Kind::Etcd {
        let folder = group.cluster.launches[at].folder.join("data");
        let output = Command::new(&group.setup.export)
            .args(["export", "--in-place", "--data-dir"])
            .arg(folder)
            .output()?;
        if !output.status.success() {
            let said = String::from_utf8_lossy(&output.stderr);
            return Err(format!("etcdutl export --in-place ended with {}: {said}", output.status).into());
        }
    }
    group.becomes(at, to);
    group.cluster.ready().await
}
