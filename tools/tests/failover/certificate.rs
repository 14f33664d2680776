//! A command that runs as a service outlives its client certificate. Any command warns of ignored parts of its files.

use std::time::Instant;

use tokio_rustls::TlsAcceptor;
use trilith_testkit::{Process, TempDir};
use trilith_tls::{Settings, Source};

use super::*;

/// Terminates TLS for `backend`. The first connection must satisfy `first`, and all others `later`.
fn start_tls(backend: String, first: Source, later: Source) -> String {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let serve = async move {
        let mut source = &first;
        while let Ok((socket, _)) = listener.accept().await {
            let acceptor = TlsAcceptor::from(source.current(Instant::now()).server.unwrap());
            let Ok(mut client) = acceptor.accept(socket).await else { continue };
            let mut server = tokio::net::TcpStream::connect(&backend).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
            source = &later;
        }
    };
    std::thread::spawn(move || runtime.block_on(serve));
    address
}

#[test]
fn a_watch_says_why_it_cannot_reconnect_until_its_certificate_is_renewed() {
    let dir = TempDir::new("renewal");
    let issue = |name: &str| {
        let pair = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        std::fs::write(dir.join(name), pair.cert.pem() + &pair.signing_key.serialize_pem()).unwrap();
        dir.join(name)
    };
    let trusting = |name: &str| {
        let file = issue(name);
        let (cert_file, key_file) = (file.clone(), file.clone());
        Source::open(Settings { cert_file, key_file, trusted_ca_file: file, ..Settings::default() }).unwrap()
    };
    let mock = Mock::start(&[Step::Disconnect]);
    let endpoint = start_tls(mock.endpoints[0].clone(), trusting("old"), trusting("new"));

    let mut command = Command::new(env!("CARGO_BIN_EXE_etcdctl"));
    command.env_clear().current_dir(&*dir).args([
        "watch",
        "k",
        "--endpoints",
        &endpoint,
        "--cert=old",
        "--key=old",
    ]);
    command.args(["--insecure-skip-tls-verify", "--dial-timeout=60s", "--command-timeout=60s"]);
    let watch = Process::spawn(command);
    let warning = watch.wait_for("trying to reconnect").concat();
    assert!(warning.contains(&format!("{endpoint}: ")), "{warning}");

    std::fs::write(dir.join("old"), "half written").unwrap();
    watch.wait_for("cannot reload TLS files");
    std::fs::copy(dir.join("new"), dir.join("old")).unwrap();
    watch.wait_for("available again");
    watch.wait_for("end of the script");
}

#[test]
fn a_command_warns_once_of_a_ca_that_it_ignores() {
    let dir = TempDir::new("ignored-ca");
    let [first, second] =
        ["a", "b"].map(|name| rcgen::generate_simple_self_signed([name.to_owned()]).unwrap());
    let both = dir.join("both");
    std::fs::write(&both, first.cert.pem() + &first.signing_key.serialize_pem()).unwrap();
    let bundle = dir.join("bundle");
    let mock = Mock::start(&[]);
    mock.always("Put", answer(()));
    let put = |ca: &[u8]| {
        std::fs::write(&bundle, [first.cert.pem().as_bytes(), ca].concat()).unwrap();
        let flags = format!("--cacert={} --cert={1} --key={1}", bundle.display(), both.display());
        ctl(&[format!("http://{}", mock.endpoints[0])], &format!("put k v {flags}"))
    };

    assert_eq!(put(format!("# second\n{}", second.cert.pem()).as_bytes()), (0, "OK\n".to_owned()));

    let (code, text) = put(second.cert.der());
    assert_eq!((code, text.lines().count()), (0, 2), "{text}");
    let line = first.cert.pem().lines().count() + 1;
    assert!(
        text.contains(&format!(r#""file":"{}","error":"line {line}: binary data"#, bundle.display())),
        "{text}"
    );
}
