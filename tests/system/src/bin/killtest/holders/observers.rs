//! One client observes elections whose values together exceed the memory limit, and takes no messages.

use trilith_proto::etcdserverpb::*;
use trilith_proto::v3electionpb::{LeaderRequest, LeaderResponse};
use trilith_system::Result;
use trilith_system::client::{frame, path};
use trilith_testkit::Rng;

use super::target::Target;
use super::{MIB, serve};

pub(super) async fn leak(target: &Target, memory_mib: u64) -> Result<()> {
    let mut bystander = target.dialer.connect(false).await?;
    let mut leaking = target.dialer.connect(false).await?;
    let mut leaked = Vec::new();
    let mut rng = Rng::new(1);
    for election in 0..memory_mib / 4 * 5 {
        let key = format!("{election}/1").into();
        let put = PutRequest { key, value: rng.bytes(MIB as usize).into(), ..Default::default() };
        let _: PutResponse = bystander.call(path::PUT, &put).await?;

        let request = frame(&LeaderRequest { name: election.to_string().into() });
        let mut observer = leaking.stream(path::OBSERVE).await?;
        observer.send_bytes(request.clone(), true)?;
        leaked.push(observer);

        let mut observer = bystander.stream(path::OBSERVE).await?;
        observer.send_bytes(request, true)?;
        let leader = observer.next::<LeaderResponse>().await?.map_err(|status| status.message)?;
        if leader.and_then(|leader| leader.kv).map(|kv| kv.value) != Some(put.value) {
            return Err(format!("a bystander has not observed the value of election {election}").into());
        }
    }
    serve(bystander).await
}
