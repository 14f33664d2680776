//! Damages the files of a stopped member, and runs the repair with which it starts.
//!
//! The repair is a future that the world polls. Each request and each response takes one poll, and fails unless the
//! network connects the two members at that time. So every other fault can occur in the middle of a repair.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use trilith_disk::sim::{SimDisk, Survivors};
use trilith_disk::{Disk, Open};
use trilith_member::config::{Config, Join};
use trilith_member::core::{Core, Handle, stored_snapshot};
use trilith_member::error::Fatal;
use trilith_member::repair::{Entries, Fetched, Peers, StartupRepair};
use trilith_proto::raftpb::SnapshotMetadata;
use trilith_rpc::status::Status;
use trilith_state::apply::members::{self, Member};

use super::transport::{export_for_peer, store};
use super::{Event, World};
use crate::member::{peer_urls, poll};
use crate::script::Crash;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After this time the member gives up, as the server does, and the operator replaces it.
const REPAIR_TIME_MAX: Duration = Duration::from_secs(30);
/// An offset in each meta page of a store.
const META_OFFSETS: [u64; 2] = [100, 4096 + 100];

/// A repair in progress.
pub(crate) struct RunningRepair {
    future: Pin<Box<dyn Future<Output = Fetched>>>,
    network: Rc<Network>,
    give_up_at: Duration,
}

impl std::fmt::Debug for RunningRepair {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RunningRepair").field("give_up_at", &self.give_up_at).finish_non_exhaustive()
    }
}

/// The damaged member's view of its peers.
struct Network {
    /// The members that it can reach now, by URL.
    reachable: RefCell<BTreeMap<String, Handle>>,
    disk: SimDisk,
    snap_dir: PathBuf,
}

async fn next_poll() {
    let mut is_due = false;
    poll_fn(|_| if std::mem::replace(&mut is_due, true) { Poll::Ready(()) } else { Poll::Pending }).await;
}

impl Network {
    /// Waits for the next poll, and returns the member at the URL.
    async fn reach(&self, url: &str) -> Result<Handle, String> {
        next_poll().await;
        self.reachable.borrow().get(url).cloned().ok_or_else(|| "unreachable".to_owned())
    }

    async fn call<T>(
        &self,
        url: &str,
        ids: Join,
        serve: impl AsyncFnOnce(Handle) -> Result<T, Status>,
    ) -> Result<T, String> {
        let peer = self.reach(url).await?;
        if !matches!(members::get(peer.root().view(), ids.member_id), Ok(Some(_))) {
            return Err("not a member".to_owned());
        }
        let response = serve(peer).await.map_err(|error| error.to_string())?;
        self.reach(url).await.map(|_| response)
    }
}

impl Peers for Network {
    async fn members(&self, url: &str) -> Result<(u64, Vec<Member>), String> {
        let peer = self.reach(url).await?;
        Ok((peer.facts().cluster_id, members::list(peer.root().view()).map_err(|error| error.to_string())?))
    }

    async fn barrier(&self, url: &str, ids: Join) -> Result<u64, String> {
        self.call(url, ids, async |peer| peer.barrier_for_peer().await).await
    }

    async fn entries(&self, url: &str, ids: Join, after: u64) -> Result<Entries, String> {
        self.call(url, ids, async |peer| peer.entries_for_peer(after).await).await
    }

    async fn store(&self, url: &str, ids: Join) -> Result<SnapshotMetadata, String> {
        let export = async |peer: Handle| {
            peer.store_for_peer().map(|(root, at)| (export_for_peer(root, at.index().is_multiple_of(2)), at))
        };
        let (bytes, position) = self.call(url, ids, export).await?;
        let path = stored_snapshot(&self.snap_dir, position.index());
        let saved = store(&self.disk, &self.snap_dir.join("tmp"), &path, &bytes.ok_or("unreadable")?);
        saved.map(|()| position).map_err(|error| error.to_string())
    }
}

impl World {
    /// Cuts a member's power, and flips bits in its log and store. Damage to the store includes both meta pages.
    ///
    /// Flips that would not prevent the next start are undone, because they may look like a torn write.
    pub fn damage_at_rest(&mut self, number: u64, in_log: u64, in_store: u64) {
        self.crash(number, Survivors::None);
        let Some(member) = self.members.get_mut(&number) else { return };
        let (disk, random) = (member.disk.fork(), &mut self.random);
        let mut segments = disk.list(&member.config.data_dir.join("member/wal")).unwrap_or_default();
        segments.retain(|path| path.extension().is_some_and(|end| end == "wal"));
        let store = member.config.snap_dir().join("db");
        let files = segments.iter().rev().take(2).map(|path| (path, in_log)).chain([(&store, in_store)]);
        for (path, count) in files {
            let len = written_len(&disk, path);
            for _ in 0..count {
                let _ = disk.corrupt(path, random.below(len), 1 << random.below(8));
            }
        }
        for offset in META_OFFSETS.into_iter().filter(|_| in_store > 0) {
            let _ = disk.corrupt(&store, offset, 0xff);
        }
        if Core::open(Config { disk: Arc::new(disk.fork()), ..member.config.clone() }).is_err() {
            (member.disk, member.damaged) = (disk, true);
            self.damaged_at_rest = Some(number);
        }
    }

