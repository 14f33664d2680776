//! `alarm list` and `alarm disarm`.

use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::alarm_request::AlarmAction;

use super::Session;
use crate::client::Client;
use crate::exit::Failure;
use crate::print::Answer;

pub(super) async fn list(session: &Session) -> Result<(), Failure> {
    let [] = session.exactly("alarm list command accepts no arguments")?;
    let client = session.connect().await?;
    let answer = call(&client, pb::AlarmRequest::default()).await?;
    session.print(&Answer::Alarm(&answer))
}

/// Disarms all alarms, one by one. As in etcd's tool, the printed answer has no header.
pub(super) async fn disarm(session: &Session) -> Result<(), Failure> {
    let [] = session.exactly("alarm disarm command accepts no arguments")?;
    let client = session.connect().await?;
    let mut disarmed = pb::AlarmResponse::default();
    for pb::AlarmMember { member_id, alarm } in call(&client, pb::AlarmRequest::default()).await?.alarms {
        let request = pb::AlarmRequest { action: AlarmAction::Deactivate as i32, member_id, alarm };
        disarmed.alarms.extend(call(&client, request).await?.alarms);
    }
    session.print(&Answer::Alarm(&disarmed))
}

async fn call(client: &Client, request: pb::AlarmRequest) -> Result<pb::AlarmResponse, Failure> {
    client.call(client.maintenance().alarm(request)).await.map_err(Failure::error)
}
