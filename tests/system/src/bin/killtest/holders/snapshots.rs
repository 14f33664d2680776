//! Many clients save large values at once, behind one that has stopped reading. All of them must get their snapshot.

use tokio::task::JoinSet;
use trilith_proto::etcdserverpb::*;
use trilith_system::Result;
use trilith_system::client::{frame, path};
use trilith_testkit::Rng;

use super::serve;
use super::target::Target;

const VALUE_BYTES: usize = 8_000_000;
const VALUES: usize = 3;
const CLIENTS: usize = 24;

pub(super) async fn stall(target: &Target) -> Result<()> {
    let mut bystander = target.dialer.connect(false).await?;
    let value = Rng::new(1).bytes(VALUE_BYTES).into();
    let put = PutRequest { key: "large".into(), value, ..Default::default() };
    for _ in 0..VALUES {
        let _: PutResponse = bystander.call(path::PUT, &put).await?;
    }

    let mut saves = Vec::new();
    for _ in 0..=CLIENTS {
        let mut client = target.dialer.connect(false).await?;
        let mut snapshot = client.stream(path::SNAPSHOT).await?;
        snapshot.send_bytes(frame(&SnapshotRequest {}), true)?;
        if saves.is_empty() {
            snapshot.next_bytes().await?.map_err(|refusal| refusal.message)?;
        }
        saves.push((client, snapshot));
    }
    serve(bystander).await?;

    let downloads = saves.drain(1..).map(|(client, mut snapshot)| async move {
        let _client = client;
        let mut bytes = 0;
        while let Some(message) = snapshot.next_bytes().await?.map_err(|refusal| refusal.message)? {
            bytes += message.len();
        }
        if bytes < VALUES * VALUE_BYTES {
            return Err(format!("a snapshot has ended after {bytes} bytes").into());
        }
        Ok(())
    });
    downloads.collect::<JoinSet<_>>().join_all().await.into_iter().collect()
}
