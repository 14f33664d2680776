//! Has each running member compare its keys with its peers', as the server does, and stops one that differs.
//!
//! The script's faults never split the history, so under a script every such report is a false alarm.

use std::pin::pin;
use std::time::Duration;

use trilith_member::agreement::{self, Agreement, Digest, Peers, Position};
use trilith_member::core::Handle;
use trilith_member::error::Fatal;
use trilith_member::quarantine::{Cause, Quarantine};
use trilith_state::apply::members::Member;

use super::World;
use crate::member::poll;
use crate::script::Crash;

/// Shorter than the server's, to meet more states.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The comparisons of one member.
#[derive(Debug, Default)]
pub(crate) struct Comparisons {
    agreement: Agreement,
    due_at: Duration,
}

/// The members that one member can reach.
struct Reachable(Vec<Handle>);

impl Reachable {
    fn find(&self, member: &Member) -> Option<&Handle> {
        self.0.iter().find(|handle| handle.status().member_id == member.id)
    }
}

impl Peers for Reachable {
    async fn digests(&self, members: &[Member], own: Position) -> Vec<Option<Digest>> {
        let digest = |member| poll(pin!(agreement::digest_for_peer(self.find(member)?, own)))?.ok();
        members.iter().map(digest).collect()
    }

    async fn hash_kv(&self, member: &Member, revision: i64) -> Option<(u32, i64)> {
        let (hash, compacted, _) = self.find(member)?.root().view().hash_kv(revision).ok()?;
        Some((hash, compacted))
    }
}

impl World {
    /// Runs a member's comparison if it is due.
    pub(super) fn compare_with_peers(&mut self, number: u64) {
        if self.comparisons.get(&number).is_some_and(|comparisons| self.now < comparisons.due_at) {
            return;
        }
        let handle_of = |number: &u64| Some(self.members.get(number)?.process.as_ref()?.handle.clone());
        let Some(handle) = handle_of(&number) else { return };
        let connected = self.members.keys().filter(|other| self.connects(number, **other));
        let connected =
            connected.filter(|other| **other == number || self.accept_each_other(number, **other));
        let peers = Reachable(connected.filter_map(handle_of).collect());

        let comparisons = self.comparisons.entry(number).or_default();
        comparisons.due_at = self.now + CHECK_INTERVAL;
        let outcome = poll(pin!(comparisons.agreement.check(&handle, &peers)));
        if let Ok(Some(divergence)) = outcome.expect("a comparison waits for nothing in the simulator") {
            let member = &self.members[&number];
            let quarantine =
                Quarantine::impose(&member.disk, &member.config.snap_dir(), Cause::Diverged, divergence);
            self.stop_quarantined(number, &Fatal::Quarantine(quarantine));
        }
    }

    /// Handles a member that has found its data to be incomplete or different. Returns false for any other error.
    pub(super) fn stop_quarantined(&mut self, number: u64, error: &Fatal) -> bool {
        let Fatal::Quarantine(quarantine) = error else { return false };
        let has_lost_entries = quarantine.cause == Cause::LostEntries;
        let is_expected = self.members[&number].damaged && (has_lost_entries || !self.play.is_active());
        assert!(is_expected, "member {number} raised a false alarm: {error}");

        self.trace.event(self.now, &[80, number], format_args!("m{number} stops: {error}"));
        self.crash(number, Crash::Killed);
        if has_lost_entries {
            self.start(number);
        }
        true
    }
}
