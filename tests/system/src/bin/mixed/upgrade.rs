//! A rolling upgrade from an earlier release under load, with snapshots between the releases in both directions.
//! Then all members may go back to the earlier release on the same files, and be upgraded once more.

use std::path::Path;
use std::process::Command;

use trilith_proto::etcdserverpb::{DefragmentRequest, DefragmentResponse};
use trilith_system::Result;
use trilith_system::client::path;

use crate::group::Kind::{Earlier, Trilith};
use crate::group::{Group, Kind, Setup};

/// Returns a summary of the clients' requests.
pub(crate) async fn run(setup: &Setup, dir: &Path, rolls_back: bool) -> Result<String> {
    let mut group = Group::start(setup, dir, &[Earlier; 3]).await?;
    write_pods(&group).await?;

    // A member may have stopped cleanly or crashed before its upgrade.
    group.cluster.stop(0).await?;
    restart_as(&mut group, 0, Trilith).await?;
    for (kind, leader) in [(Earlier, Trilith), (Trilith, Earlier)] {
        group.replace(1, kind, leader).await?;
        group.check(&format!("m1 was replaced by {kind:?}, {leader:?} leading")).await?;
    }
    group.cluster.kill(2)?;
    restart_as(&mut group, 2, Trilith).await?;

    for index in 0..3 {
        group.cluster.kill(index)?;
    }
    group.cluster.ready().await?;
    group.check("all members were killed").await?;

    for kind in [Earlier, Trilith].into_iter().filter(|_| rolls_back) {
        for index in 0..3 {
            if index == 0 {
                group.cluster.kill(index)?;
            } else {
                group.cluster.stop(index).await?;
            }
            restart_as(&mut group, index, kind).await?;
        }
    }
    group.end_load().await
}

/// Starts a member with another release, and lets it rewrite its store.
async fn restart_as(group: &mut Group<'_>, index: usize, kind: Kind) -> Result<()> {
    group.set_kind(index, kind);
    group.cluster.ready().await?;
    group.check(&format!("m{index} was restarted as {kind:?}")).await?;
    write_pods(group).await?;
    group.client(index).await?.call::<_, DefragmentResponse>(path::DEFRAGMENT, &DefragmentRequest {}).await?;
    group.check(&format!("m{index} was defragmented")).await?;

    // A member that cannot read its files takes its peers' data, which would hide an incompatibility.
    for name in ["trilith_damaged_files_total", "trilith_repaired_pages_total"] {
        if group.cluster.metric(index, name).await? > 0.0 {
            return Err(format!("as {kind:?}, m{index} has repaired its files: {name} is not 0").into());
        }
    }
    Ok(())
}

/// Writes values that are large enough to be compressed. The members' hashes cover them.
async fn write_pods(group: &Group<'_>) -> Result<()> {
    let mut command = Command::new(group.setup.trilith.with_file_name("benchmark"));
    command.args(["kubernetes", "--phases=load", "--keys=2000", "--clients=8"]);
    command.arg(format!("--endpoints={}", group.cluster.launches[0].client));
    let output = tokio::task::spawn_blocking(move || command.output()).await??;
    let report = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() || report.contains("Error distribution") {
        return Err(
            format!("cannot write the pods: {report}{}", String::from_utf8_lossy(&output.stderr)).into()
        );
    }
    Ok(())
}
