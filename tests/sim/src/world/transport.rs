//! The transport between members: messages, snapshots with their databases, and lease requests to the leader. Any of
//! them may be late, lost, or delivered to the wrong member.

use std::fmt;
use std::pin::Pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use trilith_disk::sim::SimDisk;
use trilith_disk::{Disk, Open};
use trilith_engine::bolt::{CHUNK_BYTES, Export};
use trilith_engine::{Image, Root};
use trilith_member::core::{LeaseCall, Outgoing, PeerEvent, Witness, stored_snapshot};
use trilith_member::incarnation::Greeting;
use trilith_proto::raftpb;
use trilith_rpc::status::Status;

use crate::member::{Member, poll};
use crate::net::Transfer;
use crate::world::{Event, World};

/// How long a follower waits before it asks an unreachable leader again.
const LEASE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How often the sender of a snapshot checks for an answer.
const ACK_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The length of the SHA-256 that ends a snapshot file.
const HASH_BYTES: usize = 32;
/// The network latency where it does not need to vary.
pub(crate) const LATENCY: Duration = Duration::from_micros(200);

/// A message in flight. A MsgSnap carries its database.
#[derive(Debug)]
pub(crate) struct Packet {
    from: u64,
    message: raftpb::Message,
    database: Option<Bytes>,
    greeting: Option<Greeting>,
}

/// A snapshot that has arrived. Its sender waits until the receiver has installed it.
pub(crate) struct Installation {
    from: u64,
    to: u64,
    /// The receiver's start count at arrival. After a restart the sender gets no answer.
    start: u64,
    /// The receiver's member id.
    id: u64,
    installing: Pin<Box<dyn Future<Output = Result<(), Status>>>>,
}

impl fmt::Debug for Installation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Installation").field("from", &self.from).field("to", &self.to).finish_non_exhaustive()
    }
}

impl World {
    /// The number of the member with this id.
    pub fn number_of(&self, id: u64) -> Option<u64> {
        self.members.values().find(|member| member.id == id).map(|member| member.number)
    }

    /// The number of the member that listens at the first of these peer URLs.
    pub(super) fn listener(&self, urls: &[String]) -> Option<u64> {
        let address = urls.first()?.strip_prefix("http://m")?;
        let number = address.split(':').next()?.parse().ok()?;
        Some(self.misrouted.get(&number).copied().unwrap_or(number))
    }

    /// The member that gets a message from `from` to the member `id`. If that member has dialed the sender, the
    /// message goes through its stream. Otherwise it goes to the address that the sender knows.
    pub(super) fn receiver(&self, from: u64, id: u64) -> Option<u64> {
        let dials = |member: &Member, id: u64| {
            let listed = member.membership.members.iter().find(|listed| listed.id == id)?;
            self.listener(&listed.peer_urls)
        };
        let (sender, owner) = (self.members.get(&from)?, self.number_of(id));
        let has_stream = owner.is_some_and(|owner| dials(&self.members[&owner], sender.id) == Some(from));
        if has_stream { owner } else { dials(sender, id).or(owner) }
    }

    /// Puts the output of a member's step on the network.
    pub(crate) fn send(&mut self, number: u64, outgoing: Outgoing) {
        let now = self.now;
        if let Some(membership) = outgoing.membership
            && let Some(member) = self.members.get_mut(&number)
        {
            member.membership = membership;
        }
        for message in outgoing.messages {
            self.post(number, message);
        }
        for (message, root) in outgoing.snapshots {
            self.post_snapshot(number, message, root);
        }
        for request in outgoing.leases {
            let leader = self.members[&number].facts().map_or(0, |facts| facts.leader);
            let leader = self.number_of(leader).unwrap_or(0);
            let at = self.net.resumes_at(now, number, leader) + LATENCY + self.net.distance;
            let witness = self.members[&number].process.as_ref().and_then(|process| process.handle.witness());
            self.schedule(at, Event::LeaseCall(number, leader, request, witness));
        }
        for call in outgoing.repairs {
            self.post_repair_call(number, call);
        }
        if outgoing.asks_versions {
            let all = self.members.keys().all(|other| self.is_up(*other) && self.connects(number, *other));
            let event = PeerEvent::Versions { lowest: all.then(|| trilith_proto::ETCD_VERSION.to_owned()) };
            self.notify_later(number, Duration::from_millis(2), event);
            if all {
                // All members run the newest version, which is also the target of any downgrade in progress.
                self.notify_later(number, Duration::from_millis(2), PeerEvent::Downgraded);
            }
        }
    }

