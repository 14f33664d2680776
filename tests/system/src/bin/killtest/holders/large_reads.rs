//! Healthy clients read large responses again and again. All must be served, and the member must not grow.

use tokio::task::JoinSet;
use trilith_proto::etcdserverpb::*;
use trilith_system::Result;
use trilith_system::client::{Client, path};
use trilith_testkit::Rng;

use super::target::Target;
use super::{MIB, serve};

/// Large enough for the allocator to map it by itself.
const VALUE_BYTES: usize = 100_000;
const KEYS: usize = 5;
const WARM_UP_GETS: usize = 200;
/// If each lost one page of memory, that would be twice the allowed growth.
const SERIAL_GETS: usize = 3000;
const GROWTH_BYTES_MAX: u64 = 6 * MIB;
const STREAMS_PER_CLIENT: usize = 3;

pub(super) async fn repeat(target: &Target, memory_mib: u64) -> Result<()> {
    let mut client = target.dialer.connect(false).await?;
    let mut rng = Rng::new(1);
    for number in 0..KEYS {
        let key = format!("large/{number}").into();
        let put = PutRequest { key, value: rng.bytes(VALUE_BYTES).into(), ..Default::default() };
        let _: PutResponse = client.call(path::PUT, &put).await?;
    }

    get_serially(&mut client, WARM_UP_GETS).await?;
    let before = target.resident_bytes()?;
    get_serially(&mut client, SERIAL_GETS).await?;
    let grown = target.resident_bytes()?.saturating_sub(before);
    if grown > GROWTH_BYTES_MAX {
        return Err(format!("serial gets have added {} MiB to the resident set", grown / MIB).into());
    }

    let mut streams = JoinSet::new();
    for _ in 0..memory_mib {
        streams.spawn(stream_serially(target.dialer.connect(false).await?));
    }
    streams.join_all().await.into_iter().collect::<Result<()>>()?;
    serve(client).await
}

async fn get_serially(client: &mut Client, count: usize) -> Result<()> {
    let request = RangeRequest { key: "large/0".into(), ..Default::default() };
    for _ in 0..count {
        let _: RangeResponse = client.call(path::RANGE, &request).await?;
    }
    Ok(())
}

async fn stream_serially(mut client: Client) -> Result<()> {
    let request = RangeRequest { key: "large/".into(), range_end: "large0".into(), ..Default::default() };
    for _ in 0..STREAMS_PER_CLIENT {
        let bytes = client.drain(path::RANGE_STREAM, &request).await?;
        if bytes < (KEYS * VALUE_BYTES) as u64 {
            return Err(format!("a stream has ended after {bytes} bytes").into());
        }
    }
    Ok(())
}
