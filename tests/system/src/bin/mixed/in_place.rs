//! Converts a member to the other server, which continues with its data directory.

use std::process::Command;

use trilith_system::Result;
use trilith_testkit::Rng;

use crate::group::{Group, Kind};

/// Stops or kills a member, and starts the other server on its data directory.
pub(crate) async fn convert(group: &mut Group<'_>, index: usize, to: Kind, rng: &mut Rng) -> Result<()> {
    match rng.chance(50) {
        true => group.cluster.kill(index)?,
        false => group.cluster.stop(index).await?,
    }
    if to == Kind::Etcd {
        let dir = group.cluster.launches[index].dir.join("data");
        let output = Command::new(&group.setup.etcdutl)
            .args(["export", "--in-place", "--data-dir"])
            .arg(dir)
            .output()?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            return Err(format!("etcdutl export --in-place exited with {}: {stderr}", output.status).into());
        }
    }
    group.set_kind(index, to);
    group.cluster.ready().await
}
