//! Checks that members of both kinds agree on leases, tokens, alarms and downgrades.

use trilith_proto::etcdserverpb::*;
use trilith_system::client::{Answer, Client, path};
use trilith_system::{Result, eventually};

use crate::group::Group;

const LEASE: i64 = 4711;
const LEASE_SECONDS: i64 = 3600;
/// This lease expires during the test.
const SHORT_LEASE: i64 = 4712;
const SHORT_SECONDS: i64 = 2;
/// The number of tokens that each member issues.
const LOGINS: usize = 10;
const DOWNGRADE_TARGET: &str = "3.6.0";
/// The version that both servers report for a cluster of 3.7.
const CLUSTER_VERSION: &str = "3.7";

/// Uses each service through one member, and checks the effect through the others.
pub(crate) async fn check(group: &mut Group<'_>) -> Result<()> {
    leases(group).await?;
    alarms(group).await?;
    downgrade(group).await?;
    tokens(group).await
}

async fn clients(group: &Group<'_>) -> Result<Vec<Client>> {
    let mut clients = Vec::new();
    for index in 0..group.kinds.len() {
        clients.push(group.client(index).await?);
    }
    Ok(clients)
}

async fn leases(group: &Group<'_>) -> Result<()> {
    let mut clients = clients(group).await?;
    for (id, ttl) in [(LEASE, LEASE_SECONDS), (SHORT_LEASE, SHORT_SECONDS)] {
        let request = LeaseGrantRequest { id, ttl };
        clients[0].call::<_, LeaseGrantResponse>(path::LEASE_GRANT, &request).await?;
        let key = format!("leased{id}").into();
        let put = PutRequest { key, lease: id, ..PutRequest::default() };
        clients[1].call::<_, PutResponse>(path::PUT, &put).await?;
    }
    for (index, client) in clients.iter_mut().enumerate() {
        let mut stream = client.stream(path::LEASE_KEEP_ALIVE).await?;
        stream.send(&LeaseKeepAliveRequest { id: LEASE })?;
        let answer = stream.next::<LeaseKeepAliveResponse>().await?;
        if !matches!(&answer, Ok(Some(answer)) if answer.ttl == LEASE_SECONDS) {
            return Err(format!("m{index} does not keep a lease alive: {answer:?}").into());
        }
        let request = LeaseTimeToLiveRequest { id: LEASE, keys: true };
        let left: LeaseTimeToLiveResponse = client.call(path::LEASE_TIME_TO_LIVE, &request).await?;
        if left.keys != ["leased4711"] || !(LEASE_SECONDS - 60..=LEASE_SECONDS).contains(&left.ttl) {
            return Err(format!("m{index} returned a wrong TimeToLive response: {left:?}").into());
        }
    }
    for client in &clients {
        let ended = async || {
            let request = RangeRequest { key: "leased4712".into(), ..RangeRequest::default() };
            let answer: RangeResponse = client.clone().call(path::RANGE, &request).await?;
            Ok(answer.kvs.is_empty())
        };
        eventually("an expired lease's key is deleted", ended).await?;
    }
    Ok(())
}

/// An alarm that one member raises blocks writes on all members, until another member ends it.
async fn alarms(group: &Group<'_>) -> Result<()> {
    use alarm_request::AlarmAction;
    let mut clients = clients(group).await?;
    let put = PutRequest { key: "alarmed".into(), ..PutRequest::default() };
    for index in 0..clients.len() {
        let mut request = AlarmRequest {
            action: AlarmAction::Activate as i32,
            member_id: group.cluster.ids[index],
            alarm: AlarmType::Nospace as i32,
        };
        clients[index].call::<_, AlarmResponse>(path::ALARM, &request).await?;
        for client in &clients {
            let refused = async || {
                let answer = client.clone().unary(path::PUT, &put).await?;
                Ok(answer.message == "etcdserver: mvcc: database space exceeded")
            };
            eventually("a put is refused while an alarm is on", refused).await?;
        }
        request.action = AlarmAction::Deactivate as i32;
        let other = (index + 1) % clients.len();
        clients[other].call::<_, AlarmResponse>(path::ALARM, &request).await?;
        for client in &clients {
            let accepted = async || Ok(client.clone().unary(path::PUT, &put).await?.code == 0);
            eventually("a put is accepted after the alarm", accepted).await?;
        }
    }
    Ok(())
}