    /// Begins a repair after a failed start, if the error allows one.
    pub(super) fn begin_startup_repair(&mut self, number: u64, error: &Fatal) {
        let member = &self.members[&number];
        let config = Config { disk: Arc::new(member.disk.clone()), ..member.config.clone() };
        let Some(mut repair) = StartupRepair::after(error, &config) else { return };
        let (disk, snap_dir, start) = (member.disk.clone(), config.snap_dir(), member.starts);
        let network = Rc::new(Network { reachable: RefCell::default(), disk, snap_dir });
        let peers = network.clone();
        let future = Box::pin(async move {
            loop {
                if let Ok(fetched) = repair.attempt(&*peers).await {
                    return fetched;
                }
                next_poll().await;
            }
        });
        self.startup_repairs
            .insert(number, RunningRepair { future, network, give_up_at: self.now + REPAIR_TIME_MAX });
        self.schedule(self.now, Event::StartupRepair(number, start));
    }

    pub(super) fn continue_startup_repair(&mut self, number: u64, start: u64) {
        if self.members.get(&number).is_some_and(|member| member.starts != start) {
            return;
        }
        let repair = self.startup_repairs.remove(&number).filter(|repair| self.now < repair.give_up_at);
        let (Some(mut repair), Some(member)) = (repair, self.members.get(&number)) else { return };
        let (disk, ops_before) = (member.disk.clone(), member.disk.op_count());
        repair.network.reachable.replace(self.reachable_from(number));
        let Some(fetched) = poll(repair.future.as_mut()) else {
            self.members.keys().copied().collect::<Vec<_>>().into_iter().for_each(|peer| self.wake(peer));
            self.startup_repairs.insert(number, repair);
            return self.schedule(self.now + POLL_INTERVAL, Event::StartupRepair(number, start));
        };
        self.trace.event(self.now, &[60, number], format_args!("m{number} is repaired with: {fetched:?}"));
        *match fetched {
            Fetched::Entries => &mut self.play.counts.rescues_with_entries,
            Fetched::Store => &mut self.play.counts.rescues_with_store,
        } += 1;
        if self.play.is_active() && !self.play.is_healed && self.random.one_in(3) {
            let cut = ops_before + self.random.below((disk.op_count() - ops_before) as u64) as usize;
            let survivors = Survivors::Random(self.random.draw());
            self.terminate(number, Crash::Power(survivors), cut);
        }
        self.start(number);
        self.check_acknowledged_entries(number);
        if self.is_up(number) && self.damaged_at_rest.take_if(|damaged| *damaged == number).is_some() {
            self.members.entry(number).and_modify(|member| member.damaged = false);
        }
    }

    /// Checks that a member that was just repaired has all entries that a leader may count on.
    fn check_acknowledged_entries(&self, number: u64) {
        let Some(own) = self.members[&number].facts() else { return };
        let handles = self.members.values().filter_map(|member| Some(&member.process.as_ref()?.handle));
        let progress = handles.filter(|peer| peer.facts().term >= own.term).flat_map(Handle::progress);
        for (_, matched) in progress.filter(|(id, _)| *id == own.member_id) {
            assert!(matched <= own.commit, "member {number} has lost acknowledged entry {matched}");
        }
    }

    fn reachable_from(&self, number: u64) -> BTreeMap<String, Handle> {
        let reach = |address: &u64| {
            let listener = *self.misrouted.get(address).unwrap_or(address);
            let process = self.members.get(&listener)?.process.as_ref()?;
            self.connects(number, listener).then(|| (peer_urls(*address).concat(), process.handle.clone()))
        };
        self.members.keys().chain(self.misrouted.keys()).filter_map(reach).collect()
    }
}

/// The length of a file without the zeros at its end; at least 1.
fn written_len(disk: &SimDisk, path: &Path) -> u64 {
    let file = disk.open(path, Open::ReadOnly).expect("the file exists");
    let mut bytes = vec![0; file.len().unwrap_or(0) as usize];
    file.read_exact_at(&mut bytes, 0).expect("the range is inside the file");
    bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) as u64 + 1
}
