//! Discovery through another cluster that requires client certificates.

use trilith_proto::ids;
use trilith_testkit::free_address;

use crate::authority::{Authority, Files, unchanged};
use crate::support::cluster::{Launch, get, member_list, new_launches, put};
use crate::support::{Member, block_on, new_data_dir, start};

const TOKEN: &str = "6c007a14875d53d9bf0ef5a6fc0257c817f0fb83";

#[test]
fn three_members_find_each_other_through_another_cluster() {
    let (files, authority) = (Files::new("r4"), Authority::new("the authority"));
    files.put("ca.pem", authority.pem());
    files.pair("service", &authority.pair("service", &["127.0.0.1"], 10, unchanged));
    files.pair("member", &authority.pair("member", &["127.0.0.1"], 11, unchanged));
    let file = |flag: &str, name: &str| format!("--{flag}={}", files.path(name).display());
    let dir = new_data_dir("r4-service");
    // Joining members use TLS; the test sets up the token in plain text.
    let (plain, secure) = (free_address(), format!("https://{}", free_address()));
    let urls = format!("http://{plain},{secure}");
    let service = start(
        &dir,
        &[
            &format!("--listen-client-urls={urls}"),
            &format!("--advertise-client-urls={urls}"),
            &file("cert-file", "service.crt"),
            &file("key-file", "service.key"),
            &file("trusted-ca-file", "ca.pem"),
            "--client-cert-auth",
        ],
    );
    let flags = |token: &str| {
        [
            format!("--discovery-endpoints={secure}"),
            format!("--discovery-token={token}"),
            file("discovery-cert", "member.crt"),
            file("discovery-key", "member.key"),
            file("discovery-cacert", "ca.pem"),
        ]
    };
    let spawn = |launch: &Launch, flags: &[String]| {
        launch.spawn_with(&flags.iter().map(String::as_str).collect::<Vec<_>>())
    };

    // This token has no cluster size.
    let launches = new_launches("r4", 3);
    let (code, lines) = spawn(&launches[0], &flags("unknown")).wait();
    assert_eq!(code, Some(1), "{lines:#?}");
    let has = |lines: &[String], text: &str| lines.iter().any(|line| line.contains(text));
    assert!(has(&lines, "discovery: size key not found"), "{lines:#?}");
    // Without the CA, the service's certificate is not trusted.
    let without_ca = &flags(TOKEN)[..2];
    let wrong = spawn(&launches[0], without_ca);
    wrong.wait_for("certificate signed by unknown authority");
    drop(wrong);

    let size = format!("/_etcd/registry/{TOKEN}/_config/size");
    block_on(async { put(plain, &size, "3").await.unwrap() });
    let mut members: Vec<Member> = launches.iter().map(|launch| spawn(launch, &flags(TOKEN))).collect();
    for member in &members {
        member.wait_until_ready();
    }
    block_on(async {
        let mut expected: Vec<_> =
            launches.iter().map(|launch| ids::member_id(&[launch.peer_url()], TOKEN, None)).collect();
        expected.sort_unstable();
        let found = member_list(launches[0].client).await;
        assert_eq!(found.iter().map(|member| member.id).collect::<Vec<_>>(), expected);
        put(launches[1].client, "key", "1").await.unwrap();
        assert_eq!(get(launches[2].client, "key").await.unwrap().as_deref(), Some("1"));
    });

    // A member with data does not need the discovery service.
    service.stop();
    drop(members.pop());
    let again = spawn(&launches[2], &flags(TOKEN));
    let lines = again.wait_until_ready();
    assert!(has(&lines, "discovery token is ignored since cluster already initialized"), "{lines:#?}");
}
