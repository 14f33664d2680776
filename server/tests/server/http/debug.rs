//! `/debug/pprof` and `/debug/vars` on the client port, as `go tool pprof` and scripts for etcd use them.

use std::collections::HashSet;
use std::io::Read;
use std::net::SocketAddr;
use std::process::Command;

use flate2::read::GzDecoder;
use prost::Message;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use trilith_proto::profiles::Profile;

use crate::support::cluster::{Launch, new_launch};
use crate::support::peers::exchange;
use crate::support::{Client, block_on, new_data_dir, start};

/// An HTTP response. The head is in lower case.
struct HttpResponse {
    status: u16,
    head: String,
    body: Vec<u8>,
}

impl HttpResponse {
    fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    /// Decodes the body as a gzipped profile.
    fn profile(&self) -> Profile {
        assert_eq!(self.status, 200, "{}", String::from_utf8_lossy(&self.body));
        assert!(self.head.contains("content-type: application/octet-stream\r\n"), "{}", self.head);
        let mut bytes = Vec::new();
        GzDecoder::new(&*self.body).read_to_end(&mut bytes).unwrap();
        Profile::decode(&*bytes).unwrap()
    }
}

async fn get(address: SocketAddr, path: &str) -> HttpResponse {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    let mut response = exchange(address, &request).await;
    let end = response.windows(4).position(|four| four == b"\r\n\r\n").unwrap() + 4;
    let head = String::from_utf8(response[..end].to_vec()).unwrap().to_lowercase();
    HttpResponse { status: head[9..12].parse().unwrap(), head, body: response.split_off(end) }
}

/// The functions on a sample's stack, innermost first, including inlined ones.
fn functions<'p>(profile: &'p Profile, locations: &'p [u64]) -> impl Iterator<Item = &'p str> {
    let lines = locations.iter().flat_map(|id| &profile.location[*id as usize - 1].line);
    lines.map(|line| {
        let function = profile.function.iter().find(|function| function.id == line.function_id).unwrap();
        profile.string_table[function.name as usize].as_str()
    })
}

/// The sum of a value in samples that pass through a function.
fn sum(profile: &Profile, value: usize, name: &str) -> i64 {
    let samples = profile.sample.iter();
    let samples =
        samples.filter(|sample| functions(profile, &sample.location_id).any(|other| other.contains(name)));
    samples.map(|sample| sample.value[value]).sum()
}

