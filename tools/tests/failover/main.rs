//! Which requests `etcdctl` repeats, against scripted endpoints. `tests/foreign/maintenance.sh` uses real members.
#![cfg(test)]

mod activity;
mod addresses;
mod certificate;
mod lock;
mod members;
mod mock;
mod passwords;
mod signals;
mod snapshot;

use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use prost::Message;
use tonic::Code;
use trilith_net::grpc::client::failover;
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::watch_request::RequestUnion;
use trilith_proto::mvccpb::{Event, KeyValue};
use trilith_testkit::free_address;

use mock::{Mock, Step};

const LEARNER: Step = Step::Refuse(Code::FailedPrecondition, "etcdserver: rpc not supported for learner");
const STALE_TOKEN: Step = Step::Refuse(Code::Unauthenticated, "etcdserver: invalid auth token");
/// Failures that leave open whether the server has applied the request.
const AMBIGUOUS: [Step; 5] = [
    Step::Disconnect,
    Step::Reset,
    Step::FailLate,
    Step::Http(503),
    Step::Refuse(Code::Unavailable, "etcdserver: request timed out"),
];

/// Returns the exit code, and standard output followed by standard error.
fn ctl(endpoints: &[String], line: &str) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_etcdctl"));
    command.env_clear().args([
        "--endpoints",
        &endpoints.join(","),
        "--dial-timeout=60s",
        "--command-timeout=30s",
    ]);
    let output = command.args(line.split(' ')).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn answer(message: impl Message) -> Step {
    Step::Answer(vec![message.encode_to_vec()])
}

fn kv(mod_revision: i64) -> KeyValue {
    KeyValue { key: "k".into(), value: mod_revision.to_string().into(), mod_revision, ..Default::default() }
}

fn token(token: &str) -> Step {
    answer(pb::AuthenticateResponse { header: None, token: token.into() })
}

#[test]
fn a_write_that_may_have_arrived_is_never_repeated() {
    for line in ["put k v", "del k", "lease grant 5", "compaction 3", "member remove 1", "role add r"] {
        for failure in AMBIGUOUS {
            let mock = Mock::start(&[failure.clone(), answer(())]);
            let (code, text) = ctl(&mock.endpoints, line);
            assert_eq!((code, mock.received().len()), (1, 1), "{line}, {failure:?}: {text}");
        }
    }
}

#[test]
fn a_read_is_repeated_until_it_succeeds() {
    let found = answer(pb::RangeResponse { kvs: vec![kv(7)], ..Default::default() });
    let mock = Mock::start(&[&AMBIGUOUS[..], &[LEARNER, found]].concat());
    assert_eq!(ctl(&mock.endpoints, "get k"), (0, "k\n7\n".into()));
    assert_eq!(mock.received().len(), 7);
}

#[test]
fn a_learner_is_skipped_only_if_there_is_another_endpoint() {
    let mock = Mock::start(&[LEARNER, LEARNER, answer(())]);
    let refused = "Error: etcdserver: rpc not supported for learner\n";
    assert_eq!(ctl(&mock.endpoints[..1], "put k v"), (1, refused.into()));
    assert_eq!(ctl(&mock.endpoints, "put k v"), (0, "OK\n".into()));
}

#[test]
fn learners_and_members_without_a_leader_are_the_last_resort() {
    for refusal in [LEARNER, Step::Refuse(Code::Unavailable, "etcdserver: no leader")] {
        let [unhealthy, healthy] = [1, 2].map(|value| {
            Mock::start(&[answer(pb::RangeResponse { kvs: vec![kv(value)], ..Default::default() })])
        });
        unhealthy.always("Check", refusal);
        let get = |others: &[String]| ctl(&[&unhealthy.endpoints[..1], others].concat(), "get k");

        // Each further endpoint delays the last resort, so a busy machine does not change the choice.
        assert_eq!(get(&vec![healthy.endpoints[0].clone(); 100]), (0, "k\n2\n".into()));
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        assert_eq!(get(&[silent.local_addr().unwrap().to_string()]), (0, "k\n1\n".into()));
    }
}

#[test]
fn a_nearby_learner_does_not_hide_a_distant_voter() {
    let (learner, voter) = (Mock::start(&[]), Mock::start(&[answer(())]));
    learner.always("Check", LEARNER);
    learner.always("Put", LEARNER);
    voter.always("Check", Step::Late(Duration::from_millis(1600)));
    let endpoints = [learner.endpoints[0].clone(), voter.endpoints[0].clone()];
    assert_eq!(ctl(&endpoints, "put k v"), (0, "OK\n".into()));
}

