//! Clients that begin a snapshot of large values, and then stop reading.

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

    let mut stalled = Vec::new();
    for number in 0..CLIENTS {
        let mut client = target.dialer.connect(false).await?;
        let mut snapshot = client.stream(path::SNAPSHOT).await?;
        snapshot.send_bytes(frame(&SnapshotRequest {}), true)?;
        if let Err(refusal) = snapshot.next_bytes().await?
            && number == 0
        {
            return Err(format!("a single snapshot was refused: {}", refusal.message).into());
        }
        stalled.push((client, snapshot));
    }
    serve(bystander).await
}