    fn notify_later(&mut self, number: u64, after: Duration, event: PeerEvent) {
        let Some(start) = self.members.get(&number).map(|member| member.starts) else { return };
        self.schedule(self.now + after, Event::Notify(number, start, Box::new(event)));
    }

    pub(crate) fn notify(&mut self, number: u64, event: PeerEvent) {
        if let Some(process) = self.members.get(&number).and_then(|member| member.process.as_ref()) {
            // A full queue drops the event. Its sender repeats it.
            let _ = process.handle.peer_event(event);
            self.wake(number);
        }
    }

    fn post(&mut self, from: u64, message: raftpb::Message) {
        let Some(to) = self.receiver(from, message.to()) else { return };
        let numbers =
            [from, to, message.r#type.unwrap_or_default() as u64, message.index(), message.commit()];
        let (kind, term, index, commit) =
            (message.r#type(), message.term(), message.index(), message.commit());
        let (count, answer) = (message.entries.len(), if message.reject() { ", rejects" } else { "" });
        self.trace.event(
            self.now,
            &numbers,
            format_args!("m{from} -> m{to} {kind:?} t{term} i{index} c{commit} +{count}{answer}"),
        );
        self.kill_after_vote(from, &message);
        self.trigger_steps(from, to, kind);
        let reaches = self.reaches(from, to);
        let [first, duplicate] =
            if reaches { self.net.arrival_times(self.now, from, to) } else { [None, None] };
        if first.is_none() {
            self.notify_later(from, Duration::from_millis(1), PeerEvent::Unreachable(message.to()));
        }
        // Connections never duplicate data, and a duplicated proposal would be executed twice. So only messages that
        // raft must tolerate are duplicated.
        if let Some(at) = duplicate.filter(|_| kind != raftpb::MessageType::MsgProp) {
            let packet =
                Packet { from, message: message.clone(), database: None, greeting: self.greeting_of(from) };
            self.schedule(at, Event::Arrive(Box::new(packet)));
        }
        if let Some(at) = first {
            let at = at + self.vote_delay(kind);
            self.schedule(
                at,
                Event::Arrive(Box::new(Packet {
                    from,
                    message,
                    database: None,
                    greeting: self.greeting_of(from),
                })),
            );
        }
    }

    fn post_snapshot(&mut self, from: u64, message: raftpb::Message, root: Root) {
        let to = message.to();
        let failed = PeerEvent::SnapshotSent { to, delivered: false };
        let Some(mut bytes) = export_for_peer(root, self.sends_images) else {
            assert!(self.members[&from].damaged, "member {from} cannot export its snapshot");
            return self.notify_later(from, Duration::from_millis(1), failed);
        };
        let (time, transfer) = self.net.transfer(bytes.len());
        let (size, text) = (bytes.len(), format!("{transfer:?}"));
        self.trace.event(self.now, &[7, from, to], format_args!("m{from} sends {to:x} {size} bytes: {text}"));
        if transfer == Transfer::Cut {
            return self.notify_later(from, time / 2, failed);
        }
        if transfer == Transfer::Corrupted {
            self.snapshots_corrupted += 1;
            let at = self.random.below(bytes.len() as u64) as usize & !4095;
            let end = bytes.len().min(at + 4096);
            bytes[at..end].fill(0x5a);
        }
        let packet =
            Packet { from, message, database: Some(bytes.freeze()), greeting: self.greeting_of(from) };
        let receiver = self.receiver(from, to).unwrap_or_default();
        self.trigger_steps(from, receiver, raftpb::MessageType::MsgSnap);
        self.schedule(self.net.resumes_at(self.now, from, receiver) + time, Event::Arrive(Box::new(packet)));
    }

    /// Simulates that running members keep dialing each other's streams. That is how a removed member learns of its
    /// removal even if it has nothing to send.
    pub(crate) fn dial(&mut self) {
        let refuses = |number: u64, id| {
            let other = self.members.get(&number).filter(|other| other.process.is_some());
            other.is_some_and(|other| other.membership.removed.contains(&id))
        };
        let is_rejected = |member: &Member| {
            let mut dialed = member.membership.members.iter().filter(|listed| listed.id != member.id);
            member.process.is_some()
                && dialed.any(|listed| {
                    let other = self.listener(&listed.peer_urls);
                    other
                        .is_some_and(|other| refuses(other, member.id) && self.connects(member.number, other))
                })
        };
        let rejected: Vec<u64> =
            self.members.values().filter(|member| is_rejected(member)).map(|member| member.number).collect();
        for number in rejected {
            self.notify_later(number, LATENCY, PeerEvent::Removed);
        }
    }

    /// Lets the peers of a killed process find its port closed. In a script they learn it at different times, and
    /// some never, as if the process had restarted at once.
    pub(crate) fn close_streams(&mut self, killed: u64) {
        let id = self.members[&killed].id;
        let peers =
            self.members.keys().copied().filter(|peer| self.is_up(*peer) && self.connects(*peer, killed));
        for peer in peers.collect::<Vec<_>>() {
            let delay = match self.play.is_active() {
                true if self.random.one_in(8) => continue,
                true => self.random.time(Duration::from_micros(100), Duration::from_millis(20)),
                false => Duration::from_millis(1),
            };
            self.play.counts.refused_dials += 1;
            let stall = self.net.resumes_at(self.now, killed, peer) - self.now;
            self.notify_later(peer, stall + delay, PeerEvent::Down(id));
        }
    }

    /// Tells a member that its leader's port refuses, although the leader may be running. A firewall can do that.
    pub fn refuse_dial_to_leader(&mut self, number: u64) {
        let Some(facts) = self.members.get(&number).and_then(Member::facts) else { return };
        self.play.counts.wrong_hints += 1;
        self.notify_later(number, LATENCY, PeerEvent::Down(facts.leader));
    }

    /// Delivers a message in its wire format, if the receiver is up.
    pub(crate) fn arrive(&mut self, packet: Packet) {
        let Packet { from, message, database, greeting } = packet;
        let (id, is_snapshot) = (message.to(), database.is_some());
        let refused = match is_snapshot {
            true => PeerEvent::SnapshotSent { to: id, delivered: false },
            false => PeerEvent::Unreachable(id),
        };
        let to = self.receiver(from, id).filter(|to| self.is_up(*to) && self.reaches(from, *to));
        let to = to.filter(|to| self.accepts(*to, greeting.as_ref()));
        let Some(to) = to else { return self.notify_later(from, LATENCY, refused) };
        let sender = self.members.get(&from).map_or(0, |member| member.id);
        if self.members[&to].membership.removed.contains(&sender) {
            // The sender has also dialed that member for streams, and was told there that it is removed.
            return self.notify_later(from, LATENCY, PeerEvent::Removed);
        }
        if self.members[&to].id != id {
            self.messages_misdelivered += 1;
            return self.notify_later(from, LATENCY, refused);
        }
        let stored = database.is_none_or(|database| self.store_database(to, &message, &database));
        if !stored {
            return self.notify_later(from, LATENCY, refused);
        }
        let wire = message.encode_to_vec();
        let message = raftpb::Message::decode(Bytes::from(wire)).expect("an encoded message decodes");
        match &self.members[&to].process {
            Some(process) if is_snapshot => {
                let (handle, start) = (process.handle.clone(), self.members[&to].starts);
                let installing = Box::pin(async move { handle.install_snapshot(message).await });
                self.await_installation(Box::new(Installation { from, to, start, id, installing }));
                self.wake(to);
            }
            _ => self.notify(to, PeerEvent::Message(message)),
        }
    }

    /// Reports the outcome to the sender of a snapshot, once it is known and if the connection still exists.
    pub(crate) fn await_installation(&mut self, mut installation: Box<Installation>) {
        let (from, to) = (installation.from, installation.to);
        let answer = poll(installation.installing.as_mut());
        let delivered = matches!(answer, Some(Ok(())));
        let is_connected = self.process(to, installation.start).is_some() && self.connects(from, to);
        if answer.is_none() && is_connected {
            return self.schedule(self.now + ACK_POLL_INTERVAL, Event::Await(installation));
        }
        self.snapshots_acknowledged += u64::from(delivered && is_connected);
        let event = PeerEvent::SnapshotSent { to: installation.id, delivered: delivered && is_connected };
        self.notify_later(from, LATENCY, event);
    }

    /// Stores the database of a snapshot, as the real transport does. Returns false if the disk has no room.
    fn store_database(&self, to: u64, message: &raftpb::Message, database: &[u8]) -> bool {
        let member = &self.members[&to];
        let metadata = message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
        let index = metadata.map_or(0, |metadata| metadata.index());
        let path = stored_snapshot(&member.config.snap_dir(), index);
        let temp_path = path.with_extension("db.part");
        let stored = store(&member.disk, &temp_path, &path, database);
        assert!(
            stored.is_ok() || member.disk_faults.full || member.disk_faults.lost_sync,
            "cannot store a received snapshot: {stored:?}"
        );
        stored.is_ok()
    }

    /// Delivers a follower's lease request to the member that it considers the leader, as the real transport does.
    pub(crate) fn deliver_lease_call(
        &mut self,
        number: u64,
        leader: u64,
        request: LeaseCall,
        witness: Option<Witness>,
    ) {
        let connects = self.connects(number, leader);
        let process = self.members.get_mut(&leader).and_then(|member| member.process.as_mut());
        match process.filter(|_| connects) {
            Some(process) => {
                let handle = process.handle.clone();
                process.lease_calls.push((number, Box::pin(request.answer_witnessed(handle, witness))));
                self.wake(leader);
            }
            None => self.schedule(self.now + LEASE_RETRY_DELAY, Event::DropLeaseCall(number, request)),
        }
    }
}

/// Encodes a root in one of the two formats that peers send. Returns None if the root cannot be read.
pub(crate) fn export_for_peer(root: Root, as_image: bool) -> Option<BytesMut> {
    if !as_image {
        // Between members, a bbolt file has no hash at its end.
        return export_snapshot(root).map(|mut bytes| bytes.split_to(bytes.len() - HASH_BYTES));
    }
    let (mut image, mut bytes) = (Image::new(root), BytesMut::new());
    while let Some(chunk) = image.next_chunk().ok()? {
        bytes.extend_from_slice(&chunk);
    }
    Some(bytes)
}

/// Writes a root as a snapshot file. Returns None if the root cannot be read.
pub(crate) fn export_snapshot(root: Root) -> Option<BytesMut> {
    let mut export = Export::new(root).ok()?;
    let mut bytes = BytesMut::with_capacity(export.total_bytes() as usize + CHUNK_BYTES);
    while let Some(chunk) = export.next_chunk().ok()? {
        bytes.extend_from_slice(&chunk);
    }
    Some(bytes)
}

/// Writes a file, and gives it its name once its content is durable.
pub(crate) fn store(
    disk: &SimDisk,
    temp_path: &std::path::Path,
    path: &std::path::Path,
    bytes: &[u8],
) -> std::io::Result<()> {
    let file = disk.open(temp_path, Open::OpenOrCreate)?;
    file.set_len(0)?;
    file.write_all_at(bytes, 0)?;
    file.sync_data()?;
    disk.rename(temp_path, path)?;
    disk.sync_dir(path.parent().unwrap_or(path))
}