#[test]
fn a_call_that_needs_a_leader_waits_for_the_other_endpoints() {
    let (leaderless, voter) = (Mock::start(&[]), Mock::start(&[answer(()), answer(())]));
    leaderless.always("Check", Step::Refuse(Code::Unavailable, "etcdserver: no leader"));
    voter.always("Check", Step::Late(Duration::from_millis(1600)));
    let endpoints = [leaderless.endpoints[0].clone(), voter.endpoints[0].clone()];
    assert_eq!(["put k v", "get k"].map(|line| ctl(&endpoints, line).0), [0, 0]);
    assert_eq!((leaderless.received().len(), voter.received().len()), (0, 2));
}

#[test]
fn silent_refusing_and_closing_endpoints_are_skipped() {
    let [silent, closing] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let bad = [silent.local_addr().unwrap(), free_address(), closing.local_addr().unwrap()];
    std::thread::spawn(move || closing.incoming().for_each(drop));
    let mock = Mock::start(&[answer(())]);
    let endpoints = [&bad.map(|address| address.to_string())[..], &mock.endpoints].concat();
    assert_eq!(ctl(&endpoints, "put k v"), (0, "OK\n".into()));

    let (code, text) = ctl(&endpoints[..3], "get k --command-timeout=3s");
    assert!(code == 1 && text.starts_with("Error: context deadline exceeded: "), "{text}");
    for (address, cause) in
        bad.iter().zip(["no answer", "connection refused", "error reading server preface"])
    {
        assert!(text.contains(&format!("{address}: {cause}")), "{text}");
    }
}

#[test]
fn a_stale_token_is_replaced_unless_the_user_supplied_it() {
    let mock = Mock::start(&[token("old"), STALE_TOKEN, token("new"), answer(()), STALE_TOKEN]);
    assert_eq!(ctl(&mock.endpoints[..1], "put k v --user=u:p"), (0, "OK\n".into()));
    let refused = "Error: etcdserver: invalid auth token\n";
    assert_eq!(ctl(&mock.endpoints[..1], "put k v --auth-jwt-token=own"), (1, refused.into()));
    let puts = mock.received().into_iter().filter(|call| call.method == "Put");
    assert_eq!(puts.map(|call| call.token).collect::<Vec<_>>(), ["old", "new", "own"]);
}

#[test]
fn a_watch_resumes_after_its_creation_its_last_event_and_its_last_progress() {
    let response = |revision, created, events| {
        let header = Some(pb::ResponseHeader { revision, ..Default::default() });
        pb::WatchResponse { header, created, events, ..Default::default() }.encode_to_vec()
    };
    let event = Event { kv: Some(kv(7)), ..Default::default() };
    let mock = Mock::start(&[
        Step::Answer(vec![response(4, true, vec![])]),
        LEARNER,
        Step::Answer(vec![response(9, true, vec![]), response(9, false, vec![event])]),
        Step::Disconnect,
        Step::Answer(vec![response(20, true, vec![]), response(20, false, vec![])]),
    ]);
    let (code, text) = ctl(&mock.endpoints, "watch k");
    assert!(code == 5 && text.starts_with("PUT\nk\n7\nprogress notify: 20\nwatch was canceled"), "{text}");
    let starts = mock.received().into_iter().map(|call| {
        match pb::WatchRequest::decode(call.message).unwrap().request_union {
            Some(RequestUnion::CreateRequest(create)) => create.start_revision,
            other => panic!("{other:?}"),
        }
    });
    assert_eq!(starts.collect::<Vec<_>>(), [0, 5, 5, 8, 8, 21]);
}

#[test]
fn a_single_renewal_fails_over() {
    let renewed = answer(pb::LeaseKeepAliveResponse { header: None, id: 1, ttl: 9 });
    let mock = Mock::start(&[LEARNER, Step::Disconnect, renewed]);
    let text = "lease 0000000000000001 keepalived with TTL(9)\n";
    assert_eq!(ctl(&mock.endpoints, "lease keep-alive --once 1"), (0, text.into()));
}

#[test]
fn a_mirror_reads_all_pages_at_one_revision_and_never_repeats_a_transaction() {
    let page = |revision, more| {
        let header = Some(pb::ResponseHeader { revision, ..Default::default() });
        answer(pb::RangeResponse { header, more, kvs: vec![kv(2)], count: 2 })
    };
    let events = vec![Event { kv: Some(kv(7)), ..Default::default() }];
    let created = pb::WatchResponse { created: true, ..Default::default() }.encode_to_vec();
    let changed = pb::WatchResponse { events, ..Default::default() }.encode_to_vec();
    let source =
        Mock::start(&[page(5, true), Step::Disconnect, page(8, false), Step::Answer(vec![created, changed])]);
    let destination = Mock::start(&[answer(()), answer(()), Step::Disconnect]);
    let (code, text) = ctl(&source.endpoints, &format!("make-mirror {}", destination.endpoints[0]));
    assert!(code == 1 && text.contains("connection lost"), "{text}");
    assert!(text.starts_with("To resume, run make-mirror again with --rev=7\nError: "), "{text}");
    let second = pb::RangeRequest::decode(&source.received()[2].message[..]).unwrap();
    assert_eq!((&second.key[..], second.revision), (&b"k\0"[..], 5));
    let methods: Vec<_> = destination.received().into_iter().map(|call| call.method).collect();
    assert_eq!(methods, ["Put", "Put", "Txn"]);
}

