//! The Observe call: streams the leaders of an election, taking turns with watch streams.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Context;

use trilith_member::core::Handle;
use trilith_member::service::election::{Observation, Observer};
use trilith_net::grpc::server::{ResponseSender, Responses, StreamTurn};
use trilith_net::overload;
use trilith_proto::v3electionpb::LeaderRequest;
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::status::{self, Status};
use trilith_watch::Stream;

use super::watch::poll_in_turn;

/// Serves one stream until the client disconnects.
pub(super) async fn serve(
    core: &Handle,
    holder: LastingHolder,
    request: LeaderRequest,
    responses: &mut Responses,
) -> Result<(), Status> {
    let mut observer = Observer::new(core, request).held_by(holder.clone());
    let mut sender = ResponseSender::new(responses, core.pools().budget());
    let turn = StreamTurn::new(core.pools().budget(), holder);

    let poll = |stream: &mut Stream, cx: &mut Context<'_>| poll_in_turn(&turn, stream, cx);
    let task = pin!(async {
        loop {
            let observation = observer.next_leader(&poll).await?;
            let sending = Box::pin(send(observation, &mut sender, &turn));
            match overload::shedding(core.pools().budget(), sending, || observer.shed_queue()).await {
                Err(status) if status == status::CANCELED => return Ok(()),
                sent => sent?,
            }
            turn.end();
        }
    });
    turn.run(task).await
}

/// Sends a response, and waits until it is written.
async fn send(
    observation: Observation,
    sender: &mut ResponseSender<'_>,
    turn: &StreamTurn,
) -> Result<(), Status> {
    let Observation { response, value } = observation;
    match value {
        None => sender.send(response.into()).await?,
        Some(value) => {
            // The first response is no event, and has had no turn yet.
            poll_fn(|cx| turn.poll_begin(cx, || true)).await;
            Box::pin(sender.send_shared(response, || value.held_bytes())).await?;
        }
    }
    sender.written().await;
    Ok(())
}
