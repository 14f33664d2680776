//! Compares RangeStream with Range: the merged chunks must equal the single answer.

use trilith_system::Result;
use trilith_system::client::Client;

use crate::compare::explain;
use crate::generate::Generator;
use crate::op::{Op, merged_range_stream};

/// Sends each request in both forms to one server.
pub(crate) async fn compare(client: &mut Client, generator: &mut Generator, count: usize) -> Result<()> {
    for _ in 0..count {
        let request = generator.streamed_range();
        let whole = Op::Range(request.clone()).send_unary(client).await?;
        let merged = merged_range_stream(client, &request).await?;
        if whole != merged {
            let text = explain(&whole, &merged).replace("  etcd", " Range").replace("  ours", "stream");
            return Err(format!("RangeStream differs from Range at {request:?}\n{text}").into());
        }
    }
    Ok(())
}
