//! `defrag`: shrinks the database file of each member, one after the other.

use tokio::time::Instant;
use trilith_gocompat::format_duration;
use trilith_proto::etcdserverpb::DefragmentRequest;

use super::{Session, endpoint};
use crate::client::Config;
use crate::exit::Failure;
use crate::terminal::{print_err, print_out};

pub(super) async fn defrag(session: &Session) -> Result<(), Failure> {
    let mut failed = false;
    for endpoint in endpoint::endpoints(session).await? {
        let started = Instant::now();
        let outcome = member(&session.config.only(&endpoint)).await;
        let took = format_duration(started.elapsed());

        match outcome {
            Ok(()) => {
                print_out(
                    format!("Finished defragmenting etcd member[{endpoint}]. took {took}\n").as_bytes(),
                )?;
            }
            Err(reason) => {
                failed = true;
                print_err(format_args!(
                    "Failed to defragment etcd member[{endpoint}]. took {took}. ({reason})"
                ));
            }
        }
    }

    if failed { Err(Failure::silent(1)) } else { Ok(()) }
}

async fn member(config: &Config) -> Result<(), String> {
    let client = config.connect(config.deadline()).await.map_err(|failure| failure.text)?;
    client.call(client.maintenance().defragment(DefragmentRequest {})).await.map(|_| ())
}
