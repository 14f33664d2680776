//! Writes wake thousands of admitted streams at once, whose clients take no messages.

use trilith_proto::etcdserverpb::*;
use trilith_proto::v3electionpb::LeaderRequest;
use trilith_system::Result;
use trilith_system::client::{frame, path};
use trilith_testkit::Rng;

use super::groups::watch;
use super::serve;
use super::target::Target;

const KEY: &str = "election/1";
const OBSERVERS_PER_MIB: u64 = 4;
/// Together with the observers, nearly as many as the member admits.
const WATCH_STREAMS_PER_MIB: u64 = 64;
/// Each stream copies the small values until it stalls. The large one is for streams that have not stalled by then.
const VALUE_BYTES: [usize; 6] = [3400, 3900, 3900, 3900, 3900, 300_000];

pub(super) async fn wake_all(target: &Target, memory_mib: u64) -> Result<()> {
    let mut bystander = target.dialer.connect(false).await?;
    let put =
        |bytes| PutRequest { key: KEY.into(), value: Rng::new(1).bytes(bytes).into(), ..Default::default() };
    let _: PutResponse = bystander.call(path::PUT, &put(1)).await?;

    let mut leaking = target.dialer.connect(false).await?;
    let mut streams = Vec::new();
    for _ in 0..memory_mib * OBSERVERS_PER_MIB {
        let mut observer = leaking.stream(path::OBSERVE).await?;
        observer.send_bytes(frame(&LeaderRequest { name: "election".into() }), true)?;
        observer.next_bytes().await?.map_err(|refusal| refusal.message)?;
        streams.push(observer);
    }
    for _ in 0..memory_mib * WATCH_STREAMS_PER_MIB {
        let mut stream = [leaking.stream(path::WATCH).await?];
        watch(&mut stream, &[KEY.to_owned()]).await?;
        streams.extend(stream);
    }

    for bytes in VALUE_BYTES {
        let _: PutResponse = bystander.call(path::PUT, &put(bytes)).await?;
        serve(bystander.clone()).await?;
    }
    Ok(())
}