fn names(profile: &Profile) -> Vec<&str> {
    profile.sample_type.iter().map(|value| profile.string_table[value.r#type as usize].as_str()).collect()
}

#[test]
fn profiles_name_the_functions_of_the_member() {
    let dir = new_data_dir("debug-profiles");
    let member = start(&dir, &["--enable-pprof"]);
    let address = member.address;
    block_on(async {
        // One of two concurrent CPU profiles is refused.
        let watch = || tokio::task::spawn_local(get(address, "/debug/pprof/profile?seconds=3"));
        let (one, other) = (watch(), watch());
        while !one.is_finished() || !other.is_finished() {
            assert_eq!(get(address, "/metrics").await.status, 200);
        }
        let mut responses = [one.await.unwrap(), other.await.unwrap()];
        responses.sort_by_key(|response| response.status);
        let [cpu, refused] = &responses;
        assert_eq!(refused.text(), "Could not enable CPU profiling: cpu profiling already in use\n");
        assert_eq!(refused.status, 500);
        assert!(refused.head.contains("x-go-pprof: 1\r\n"), "{}", refused.head);

        let cpu = cpu.profile();
        assert_eq!(names(&cpu), ["samples", "cpu"]);
        let all = sum(&cpu, 1, "");
        let [metrics, threads] = ["trilith_server::api::http::metrics::page", "__rust_begin_short_backtrace"]
            .map(|name| sum(&cpu, 1, name));
        assert!(all > 50_000_000, "{all} ns of CPU time in three seconds of scraping");
        assert!(metrics > all / 4, "{metrics} of {all} ns render metrics");
        assert!(threads > all / 4, "{threads} of {all} ns have complete stacks");

        // The keys of watchers stay in memory. Stored values may leave it at any checkpoint.
        let (client, mut streams) = (Client::connect(address).await, Vec::new());
        for byte in 1..=20 {
            let create = WatchCreateRequest { key: vec![byte; 1_000_000].into(), ..Default::default() };
            let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            let mut stream = client.open("/etcdserverpb.Watch/Watch", &request, false).await;
            assert!(!stream.next::<WatchResponse>().await.unwrap().canceled);
            streams.push(stream);
        }
        let heap = get(address, "/debug/pprof/heap").await.profile();
        assert_eq!(names(&heap), ["alloc_objects", "alloc_space", "inuse_objects", "inuse_space"]);
        let (allocated, in_use) = (sum(&heap, 1, "trilith_"), sum(&heap, 3, "trilith_"));
        assert!(allocated > in_use && in_use > 5_000_000, "{allocated} bytes allocated, {in_use} in use");
    });
    member.stop();
}

#[test]
fn index_threads_symbols_and_errors() {
    let dir = new_data_dir("debug-pages");
    let member = start(&dir, &["--log-level=debug"]);
    let address = member.address;
    block_on(async {
        let page = async |path: &str| get(address, &format!("/debug/pprof{path}")).await;
        let moved = page("").await;
        assert_eq!(
            (moved.status, moved.head.contains("location: /debug/pprof/\r\n")),
            (307, true),
            "{}",
            moved.head
        );
        let index = page("/").await;
        let links: HashSet<&str> =
            index.text().split("href='").skip(1).map(|rest| rest.split('?').next().unwrap()).collect();
        for row in include_str!("../../../../proto/reference/http.tsv").lines() {
            let Some(name) =
                row.strip_prefix("client\t/debug/pprof/").map(|rest| rest.split('\t').next().unwrap())
            else {
                continue;
            };
            assert!(name.is_empty() || links.contains(name), "{name} is not among {links:?}");
        }

        let cmdline = page("/cmdline").await;
        assert_eq!(cmdline.text().split('\0').next_back(), Some("--log-level=debug"));
        let threads = page("/goroutine").await.profile();
        let count = sum(&threads, 0, "thread ");
        assert!(count >= 3 && count == sum(&threads, 0, ""), "{count} threads");
        assert_eq!(sum(&threads, 0, "thread memory"), 1);
        assert_eq!(sum(&threads, 0, "etcd::manage_memory"), 1, "the memory thread is in its loop");
        // The thread wakes regularly, and on a busy machine may then wait for a core.
        let sleeping = " \"memory\" [sleeping]:\n";
        while !page("/goroutine?debug=2").await.text().contains(sleeping) {}
        let text = page("/heap?debug=1").await;
        assert!(text.text().starts_with("heap profile: "), "{}", text.text());

        // Any function will do.
        let location = threads
            .location
            .iter()
            .find(|location| !location.line.is_empty() && location.mapping_id > 0)
            .unwrap();
        let id = [location.id];
        let name = functions(&threads, &id).next().unwrap();
        let symbol = page(&format!("/symbol?{:#x}+0x1", location.address)).await;
        assert_eq!(symbol.text(), format!("num_symbols: 1\n{:#x} {name}\n", location.address));

        for (path, status, text) in [
            ("/none", 404, "Unknown profile\n"),
            ("/trace", 501, "Trilith does not record this"),
            ("/profile?seconds=301", 400, "a profile takes at most 300 seconds\n"),
            ("/heap?seconds=0", 400, "invalid value for \"seconds\" - must be a positive integer\n"),
            ("/heap?seconds=1&debug=1", 400, "seconds and debug params are incompatible\n"),
            ("/goroutine?seconds=1", 400, "\"seconds\" parameter is not supported for this profile type\n"),
        ] {
            let refused = page(path).await;
            assert_eq!(refused.status, status, "{path}");
            assert!(refused.text().starts_with(text), "{path}: {}", refused.text());
        }
        let changed = page("/heap?seconds=1").await.profile();
        assert!(changed.duration_nanos >= 1_000_000_000, "{}", changed.duration_nanos);
    });
    member.stop();
}

#[test]
fn variables_are_served_by_default_and_profiles_are_not() {
    let dir = new_data_dir("debug-vars");
    let member = start(&dir, &[]);
    let address = member.address;
    block_on(async {
        for path in ["/debug/pprof", "/debug/pprof/", "/debug/pprof/heap", "/debug/pprof/profile"] {
            assert_eq!(get(address, path).await.status, 404, "{path}");
        }
        let vars = get(address, "/debug/vars").await;
        assert!(vars.head.contains("content-type: application/json; charset=utf-8\r\n"), "{}", vars.head);
        let vars: serde_json::Value = serde_json::from_slice(&vars.body).unwrap();
        let names: Vec<&String> = vars.as_object().unwrap().keys().collect();
        assert_eq!(names, ["cmdline", "file_descriptor_limit", "memstats", "raft.status"]);
        assert!(vars["cmdline"][0].as_str().unwrap().ends_with("/etcd"), "{vars}");
        assert!(vars["file_descriptor_limit"].as_u64().unwrap() > 0, "{vars}");
        assert!(vars["memstats"]["HeapInuse"].as_u64().unwrap() > 0, "{vars}");
        let raft = &vars["raft.status"];
        assert_eq!((&raft["id"], &raft["raftState"]), (&raft["lead"], &"StateLeader".into()));
        assert_eq!(raft["applied"], raft["commit"], "{raft}");
    });
    member.stop();
}

/// Runs `go tool pprof` as an operator would.
#[test]
#[ignore = "needs Go"]
fn go_reads_the_profiles() {
    // Go compiles the tool at its first use, which can take longer than the waits below.
    assert!(Command::new("go").args(["tool", "-n", "pprof"]).output().unwrap().status.success());
    // A release build has no function names.
    let launch = Launch {
        binary: env!("CARGO_BIN_EXE_etcd").into(),
        flags: vec!["--enable-pprof".into()],
        ..new_launch("debug-go", "a")
    };
    let member = block_on(launch.start()).unwrap();
    for (name, function) in
        [("profile?seconds=2", "trilith_server::"), ("heap", "trilith_"), ("goroutine", "thread memory")]
    {
        let url = format!("http://{}/debug/pprof/{name}", member.address);
        let tool = std::thread::spawn(move || {
            Command::new("go").args(["tool", "pprof", "-timeout=60", "-top", "-cum", &url]).output().unwrap()
        });
        block_on(async {
            let client = Client::connect(member.address).await;
            while !tool.is_finished() {
                client.put("k", vec![0; 10_000]).await;
            }
        });
        let output = tool.join().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(text.contains(function), "{name}: {text}{}", String::from_utf8_lossy(&output.stderr));
    }
    member.stop();
}
