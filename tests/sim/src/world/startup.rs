//! Starts members as the server does: gathers the facts, has the real `decide` judge them, and acts. Also wipes and
//! restores their volumes.
//!
//! Such members compare their incarnations with each message. The checker follows only one incarnation, so it skips
//! them, and the caller checks what clients see.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use trilith_disk::Disk;
use trilith_disk::sim::SimDisk;
use trilith_engine::bolt::{BoltFile, Import, import};
use trilith_member::config::{Config, Join, Peer};
use trilith_member::core::{Handle, Membership};
use trilith_member::decision::{
    self, Action, Answer, Case, Decision, Flags, Joining, Local, Mode, PeerView, Peers,
};
use trilith_member::incarnation::Greeting;
use trilith_member::restore::{self, NewMember};
use trilith_member::service::cluster;
use trilith_proto::{etcdserverpb as pb, ids};
use trilith_state::apply::members;

use super::World;
use super::play::Connected;
use super::transport::{export_snapshot, store};
use crate::member::{Member, decode, peer_urls, poll};
use crate::script::Crash;

impl World {
    /// Adds a member with an empty disk, which stays down until it [boots](World::boot).
    pub fn add_host(&mut self, number: u64, config: Config) {
        let member = Member { decides_start: true, ..Member::new(number, config, self.now, 0) };
        self.members.insert(number, member);
    }

    /// Runs one round of a stopped member's start. Time passes while it calls its peers. Returns None if it is
    /// running or repairing itself.
    pub fn boot(&mut self, number: u64, mode: Mode) -> Option<Case> {
        if self.is_up(number) || self.startup_repairs.contains_key(&number) {
            return None;
        }
        let member = self.host(number);
        let config = Config { disk: Arc::new(member.disk.fork()), ..member.config.clone() };
        let flags = Flags::new(&config, mode, peer_urls(number));
        let local = decision::inspect(&config).local;
        member.waits_empty = matches!(local, Local::Empty { .. });

        let peers = self.gather(number, &flags, &local);
        let Decision { case, action } = decision::decide(&flags, &local, &peers);
        self.trace.event(self.now, &[90, number, case as u64], format_args!("m{number} decides: {case:?}"));
        match action {
            Action::Found => self.create(number, None),
            Action::Join(Joining::As(ids)) => {
                // A leader may count on the entries of its earlier volume.
                self.host(number).damaged = true;
                self.create(number, Some(ids));
            }
            Action::Join(Joining::AsLearner(_)) => {
                if let Some(ids) = self.add_as_learner(number) {
                    self.create(number, Some(ids));
                }
            }
            Action::Join(Joining::Again(_)) => {
                if self.remove_predecessor(number).is_some() {
                    let disk = Arc::new(self.host(number).disk.clone());
                    decision::forget_id(&Config { disk, ..config }).expect("the disk works");
                }
            }
            Action::Resume | Action::Repair => self.start(number),
            Action::Wait(_) => {}
            Action::Refuse(_) => self.host(number).waits_empty = false,
        }
        Some(case)
    }

    fn host(&mut self, number: u64) -> &mut Member {
        self.members.get_mut(&number).expect("the member exists")
    }

    fn create(&mut self, number: u64, join: Option<Join>) {
        let member = self.host(number);
        member.waits_empty = false;
        member.config.existing = join.is_some();
        member.config.join = join;
        self.start(number);
    }

    fn gather(&mut self, number: u64, flags: &Flags, local: &Local) -> Peers {
        let ask = |peer: Peer| {
            let answer = self.answer(number, &peer.peer_urls);
            (peer, answer)
        };
        let mut peers =
            Peers { answers: flags.other_founders().into_iter().map(ask).collect(), ..Peers::default() };
        peers.cluster = peers.first_view();
        if flags.mode.changes_membership() {
            match self.serving_peer(number) {
                Some(peer) => peers.cluster = Some(view_of(&peer)),
                None => peers.outage = Some("no member serves".to_owned()),
            }
        }

        if decision::decide(flags, local, &peers).case == Case::UnsafeRefill {
            for other in self.members.keys().copied().collect::<Vec<_>>() {
                let has_leader = self.members[&other].facts().is_some_and(|status| status.leader != 0);
                if has_leader
                    && self.connects(number, other)
                    && self.run(self.handle(other).read_point()).is_ok()
                {
                    peers.up_to_date.push(self.members[&other].id);
                }
            }
        }
        peers
    }

    fn answer(&self, from: u64, urls: &[String]) -> Answer {
        let reached = self.listener(urls).filter(|to| self.connects(from, *to));
        match reached.and_then(|to| self.members.get(&to)) {
            Some(Member { number, process: Some(process), .. }) => {
                Answer::of_open_member(view_of(&process.handle), self.greeting_of(*number))
            }
            Some(member) if member.waits_empty => Answer::Empty,
            _ => Answer::Unreachable("no response".to_owned()),
        }
    }

