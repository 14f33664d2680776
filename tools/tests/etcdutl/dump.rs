//! `wal dump` and `db dump`.

use prost::Message;
use trilith_proto::authpb::User;
use trilith_proto::etcdserverpb::{AuthUserAddRequest, InternalAuthenticateRequest, InternalRaftRequest};

use super::fixture::{Fixture, flip, put};
use super::*;

#[test]
fn entries_are_decoded_escaped_and_filtered() {
    let member = Fixture::new(&[put(b"a\n\xff", b"\x1b[2J\"")]);
    let dump = |flags: &[&str]| stdout_of(&[&["wal", "dump", &member.data], flags].concat());
    assert!(dump(&[]).starts_with("record=metadata member_id=1 cluster_id=2\n"));
    assert!(dump(&[]).ends_with("record=hard_state term=1 vote=1 commit=321\n"));
    assert_eq!(
        dump(&["--prefix=a"]).trim_end(),
        r#"record=entry index=321 term=1 put={key="a\n\xff" value="\x1b[2J\""}"#
    );
    assert_eq!(
        dump(&["--start-index=7", "--end-index=7", "--keys-only", "-w", "json"]).trim_end(),
        r#"{"record":"entry","index":7,"term":1,"put":{"key":"a2V5LTc="}}"#
    );
    assert_eq!(
        stdout_of(&["db", "dump", &member.data, "--start-rev=7", "--end-rev=7", "--keys-only"]),
        "bucket=key revision=7 sub=0 type=PUT key=\"key-7\" create_revision=7 mod_revision=7 version=1\n"
    );
    assert_eq!(error_of(&["db", "dump", &member.data, "--bucket=keys"]).0, 128);
    assert_eq!(error_of(&["db", "dump", &member.data, "-w", "table"]).0, 4);
}

#[test]
fn secrets_are_not_printed() {
    let secret = || "secret".to_owned();
    let add =
        AuthUserAddRequest { name: "u".into(), password: secret(), hashed_password: secret(), options: None };
    let login = InternalAuthenticateRequest { name: "u".into(), password: secret(), simple_token: secret() };
    let member = Fixture::new(&[
        InternalRaftRequest { auth_user_add: Some(add), ..Default::default() },
        InternalRaftRequest { authenticate: Some(login), ..Default::default() },
    ]);
    assert_eq!(
        stdout_of(&["wal", "dump", &member.data, "--start-index=321"]),
        "record=entry index=321 term=1 auth_user_add={name=\"u\" password=REDACTED hashedPassword=REDACTED}\n\
         record=entry index=322 term=1 authenticate={name=\"u\" password=REDACTED simple_token=REDACTED}\n"
    );
    let user = User { name: "u".into(), password: secret().into(), roles: vec!["r".into()], options: None };
    member.change(|store| {
        store.insert(TreeId::AuthUsers, b"u", &user.encode_to_vec()).unwrap();
        store.insert(TreeId::AuthUsers, b"v", b"\xffsecret").unwrap();
    });
    assert_eq!(
        stdout_of(&["db", "dump", &member.data, "--bucket=authusers", "-w", "json"])
            .lines()
            .collect::<Vec<_>>(),
        [
            r#"{"bucket":"authUsers","name":"dQ==","password":"REDACTED","roles":["r"]}"#,
            r#"{"bucket":"authUsers","undecoded_bytes":7}"#
        ]
    );
}

#[test]
fn the_dump_of_a_log_continues_after_damage() {
    let member = Fixture::new(&[]);
    let (path, at) = member.in_log(5);
    flip(&path, at, 0);
    let output = run(&["wal", "dump", &member.data, "--start-index=1"]);
    assert_eq!(
        (output.status.code(), String::from_utf8_lossy(&output.stdout).lines().count()),
        (Some(1), 319)
    );
    assert!(output.stderr.starts_with(format!("{path}, offset ").as_bytes()));
}

#[test]
fn a_closed_pipe_ends_a_dump_quietly() {
    let member = Fixture::new(&[]);
    for what in ["wal", "db"] {
        let mut child = spawn(Command::new(ETCDUTL).args([what, "dump", &member.data]));
        drop(child.stdout.take());
        assert_eq!(child.wait_with_output().unwrap().stderr, b"");
    }
}
