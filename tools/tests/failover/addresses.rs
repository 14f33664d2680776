//! How `etcdctl` reaches an endpoint: the forms of `--endpoints`, and HTTP proxies.

use trilith_testkit::MockHttpProxy;

use super::*;

fn port(mock: &Mock) -> String {
    mock.endpoints[0].rsplit_once(':').unwrap().1.to_owned()
}

#[test]
fn endpoints_are_accepted_as_people_type_them() {
    for form in [":Q", "http://:Q", "HTTP://127.0.0.1:Q/", "127.0.0.1:Q,", "\"127.0.0.1:Q\",\":Q\""] {
        let mock = Mock::start(&[answer(())]);
        let endpoints = form.replace('Q', &port(&mock));
        assert_eq!(ctl(&[endpoints], "put k v"), (0, "OK\n".into()), "{form}");
    }
}

#[test]
fn one_valid_endpoint_is_enough() {
    let mock = Mock::start(&[answer(())]);
    let text = "OK\nwarning: cannot use endpoint \"ftp://a\": the scheme ftp is not supported\n";
    assert_eq!(ctl(&["ftp://a".into(), mock.endpoints[0].clone()], "put k v"), (0, text.into()));
}

#[test]
fn calls_go_through_https_proxy_unless_the_host_is_an_exception() {
    let (mock, proxy) = (Mock::start(&[]), MockHttpProxy::start());
    mock.always("Put", answer(()));
    let (port, url) = (port(&mock), proxy.url());
    let put = |host: &str, variables: &[(&str, &str)], timeout: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_etcdctl"));
        command.env_clear().envs(variables.iter().copied()).arg(format!("--endpoints=http://{host}:{port}"));
        let output = command.args(["put", "k", "v", "--dial-timeout=60s", timeout]).output().unwrap();
        (String::from_utf8([output.stdout, output.stderr].concat()).unwrap(), proxy.take_requests())
    };

    let patient = "--command-timeout=60s";
    let tunnel = vec![format!("CONNECT member.test:{port}")];
    assert_eq!(put("member.test", &[("HTTPS_PROXY", &url)], patient), ("OK\n".into(), tunnel));
    // 0.0.0.0 reaches this machine, but does not count as a loopback address.
    for (host, variables) in [
        ("127.0.0.1", &[("HTTPS_PROXY", &*url)][..]),
        ("0.0.0.0", &[("HTTP_PROXY", &*url)]),
        ("0.0.0.0", &[("HTTPS_PROXY", &*url), ("NO_PROXY", "0.0.0.0/8")]),
    ] {
        assert_eq!(put(host, variables, patient), ("OK\n".into(), vec![]), "{host}, {variables:?}");
    }

    let wrong = format!("http://u:secret@{}", proxy.address);
    let (text, _) = put("member.test", &[("https_proxy", &wrong)], "--command-timeout=3s");
    assert!(text.contains("407 Proxy Authentication Required\"; correct HTTPS_PROXY"), "{text}");
    assert!(!text.contains("secret"), "{text}");
}
