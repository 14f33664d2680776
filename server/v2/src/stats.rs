//! `/v2/stats`: who leads, and how many requests this process has served. It omits the figures that v3 does not tell.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use http::StatusCode;
use serde_json::{Map, Value, json};

use crate::members::{self, Failure};
use crate::record::Action;
use crate::session::Session;

/// The counted actions, with the names of their counters.
const COUNTED: [(Action, &str); 7] = [
    (Action::Get, "gets"),
    (Action::Set, "sets"),
    (Action::Delete, "delete"),
    (Action::Update, "update"),
    (Action::Create, "create"),
    (Action::CompareAndSwap, "compareAndSwap"),
    (Action::CompareAndDelete, "compareAndDelete"),
];

/// The successes and failures of each of [`COUNTED`].
#[derive(Debug, Default)]
pub(crate) struct Counters([[AtomicU64; 2]; COUNTED.len()]);

impl Counters {
    pub(crate) fn count(&self, action: Action, has_failed: bool) {
        if let Some(at) = COUNTED.iter().position(|(counted, _)| *counted == action) {
            self.0[at][usize::from(has_failed)].fetch_add(1, Relaxed);
        }
    }

    /// `/v2/stats/store`
    pub(crate) fn to_json(&self, watchers: usize) -> Value {
        let mut fields = Map::new();
        for ((_, name), [successes, failures]) in COUNTED.iter().zip(&self.0) {
            fields.insert(format!("{name}Success"), successes.load(Relaxed).into());
            fields.insert(format!("{name}Fail"), failures.load(Relaxed).into());
        }
        fields.insert("watchers".to_owned(), watchers.into());
        fields.into()
    }
}

/// `/v2/stats/self`
pub(crate) async fn of_member(session: &mut Session) -> Result<Value, Failure> {
    let status = members::status(session).await?;
    let id = status.header.unwrap_or_default().member_id;
    let member = members::list(session, None).await?.into_iter().find(|member| member.id == id);
    Ok(json!({
        "name": member.unwrap_or_default().name,
        "id": format!("{id:x}"),
        "state": if status.leader == id { "StateLeader" } else { "StateFollower" },
        "leaderInfo": { "leader": if status.leader == 0 { String::new() } else { format!("{:x}", status.leader) } },
    }))
}

/// `/v2/stats/leader`
pub(crate) async fn of_leader(session: &mut Session) -> Result<Value, Failure> {
    let status = members::status(session).await?;
    if status.leader != status.header.unwrap_or_default().member_id {
        return Err(Failure(StatusCode::FORBIDDEN, "not current leader".to_owned()));
    }
    let followers =
        members::list(session, None).await?.into_iter().filter(|member| member.id != status.leader);
    let followers: Map<_, _> = followers.map(|member| (format!("{:x}", member.id), json!({}))).collect();
    Ok(json!({ "leader": format!("{:x}", status.leader), "followers": followers }))
}
