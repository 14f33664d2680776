//! Alarms: which members have raised which, stored in the tree `Alarm` in etcd's format.
//!
//! Alarms change through the log alone, so all members reject the same commands. The set in memory mirrors the tree,
//! and only applied entries may change it.

use std::collections::BTreeSet;

use prost::Message;
use trilith_engine::{Store, StoreError, TreeId, View};
use trilith_proto::etcdserverpb::alarm_request::AlarmAction;
use trilith_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};
use trilith_rpc::status::{self, Status};

use super::command::Command;
use super::quota;

/// The active alarms.
#[derive(Debug, Clone, Default)]
pub struct Alarms {
    /// Alarm type and member id.
    active: BTreeSet<(i32, u64)>,
}

fn member(&(alarm, member_id): &(i32, u64)) -> AlarmMember {
    AlarmMember { member_id, alarm }
}

/// The log line for a raised alarm: what it means and what the operator should do.
fn raised_message(alarm: i32) -> &'static str {
    match AlarmType::try_from(alarm) {
        Ok(AlarmType::Nospace) => {
            "alarm raised: the database has reached its quota, and writes are refused; compact old revisions or raise \
             --quota-backend-bytes, then run 'etcdctl alarm disarm'"
        }
        Ok(AlarmType::Corrupt) => {
            "alarm raised: this member's data differs from the other members', and requests are refused; replace the \
             member, then run 'etcdctl alarm disarm'"
        }
        Ok(AlarmType::None) | Err(_) => "alarm raised",
    }
}

fn log_alarm(&(alarm, member_id): &(i32, u64), message: &str) {
    let name = AlarmType::try_from(alarm).map_or("unknown", |alarm| alarm.as_str_name());
    log::warn!(alarm = name, "member-id":% = format!("{member_id:x}"); "{message}");
}

impl Alarms {
    /// Reads the alarms from the store.
    ///
    /// # Errors
    /// `Inconsistent` if a record is not an alarm; `Io` and `Corrupt` if the store cannot be read.
    pub fn restore(view: View<'_>) -> Result<Alarms, StoreError> {
        let mut alarms = Alarms::default();
        let mut cursor = view.seek(TreeId::Alarm, b"")?;
        while let Some(key) = cursor.key() {
            let found = AlarmMember::decode(key).map_err(|error| {
                StoreError::Inconsistent(format!("malformed record in tree alarm: {error}"))
            })?;
            alarms.active.insert((found.alarm, found.member_id));
            cursor.next()?;
        }
        Ok(alarms)
    }

    /// Whether any member has raised this alarm.
    pub fn is_active(&self, alarm: AlarmType) -> bool {
        let alarm = alarm as i32;
        self.active.range((alarm, 0)..=(alarm, u64::MAX)).next().is_some()
    }

    /// Whether the given member has raised this alarm.
    pub fn is_raised_by(&self, member_id: u64, alarm: AlarmType) -> bool {
        self.active.contains(&(alarm as i32, member_id))
    }

    /// Logs the active alarms when the member starts.
    pub fn log(&self) {
        self.active.iter().for_each(|entry| log_alarm(entry, raised_message(entry.0)));
    }

    /// All active alarms, ordered by type, then by member.
    pub fn list(&self) -> impl Iterator<Item = AlarmMember> + '_ {
        self.active.iter().map(member)
    }

    /// Carries out a request and returns the alarms for its response.
    pub(super) fn apply(
        &mut self,
        store: &mut Store,
        request: &AlarmRequest,
    ) -> Result<Vec<AlarmMember>, StoreError> {
        let none = AlarmType::None as i32;
        let entry = (request.alarm, request.member_id);
        let key = member(&entry).encode_to_vec();

        match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Get) => {
                let wanted = |found: &AlarmMember| request.alarm == none || found.alarm == request.alarm;
                return Ok(self.list().filter(wanted).collect());
            }
            Ok(AlarmAction::Activate) if request.alarm != none => {
                if self.active.insert(entry) {
                    store.insert(TreeId::Alarm, &key, b"")?;
                    log_alarm(&entry, raised_message(request.alarm));
                }
                return Ok(vec![member(&entry)]);
            }
            Ok(AlarmAction::Deactivate) if self.active.remove(&entry) => {
                store.remove(TreeId::Alarm, &key)?;
                log_alarm(&entry, "alarm disarmed");
                return Ok(vec![member(&entry)]);
            }
            // An unknown action makes etcd's handler panic.
            Ok(AlarmAction::Activate | AlarmAction::Deactivate) | Err(_) => {}
        }
        Ok(Vec::new())
    }

    /// The error with which the active alarms reject a command, if they do.
    pub(super) fn refusal(&self, command: &Command) -> Option<Status> {
        if self.active.is_empty() {
            return None;
        }

        let accesses_data = matches!(
            command,
            Command::Range(_)
                | Command::Put(_)
                | Command::DeleteRange(_)
                | Command::Txn(_)
                | Command::Compaction(_)
                | Command::LeaseGrant(_)
                | Command::LeaseRevoke(_)
        );

        if accesses_data && self.is_active(AlarmType::Corrupt) {
            return Some(status::CORRUPT);
        }
        if self.is_active(AlarmType::Nospace) && quota::cost(command) > 0 {
            return Some(status::NO_SPACE);
        }
        None
    }
}

/// An alarm in protobuf's text format, as Status shows it.
pub fn text(member: &AlarmMember) -> String {
    let id = if member.member_id == 0 { String::new() } else { format!("memberID:{} ", member.member_id) };
    match AlarmType::try_from(member.alarm) {
        Ok(AlarmType::None) => id.trim_end().to_owned(),
        Ok(alarm) => format!("{id}alarm:{}", alarm.as_str_name()),
        Err(_) => format!("{id}alarm:{}", member.alarm),
    }
}