#[test]
fn a_watch_outlasts_an_election_but_not_a_lost_quorum() {
    let mock = Mock::start(&vec![Step::Refuse(Code::Unavailable, "etcdserver: no leader"); 50]);
    let text = "watch was canceled (etcdserver: no leader)\nError: watch is canceled by the server\n";
    assert_eq!(ctl(&mock.endpoints, "watch k --command-timeout=1s"), (5, text.into()));
    assert!(mock.received().len() > 1);
}

/// Accepts a connection and sends HTTP/2's SETTINGS frame, but answers no request.
fn accept_and_hang(listener: &TcpListener) -> TcpStream {
    let (mut socket, _) = listener.accept().unwrap();
    // Fails if the client has already given up.
    let _ = socket.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]);
    socket
}

#[test]
fn a_hanging_endpoint_does_not_stop_redials_of_the_others() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mock = Mock::start(&[Step::Disconnect, token("t"), answer(())]);
    let endpoints = [listener.local_addr().unwrap().to_string(), mock.endpoints[0].clone()];
    let _socket = std::thread::spawn(move || accept_and_hang(&listener));
    assert_eq!(ctl(&endpoints, "put k v --user=u:p --keepalive-time=60s"), (0, "OK\n".into()));
}

#[test]
fn the_dial_timeout_covers_the_check_for_a_leader() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoints = [listener.local_addr().unwrap(), free_address()].map(|address| address.to_string());
    let dialled_twice = std::thread::spawn(move || [(); 2].map(|()| accept_and_hang(&listener)));
    assert_eq!(ctl(&endpoints, "get k --dial-timeout=200ms --command-timeout=4s").0, 1);
    assert!(dialled_twice.is_finished());
}

#[test]
fn the_password_prompt_stays_out_of_a_snapshot() {
    let blob = "s".repeat(512 + 32);
    let mock = Mock::start(&[
        answer(pb::SnapshotResponse { blob: blob.clone().into(), ..Default::default() }),
        answer(()),
    ]);
    let (code, text) = ctl(&mock.endpoints[..1], "--user=root snapshot save /dev/stdout");
    assert!(code == 0 && text.starts_with(&format!("{blob}Password: \n")), "{text}");
    assert_eq!(ctl(&mock.endpoints[..1], "--user=root put k v"), (0, "Password: \nOK\n".into()));
}

/// Discovery and joining use this client, which shares its search with `etcdctl`.
#[test]
fn a_short_request_timeout_does_not_hide_the_later_endpoints() {
    let (silent, mock) = (TcpListener::bind("127.0.0.1:0").unwrap(), Mock::start(&[]));
    mock.always("Range", answer(()));
    let endpoints = vec![silent.local_addr().unwrap().to_string(), mock.endpoints[0].clone()];
    assert!(eventually_reads(endpoints, Duration::from_secs(60), None));
}

#[test]
fn a_login_that_hangs_is_tried_again() {
    let mut script = vec![answer(()); 100];
    script[0] = Step::Hang;
    let mock = Mock::start(&script);
    mock.always("Range", answer(()));
    let user = Some(("root".to_owned(), "secret".to_owned()));
    assert!(eventually_reads(mock.endpoints[..1].to_vec(), Duration::from_secs(1), user));
}

fn eventually_reads(endpoints: Vec<String>, dial_timeout: Duration, user: Option<(String, String)>) -> bool {
    let minute = Duration::from_secs(60);
    let mut client = failover::Client::new(failover::Options {
        endpoints,
        secure: false,
        tls: Default::default(),
        dial_timeout,
        request_timeout: Duration::from_millis(200),
        keepalive_time: minute,
        keepalive_timeout: minute,
        user,
    });

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    (0..300).any(|_| runtime.block_on(client.call::<()>("/etcdserverpb.KV/Range", &())).is_ok())
}

#[test]
fn a_size_takes_a_unit_or_the_error_shows_one() {
    let mock = Mock::start(&[]);
    let put = |limit: &str| {
        ctl(&mock.endpoints, &format!("put k {} --max-request-bytes={limit}", "v".repeat(2000)))
    };
    for (limit, bytes) in [("1KiB", 1024), ("1.5e3", 1500), ("0x10", 16)] {
        let (_, text) = put(limit);
        assert!(text.contains(&format!("larger than max (2006 vs. {bytes})")), "{limit}: {text}");
    }

    let (code, text) = put("1MB");
    assert!(code == 1 && text.contains("bytes, KiB, MiB or GiB, such as 1MiB"), "{text}");
}
