//! `member retire` and `member replace` beside an endpoint that has a leader, but finishes no call.
//! `member remove` and `move-leader` with names.

use prost::Message;
use tonic::Code;
use trilith_proto::etcdserverpb as pb;

use crate::mock::{Mock, Step};
use crate::{answer, ctl};

const HANGS: [Step; 2] = [Step::Hang, Step::Refuse(Code::Unavailable, "etcdserver: request timed out")];

/// The response to MemberList: a voter, and a learner if there is a URL for it.
fn list(learner_url: Option<&str>) -> Step {
    let member = |id, url: &str, is_learner| pb::Member {
        id,
        name: format!("m{id}"),
        peer_ur_ls: vec![url.to_owned()],
        is_learner,
        ..Default::default()
    };
    let mut members = vec![member(1, "http://127.0.0.1:1", false)];
    members.extend(learner_url.map(|url| member(2, url, true)));
    answer(pb::MemberListResponse { header: None, members })
}

/// Refuses the calls with which the commands learn how the members are.
fn start(script: &[Step]) -> Mock {
    let mock = Mock::start(script);
    for method in ["Status", "Overview", "ListFaults"] {
        mock.always(method, Step::Refuse(Code::Unimplemented, "unknown method"));
    }
    mock
}

#[test]
fn retire_leaves_an_endpoint_at_which_its_calls_time_out() {
    let url = "http://127.0.0.1:2";
    for hang in HANGS {
        let hung = start(&[]);
        hung.always("MemberList", hang.clone());
        hung.always("MemberRemove", hang);
        let sound = start(&[list(Some(url)), list(Some(url)), answer(()), list(None)]);

        let endpoints = [hung.endpoints[0].clone(), sound.endpoints[0].clone()];
        let (code, text) = ctl(&endpoints, &format!("member retire {url} --command-timeout=3s"));
        assert!(code == 0 && text.contains("Removed member 2") && text.contains("Done"), "{text}");
    }
}

#[test]
fn replace_lists_the_members_at_the_next_endpoint() {
    let hung = start(&[]);
    hung.always("MemberList", Step::Hang);
    let sound = start(&[list(None)]);

    let endpoints = [hung.endpoints[0].clone(), sound.endpoints[0].clone()];
    let line = "member replace m1 --peer-urls=http://127.0.0.1:2 --dry-run --command-timeout=3s";
    let (code, text) = ctl(&endpoints, line);
    assert!(code == 0 && text.starts_with("1. "), "{text}");
}

/// Runs `COMMAND ARGUMENT` against a cluster that answers these requests in turn: true accepts the ID, and false
/// refuses it as unknown. Returns the exit code, the output, and the IDs of the requests.
fn by_name(command: &str, argument: &str, accepts: &[bool]) -> (i32, String, Vec<u64>) {
    let (method, unknown) = match command {
        "move-leader" => ("MoveLeader", "etcdserver: bad leader transferee"),
        _ => ("MemberRemove", "etcdserver: member not found"),
    };
    let step = |accepts: &bool| if *accepts { answer(()) } else { Step::Refuse(Code::NotFound, unknown) };
    let mock = Mock::start(&Vec::from_iter(accepts.iter().map(step)));

    let names = [(1, "web"), (2, "db1"), (3, "1"), (4, "twin"), (5, "twin"), (6, "")];
    let members = names.map(|(id, name)| pb::Member { id, name: name.to_owned(), ..Default::default() });
    mock.always("MemberList", answer(pb::MemberListResponse { header: None, members: members.to_vec() }));
    let header = Some(pb::ResponseHeader { member_id: 2, ..Default::default() });
    mock.always("Status", answer(pb::StatusResponse { header, leader: 2, ..Default::default() }));

    let (code, text) = ctl(&mock.endpoints, &format!("{command} {argument}"));
    let requests = mock.received().into_iter().filter(|call| call.method == method);
    // Both requests have the ID as their only field.
    let ids = requests.map(|call| pb::MemberRemoveRequest::decode(call.message).unwrap().id);
    (code, text, ids.collect())
}

#[test]
fn an_argument_is_a_name_unless_it_is_the_id_of_a_member() {
    for command in ["member remove", "move-leader"] {
        for (argument, accepts, code, ids) in [
            ("web", &[true][..], 0, &[1][..]),
            ("db1", &[false, true], 0, &[0xdb1, 2]),
            // The member with this name is never meant, even if the one with this ID is refused.
            ("1", &[true], 0, &[1]),
            ("1", &[false, true], 1, &[1]),
            ("db2", &[false, true], 1, &[0xdb2]),
            ("nobody", &[true], 128, &[]),
            ("", &[true], 128, &[]),
        ] {
            let found = by_name(command, argument, accepts);
            assert_eq!((found.0, &found.2[..]), (code, ids), "{command} {argument}: {}", found.1);
        }

        let refusal = "Error: several members have the name \"twin\"; use an ID: 4, 5\n";
        assert_eq!(by_name(command, "twin", &[true]), (128, refusal.to_owned(), Vec::new()));
    }
}
