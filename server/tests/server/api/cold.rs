//! A store that is larger than the memory budget.

use rustix::fs::{Advice, fadvise};
use trilith_proto::etcdserverpb as pb;
use trilith_testkit::Rng;

use crate::support::{Client, Member, block_on, new_data_dir, start};

/// With their values, the keys take twice the budget.
const KEYS: u64 = 1024;
const BUDGET: &str = "--trilith-memory-budget=16MiB";
const CLIENTS: u64 = 32;

/// A value that does not compress. Every other one is too large for a page.
fn value(n: u64, version: u64) -> Vec<u8> {
    Rng::new(version * KEYS + n).bytes(if n.is_multiple_of(2) { 64 << 10 } else { 700 })
}

fn for_each_key(member: &Member, call: impl AsyncFn(&Client, u64) + Copy + 'static) {
    let address = member.address;
    let run = |first| async move {
        let client = Client::connect(address).await;
        for n in (first..KEYS).step_by(CLIENTS as usize) {
            call(&client, n).await;
        }
    };
    block_on(async {
        let clients: Vec<_> = (0..CLIENTS).map(|first| tokio::task::spawn_local(run(first))).collect();
        for client in clients {
            client.await.unwrap();
        }
    });
}

#[test]
fn a_store_larger_than_the_budget_is_served_with_and_without_io_uring() {
    let dir = new_data_dir("cold");
    let member = start(&dir, &[BUDGET]);
    for_each_key(&member, async |client, n| assert!(client.put(&n.to_string(), value(n, 0)).await > 1));
    member.stop();
    for (version, io) in [(0, "--trilith-wal-io=auto"), (1, "--trilith-wal-io=sync")] {
        let file = std::fs::File::open(dir.join("member/snap/db")).unwrap();
        fadvise(&file, 0, None, Advice::DontNeed).unwrap();
        let member = start(&dir, &[BUDGET, io]);
        for_each_key(&member, async move |client, n| {
            let key = n.to_string().into();
            let (found, version) = if n.is_multiple_of(3) {
                let put = pb::PutRequest {
                    key,
                    value: value(n, version + 1).into(),
                    prev_kv: true,
                    ..Default::default()
                };
                (client.call::<_, pb::PutResponse>("/etcdserverpb.KV/Put", &put).await.prev_kv, version)
            } else {
                let get = pb::RangeRequest { key, ..Default::default() };
                (client.call::<_, pb::RangeResponse>("/etcdserverpb.KV/Range", &get).await.kvs.pop(), 0)
            };
            assert!(found.unwrap().value == value(n, version), "key {n} with {io}");
        });
        let files = std::fs::read_dir(format!("/proc/{}/fd", member.id())).unwrap();
        let mut files = files.filter_map(|fd| fd.ok()?.path().read_link().ok());
        let has_ring = files.any(|file| file.ends_with("anon_inode:[io_uring]"));
        assert!(!(has_ring && io.ends_with("sync")));
        member.stop();
    }
}

#[test]
fn a_budget_above_the_memory_limit_is_reported() {
    let dir = new_data_dir("budget");
    let member = crate::support::spawn(&dir, &["--trilith-memory-budget=100000GiB"]);
    member.wait_for("--trilith-memory-budget exceeds the memory limit");
    member.wait_until_ready();
    member.stop();
}
