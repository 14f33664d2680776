//! Raises this member's alarms through the log.
//!
//! An alarm is proposed again until it is applied, so the code that detects a problem only has to report it once.
//!
//! The member disarms CORRUPT only if it has raised it for damage. A marker records that cause across restarts.

use trilith_proto::etcdserverpb::alarm_request::AlarmAction;
use trilith_proto::etcdserverpb::{AlarmRequest, AlarmType};
use trilith_rpc::status;
use trilith_state::apply::command::Command;

use super::marker::Marker;
use super::proposals::Announcement;
use crate::config::Config;
use crate::responses::{Responder, ResponseQueue};

/// The state of a CORRUPT alarm whose cause is damage. Its marker file exists unless this is `Clear`.
#[derive(Debug, Default, PartialEq, Eq)]
enum DamageAlarm {
    #[default]
    Clear,
    Raised,
    /// The proposal that disarms it is in flight.
    Disarming,
}

#[derive(Debug, Default)]
pub(super) struct PendingAlarms {
    no_space: Announcement,
    corrupt: Announcement,
    damage: DamageAlarm,
    /// Callers whose requests exceeded the quota. As in etcd, they get their error once NOSPACE is active.
    over_quota: Vec<Responder>,
}

impl PendingAlarms {
    pub(super) fn load(config: &Config) -> PendingAlarms {
        let damage =
            if Marker::DamageAlarm.is_set(config) { DamageAlarm::Raised } else { DamageAlarm::Clear };
        PendingAlarms { damage, ..PendingAlarms::default() }
    }

    pub(super) fn of(&mut self, alarm: AlarmType) -> &mut Announcement {
        match alarm {
            AlarmType::Corrupt => &mut self.corrupt,
            AlarmType::Nospace | AlarmType::None => &mut self.no_space,
        }
    }

    /// Rejects a request that exceeded the quota. If NOSPACE is pending, the response waits for its proposal.
    pub(super) fn reject_over_quota(&mut self, responder: Responder, responses: &mut ResponseQueue) {
        match self.no_space {
            Announcement::Done => responses.push(responder, Err(status::NO_SPACE)),
            Announcement::Needed | Announcement::InFlight => self.over_quota.push(responder),
        }
    }

    pub(super) fn proposal_finished(
        &mut self,
        alarm: AlarmType,
        succeeded: bool,
        responses: &mut ResponseQueue,
    ) {
        self.of(alarm).finish(succeeded);
        if alarm == AlarmType::Nospace {
            self.over_quota.drain(..).for_each(|responder| responses.push(responder, Err(status::NO_SPACE)));
        }
    }

    pub(super) fn is_raised_for_damage(&self) -> bool {
        self.damage != DamageAlarm::Clear
    }

    /// Asks for CORRUPT, and records damage as its cause.
    pub(super) fn raise_for_damage(&mut self, config: &Config) {
        if self.damage == DamageAlarm::Clear {
            self.damage = DamageAlarm::Raised;
            Marker::DamageAlarm.set(true, config);
        }
        self.corrupt.request();
    }

    /// Returns whether the caller must now propose to disarm CORRUPT. That waits for any proposal that raises it.
    pub(super) fn begin_disarm(&mut self) -> bool {
        let is_due = self.damage == DamageAlarm::Raised && self.corrupt != Announcement::InFlight;
        if is_due {
            (self.damage, self.corrupt) = (DamageAlarm::Disarming, Announcement::Done);
        }
        is_due
    }

    /// Whether that proposal is in flight.
    pub(super) fn is_disarming(&self) -> bool {
        self.damage == DamageAlarm::Disarming
    }

    /// Ends that proposal. `is_resolved` means that it has succeeded, and that no data was lost again meanwhile.
    pub(super) fn finish_disarm(&mut self, is_resolved: bool, config: &Config) {
        assert_eq!(self.damage, DamageAlarm::Disarming, "only a proposal in flight finishes");

        // A later proposal may be about to raise the alarm again.
        let is_resolved = is_resolved && self.corrupt == Announcement::Done;
        self.damage = if is_resolved { DamageAlarm::Clear } else { DamageAlarm::Raised };
        if is_resolved {
            Marker::DamageAlarm.set(false, config);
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
