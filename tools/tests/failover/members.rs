//! `member retire` and `member replace` beside an endpoint that has a leader, but finishes no call.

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
