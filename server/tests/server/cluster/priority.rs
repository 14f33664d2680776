//! The threads that transfer a snapshot have the priority of their process.

use std::io::{self, Read};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::{fs, thread};

use trilith_testkit::free_address;

use crate::support::block_on;
use crate::support::cluster::{Cluster, new_launches, put, until};

/// Forwards connections, but only the first two megabytes of what each one sends.
fn stall_large_requests(from: SocketAddr, to: SocketAddr) {
    let listener = TcpListener::bind(from).unwrap();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(to) else { continue };
            let (mut requests, mut upstream) = (client.try_clone().unwrap(), server.try_clone().unwrap());
            thread::spawn(move || io::copy(&mut requests.by_ref().take(2 << 20), &mut upstream));
            thread::spawn(move || io::copy(&mut &server, &mut &client));
        }
    });
}

/// The name of each thread, with its nice value and scheduling policy. The main thread comes first.
fn threads(pid: u32) -> Vec<(String, [String; 2])> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    let stats = tasks.filter_map(|task| fs::read_to_string(task.path().join("stat")).ok());
    let parse = |stat: String| {
        let (name, fields) = stat.split_once('(')?.1.rsplit_once(") ")?;
        // The numbers are those of proc_pid_stat(5).
        let field = |number: usize| fields.split(' ').nth(number - 3).map(str::to_owned);
        Some((name.to_owned(), [field(19)?, field(41)?]))
    };
    stats.filter_map(parse).collect()
}

#[test]
fn sender_and_receiver_of_a_snapshot_keep_their_priority() {
    let mut launches = new_launches("priority", 3);
    let proxy = free_address();
    launches[2].custom_peer_url = Some(format!("http://{proxy}"));
    stall_large_requests(proxy, launches[2].peer);
    let flags = ["--snapshot-count=10", "--snapshot-catchup-entries=2", "--trilith-compress-values=false"];
    let mut cluster = Cluster::start_with(launches, &flags);
    cluster.kill(2);

    block_on(async {
        // The store exceeds the sockets' buffers, so the sender blocks as well.
        let (leader, value) = (cluster.leader().await, "x".repeat(1 << 20));
        for n in 0..40 {
            put(cluster.client(leader), "key", if n < 16 { &value } else { "" }).await.unwrap();
        }
        let receiver = cluster.spawn(2, &flags);
        receiver.wait_for("receiving database snapshot");

        for pid in [receiver.id(), cluster.members[leader].as_ref().unwrap().id()] {
            let has_worker = |threads: &Vec<(String, _)>| threads.iter().any(|(name, _)| name == "worker");
            let threads = until(async || Some(threads(pid)).filter(has_worker)).await;
            let [main_nice, main_policy] = &threads[0].1;
            for (name, [nice, policy]) in &threads {
                assert!(policy == main_policy && (name != "worker" || nice == main_nice), "{threads:?}");
            }
        }
    });
}
