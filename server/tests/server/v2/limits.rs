//! Requests at and beyond the limits, and a full database.

use trilith_proto::etcdserverpb as pb;
use trilith_testkit::grpc::path;

use super::support::{start_v2, v3};

#[test]
fn paths_ttls_and_values_have_limits() {
    let (_member, v2, _dir) = start_v2("v2-limits", &[]);
    let deepest = format!("/{}", "n".repeat(80)).repeat(50);
    v2.put(&deepest, "dir=true&ttl=9000000000").ok();
    assert_eq!(v2.tree("/").len(), 50);
    v2.post(&"/p".repeat(49), "dir=true").ok();

    let value = |bytes| format!("value={}", "v".repeat(bytes));
    for (reply, error) in [
        (v2.put(&"/a".repeat(51), ""), (400, 209)),
        (v2.post(&deepest, ""), (400, 209)),
        (v2.get(&format!("/{}", "a".repeat(4096))), (400, 209)),
        (v2.put("/a%00", ""), (400, 209)),
        (v2.put("/a", "ttl=9000000001"), (400, 202)),
        (v2.put("/a", &value(1_600_000)), (400, 210)),
        (v2.put("/a", &value(2_200_000)), (400, 210)),
    ] {
        assert_eq!(reply.error(), error, "{reply:?}");
    }

    // The body is refused before it is sent.
    let huge = v2.with_header("Expect", "100-continue").announce("PUT", "/v2/keys/a", 1 << 40, "");
    assert_eq!(huge.reply.status, 400);

    v2.put("/a?noValueOnSuccess=true", &value(1_500_000)).ok();
    assert_eq!(v2.get("/a").ok()["node"]["value"].as_str().unwrap().len(), 1_500_000);
}

#[test]
fn a_full_database_refuses_writes_but_allows_every_deletion() {
    let (_member, v2, _dir) = start_v2("v2-no-space", &[]);
    v2.put("/a", "value=1&ttl=900").ok();
    v2.put("/b", "value=1").ok();
    let action = pb::alarm_request::AlarmAction::Activate.into();
    let alarm = pb::AlarmRequest { action, member_id: 1, alarm: pb::AlarmType::Nospace.into() };
    let _: pb::AlarmResponse = v3(v2.address, path::ALARM, &alarm);

    let refused = v2.put("/c", "value=1");
    assert!(refused.error() == (500, 300) && refused.body.contains("space exceeded"), "{refused:?}");
    v2.delete("/a").ok();
    v2.delete("/b?prevValue=1").ok();
    assert_eq!(v2.tree("/"), [""; 0]);
}