    /// The leader, if this member reaches it and it serves clients.
    fn serving_peer(&self, number: u64) -> Option<Handle> {
        let leader = self.handle(self.leader().filter(|leader| self.connects(number, *leader))?);
        let is_ready = poll(pin!(leader.ready()))?;
        is_ready.then_some(leader)
    }

    fn running_ids(&self) -> Connected {
        Connected(
            self.members.values().filter(|member| member.process.is_some()).map(|member| member.id).collect(),
        )
    }

    /// Removes the member with this one's peer URL, if there is one. Returns the leader after a success.
    fn remove_predecessor(&mut self, number: u64) -> Option<Handle> {
        let leader = self.serving_peer(number)?;
        if let Some(old) =
            view_of(&leader).members.iter().find(|listed| listed.peer_urls == peer_urls(number))
        {
            let request = pb::MemberRemoveRequest { id: old.id };
            self.run(cluster::member_remove(&leader, &self.running_ids(), request)).ok()?;
        }
        Some(leader)
    }

    fn add_as_learner(&mut self, number: u64) -> Option<Join> {
        let leader = self.remove_predecessor(number)?;
        let request = pb::MemberAddRequest { peer_ur_ls: peer_urls(number), is_learner: true };
        let response = self.run(cluster::member_add(&leader, &self.running_ids(), request)).ok()?;
        let added = decode::<pb::MemberAddResponse>(&response).member?;
        Some(Join { cluster_id: leader.status().cluster_id, member_id: added.id })
    }

    /// Has a member confirm its founding if it is ready.
    pub(super) fn check_founding(&self, number: u64) {
        let process = self.members[&number].process.as_ref();
        if let Some(incarnation) = process.and_then(|process| process.incarnation.as_ref()) {
            poll(pin!(incarnation.check_founding()));
        }
    }

    /// What a running member tells its peers, if it compares incarnations.
    pub(super) fn greeting_of(&self, number: u64) -> Option<Greeting> {
        Some(self.members.get(&number)?.process.as_ref()?.incarnation.as_ref()?.greeting())
    }

    /// Whether a running member accepts a peer with this greeting.
    pub(super) fn accepts(&self, number: u64, peer: Option<&Greeting>) -> bool {
        let incarnation =
            self.members[&number].process.as_ref().and_then(|process| process.incarnation.as_ref());
        incarnation.zip(peer).is_none_or(|(incarnation, peer)| incarnation.accept(peer).is_ok())
    }

    /// Whether two running members accept each other.
    pub fn accept_each_other(&self, one: u64, other: u64) -> bool {
        self.accepts(one, self.greeting_of(other).as_ref())
            && self.accepts(other, self.greeting_of(one).as_ref())
    }

    /// Kills a member, and gives it an empty volume.
    pub fn wipe(&mut self, number: u64) {
        self.crash(number, Crash::Killed);
        let member = self.host(number);
        member.disk = SimDisk::new();
        member.id = 0;
        member.membership = Membership::default();
        member.damaged = false;
        member.retired = false;
    }

    /// A snapshot file of a running member.
    pub fn save_snapshot(&self, number: u64) -> Bytes {
        export_snapshot(self.handle(number).root()).expect("the store is readable").freeze()
    }

    /// Wipes a member, and restores it as one of its initial cluster.
    pub fn restore_member(&mut self, number: u64, snapshot: &[u8], bump: u64) {
        self.wipe(number);
        let history = self.random.draw();
        let Member { config, disk, .. } = self.host(number);

        let path = Path::new("saved/snapshot");
        disk.create_dir_all(Path::new("saved")).expect("the disk works");
        disk.create_dir_all(&config.snap_dir()).expect("the disk works");
        store(disk, &path.with_extension("part"), path, snapshot).expect("the disk works");

        let disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let file = BoltFile::open(&*disk, path).expect("the snapshot is intact");
        let options = Import {
            bump_revision: bump,
            ..Import::new(disk.clone(), restore::staged_path(&config.data_dir))
        };
        import(&file, &options, &mut |_, _| {}).expect("the snapshot is intact");

        let id_of = |urls: &[String]| ids::member_id(urls, &config.initial_cluster_token, None);
        let founder = |Peer { name, peer_urls }| members::Member {
            id: id_of(&peer_urls),
            name,
            peer_urls,
            ..Default::default()
        };
        let mut members: Vec<_> = config.initial_cluster.iter().cloned().map(founder).collect();
        members.sort_by_key(|member| member.id);
        let member = NewMember {
            data_dir: &config.data_dir,
            log_dir: &config.log_dir(),
            segment_bytes: config.wal_segment_bytes,
            cluster_id: ids::cluster_id(&members.iter().map(|member| member.id).collect::<Vec<_>>()),
            member_id: id_of(&peer_urls(number)),
            members: &members,
            history,
            bump,
        };
        restore::complete(&disk, &member).expect("the disk works");
    }
}

fn view_of(handle: &Handle) -> PeerView {
    let members = members::list(handle.root().view()).expect("the store is readable");
    PeerView { cluster_id: handle.status().cluster_id, members }
}
