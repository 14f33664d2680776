//! A rolling upgrade from an earlier release under load, with snapshots between the releases in both directions.

use std::path::Path;
use std::process::Command;

use trilith_proto::etcdserverpb::{DefragmentRequest, DefragmentResponse};
use trilith_system::Result;
use trilith_system::client::path;

use crate::group::Kind::{Earlier, Trilith};
use crate::group::{Group, Setup};

/// Returns a summary of the clients' requests.
pub(crate) async fn run(setup: &Setup, dir: &Path) -> Result<String> {
    let mut group = Group::start(setup, dir, &[Earlier; 3]).await?;
    write_pods(&group).await?;

    // A member may have stopped cleanly or crashed before its upgrade.
    group.cluster.stop(0).await?;
    upgrade(&mut group, 0).await?;
    for (kind, leader) in [(Earlier, Trilith), (Trilith, Earlier)] {
        group.replace(1, kind, leader).await?;
        group.check(&format!("m1 was replaced by {kind:?}, {leader:?} leading")).await?;
    }
    group.cluster.kill(2)?;
    upgrade(&mut group, 2).await?;

    for index in 0..3 {
        group.cluster.kill(index)?;
    }
    group.cluster.ready().await?;
    group.check("all members were killed").await?;
    group.end_load().await
}

/// Starts a member with the current release, and lets it rewrite its store.
async fn upgrade(group: &mut Group<'_>, index: usize) -> Result<()> {
    group.set_kind(index, Trilith);
    group.cluster.ready().await?;
    group.check(&format!("m{index} was upgraded")).await?;
    write_pods(group).await?;
    group.client(index).await?.call::<_, DefragmentResponse>(path::DEFRAGMENT, &DefragmentRequest {}).await?;
    group.check(&format!("m{index} was defragmented")).await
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