/// All members know of a downgrade that one member starts, and another member can cancel it.
async fn downgrade(group: &Group<'_>) -> Result<()> {
    use downgrade_request::DowngradeAction;
    let mut clients = clients(group).await?;
    let count = clients.len();
    let request = |action: DowngradeAction| DowngradeRequest {
        action: action as i32,
        version: DOWNGRADE_TARGET.into(),
    };
    for index in 0..count {
        for client in &mut clients {
            let answer: DowngradeResponse =
                client.call(path::DOWNGRADE, &request(DowngradeAction::Validate)).await?;
            if answer.version != CLUSTER_VERSION {
                return Err(format!("unexpected cluster version {}", answer.version).into());
            }
        }
        for (by, action, expected) in [
            (index, DowngradeAction::Enable, (true, DOWNGRADE_TARGET)),
            ((index + 1) % count, DowngradeAction::Cancel, (false, "")),
        ] {
            clients[by].call::<_, DowngradeResponse>(path::DOWNGRADE, &request(action)).await?;
            for one in 0..count {
                let known = async || {
                    let info = group.cluster.status(one).await?.downgrade_info.unwrap_or_default();
                    Ok((info.enabled, info.target_version.as_str()) == expected)
                };
                eventually("all members know of a downgrade", known).await?;
            }
        }
        for client in &clients {
            let restored = async || {
                let validate = request(DowngradeAction::Validate);
                let answer: DowngradeResponse = client.clone().call(path::DOWNGRADE, &validate).await?;
                Ok(answer.version == CLUSTER_VERSION)
            };
            eventually("the cluster has its old version again", restored).await?;
        }
    }
    Ok(())
}

/// All members accept a token that one member issued.
async fn tokens(group: &Group<'_>) -> Result<()> {
    let mut clients = clients(group).await?;
    let root = || "root".to_owned();
    let user = AuthUserAddRequest { name: root(), password: root(), ..AuthUserAddRequest::default() };
    clients[0].call::<_, AuthUserAddResponse>(path::USER_ADD, &user).await?;
    let grant = AuthUserGrantRoleRequest { user: root(), role: root() };
    clients[1].call::<_, AuthUserGrantRoleResponse>(path::USER_GRANT_ROLE, &grant).await?;
    clients[2].call::<_, AuthEnableResponse>(path::AUTH_ENABLE, &AuthEnableRequest {}).await?;
    let login = AuthenticateRequest { name: root(), password: root() };
    let mut last = None;
    for turn in 0..LOGINS * clients.len() {
        let by = turn % clients.len();
        let mut issuer = clients[by].clone();
        let issued: AuthenticateResponse = issuer.call(path::AUTHENTICATE, &login).await?;
        for (index, client) in clients.iter().enumerate() {
            let answer = read_with(&client.with_token(&issued.token)).await?;
            if answer.code != 0 {
                let (from, to) = (group.kinds[by], group.kinds[index]);
                let text = answer.message;
                return Err(
                    format!("a token of {from:?} (m{by}) is refused by {to:?} (m{index}): {text}").into()
                );
            }
            last = Some(client.with_token(&issued.token));
        }
    }
    let mut client = last.ok_or("no token was issued")?;
    client.call::<_, AuthDisableResponse>(path::AUTH_DISABLE, &AuthDisableRequest {}).await?;
    Ok(())
}

async fn read_with(client: &Client) -> Result<Answer> {
    let request = RangeRequest { key: "probe".into(), ..RangeRequest::default() };
    client.clone().unary(path::RANGE, &request).await
}
