//! Plays the steps of a script that wait for a message.

use std::time::Duration;

use trilith_proto::raftpb::MessageType;

use super::PlayEvent;
use crate::world::{Event, World};

/// A step is skipped if its message is not sent within this time. Otherwise steps that wait for a rare message would
/// pile up, and all be played at once.
const MAX_WAIT: Duration = Duration::from_secs(5);

impl World {
    /// Schedules the steps that wait for a message of this type.
    pub(crate) fn trigger_steps(&mut self, from: u64, to: u64, message: MessageType) {
        let mut waiting = std::mem::take(&mut self.play.waiting);
        waiting.retain(|&number| {
            let step = &self.play.steps[number];
            let Some(trigger) = step.trigger.filter(|_| self.now <= step.at + MAX_WAIT) else { return false };
            if trigger.message == message {
                self.schedule(self.now + trigger.delay, Event::Play(PlayEvent::Triggered(number, from, to)));
            }
            trigger.message != message
        });
        self.play.waiting = waiting;
    }

    /// Plays a step whose message was sent. Its sender and its receiver take the first two positions.
    pub(super) fn play_triggered(&mut self, number: usize, from: u64, to: u64) {
        if self.play.is_healed {
            return;
        }

        let mut members: Vec<u64> = self.members.keys().copied().collect();
        members.sort_by_key(|member| (*member != from, *member != to));
        self.play_step(number, members);
    }
}
