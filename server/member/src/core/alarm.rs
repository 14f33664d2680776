//! Raises this member's alarms through the log.
//!
//! An alarm is proposed again until it is applied, so the code that detects a problem only has to report it once.

use trilith_proto::etcdserverpb::alarm_request::AlarmAction;
use trilith_proto::etcdserverpb::{AlarmRequest, AlarmType};
use trilith_rpc::status;
use trilith_state::apply::command::Command;

use super::proposals::Announcement;
use crate::answers::{AnswerQueue, Responder};

#[derive(Debug, Default)]
pub(super) struct PendingAlarms {
    no_space: Announcement,
    corrupt: Announcement,
    /// Callers whose requests exceeded the quota. As in etcd, they get their error once NOSPACE is active.
    over_quota: Vec<Responder>,
}

impl PendingAlarms {
    pub(super) fn of(&mut self, alarm: AlarmType) -> &mut Announcement {
        match alarm {
            AlarmType::Corrupt => &mut self.corrupt,
            AlarmType::Nospace | AlarmType::None => &mut self.no_space,
        }
    }

    /// Rejects a request that exceeded the quota. If NOSPACE is pending, the response waits for its proposal.
    pub(super) fn reject_over_quota(&mut self, responder: Responder, responses: &mut AnswerQueue) {
        match self.no_space {
            Announcement::Done => responses.push(responder, Err(status::NO_SPACE)),
            Announcement::Needed | Announcement::InFlight => self.over_quota.push(responder),
        }
    }

    pub(super) fn proposal_finished(
        &mut self,
        alarm: AlarmType,
        succeeded: bool,
        responses: &mut AnswerQueue,
    ) {
        self.of(alarm).finish(succeeded);
        if alarm == AlarmType::Nospace {
            self.over_quota.drain(..).for_each(|responder| responses.push(responder, Err(status::NO_SPACE)));
        }
    }
}

/// The command that disarms a member's alarm.
pub(super) fn deactivate(member_id: u64, alarm: AlarmType) -> Command {
    Command::Alarm(AlarmRequest { action: AlarmAction::Deactivate as i32, member_id, alarm: alarm as i32 })
}

/// The command that raises an alarm for a member.
pub(super) fn activate(member_id: u64, alarm: AlarmType) -> Command {
    Command::Alarm(AlarmRequest { action: AlarmAction::Activate as i32, member_id, alarm: alarm as i32 })
}
