//! Damages the store of a running member, carries its repair requests, and checks that it heals without the operator.

use std::sync::Arc;
use std::time::Duration;

use trilith_disk::{Disk, Open};
use trilith_engine::{FilePart, Options, verify};
use trilith_member::core::PeerEvent;
use trilith_member::maintenance::RepairCall;

use super::{Event, World};
use crate::member::{Member, PendingRepairCall, Process, poll};

/// A member may fail to read for this long after its repair, since slow readers hold roots from before it.
const MAX_ROOT_AGE: Duration = Duration::from_secs(10);

impl Member {
    /// The damaged parts of its store's file.
    pub fn store_faults(&self) -> Vec<FilePart> {
        let options = Options {
            path: self.config.snap_dir().join("db"),
            disk: Arc::new(self.disk.fork()),
            cache_bytes: 2 << 20,
            os_cache_bytes: u64::MAX,
            dirty_bytes_max: 1 << 20,
            compress: false,
        };
        let verified = verify(&options, &mut |_| ()).expect("the file is readable");
        verified.faults.into_iter().map(|fault| fault.part).collect()
    }

    /// Whether it has repaired all damage that a running member can find.
    pub(crate) fn has_healed(&self) -> bool {
        self.repairing_since.is_some()
            && self.process.as_ref().is_some_and(|process| !process.handle.is_damaged())
            && !self.store_faults().iter().any(|part| matches!(part, FilePart::Tree(..)))
    }
}

impl World {
    /// Flips one bit in the store at each of these offsets. The member must repair that by itself.
    pub fn flip_in_store(&mut self, number: u64, offsets: &[u64]) {
        let Some(member) = self.members.get_mut(&number) else { return };
        let path = member.config.snap_dir().join("db");
        let len =
            member.disk.open(&path, Open::ReadOnly).and_then(|file| file.len()).expect("the store exists");
        // Otherwise a crash could undo the damage.
        member.disk.settle();
        for offset in offsets {
            member
                .disk
                .corrupt(&path, offset % len, 1 << self.random.below(8))
                .expect("the offset is in the file");
        }
        (member.damaged, member.repairing_since) = (true, Some(self.now));
    }

    /// Stops excusing the errors of members whose files are intact again.
    pub(super) fn check_repairs(&mut self) {
        for member in self.members.values_mut() {
            let Some(since) = member.repairing_since else { continue };
            if member.process.as_ref().is_none_or(|process| process.handle.is_damaged()) {
                member.repairing_since = Some(self.now);
            } else if self.now >= since + MAX_ROOT_AGE {
                member.damaged = !member.store_faults().is_empty();
                member.repairing_since = member.damaged.then_some(self.now);
            }
        }
    }

    /// When a request or response arrives. None if it is lost.
    fn arrival(&mut self, from: u64, to: u64) -> Option<Duration> {
        if self.reaches(from, to) { self.net.arrival_times(self.now, from, to)[0] } else { None }
    }

    pub(super) fn post_repair_call(&mut self, from: u64, call: RepairCall) {
        let to = self.receiver(from, call.to).filter(|to| self.is_up(*to) && !self.drops_repair_calls);
        let Some((to, at)) = to.and_then(|to| Some((to, self.arrival(from, to)?))) else {
            // The caller may notice at once, or only by its timeout.
            if !self.play.is_active() || self.random.one_in(2) {
                self.notify(from, PeerEvent::RepairResponse { id: call.id, body: None });
            }
            return;
        };
        self.trace.event(self.now, &[70, from, to], format_args!("m{from} asks m{to} for a repair"));
        self.schedule(
            at + self.repair_call_delay,
            Event::RepairCall(from, self.members[&from].starts, to, call),
        );
    }

    pub(super) fn deliver_repair_call(&mut self, from: u64, start: u64, to: u64, call: RepairCall) {
        let Some(sender) = self.members.get(&from).map(|member| member.id) else { return };
        let Some(member) = self.members.get_mut(&to) else { return };
        let knows_sender = from != to && member.membership.members.iter().any(|listed| listed.id == sender);
        let Some(process) = member.process.as_mut().filter(|_| knows_sender) else { return };
        let handle = process.handle.clone();
        let response = Box::pin(async move {
            PeerEvent::RepairResponse {
                id: call.id,
                body: handle.answer_repair(sender, call.body).await.ok(),
            }
        });
        process.repair_calls.push(PendingRepairCall { from, start, response });
        self.wake(to);
    }

    /// After a step: sends the responses that are ready, and counts the member's own repairs.
    pub(super) fn poll_repairs(&mut self, number: u64, process: &mut Process) {
        process.repair_calls.retain_mut(|call| {
            let Some(event) = poll(call.response.as_mut()) else { return true };
            if let Some(at) = self.arrival(number, call.from) {
                self.schedule(at, Event::Notify(call.from, call.start, Box::new(event)));
            }
            false
        });
        let metrics = process.handle.metrics();
        let repaired = (metrics.repaired_pages.get(), metrics.repaired_stores.get());
        let before = std::mem::replace(&mut process.repaired, repaired);
        self.play.counts.pages_repaired += repaired.0 - before.0;
        self.play.counts.stores_repaired += repaired.1 - before.1;
    }
}
