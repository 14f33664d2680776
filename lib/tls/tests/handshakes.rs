//! Runs complete TLS handshakes in memory, between configurations that are built from flags and files.
#![allow(clippy::unwrap_used)]

mod authority;

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use authority::{
    Authority, Change, Files, Pair, ca, expired, no_ca, renewed, self_signed, server_only,
    signs_no_certificates, unchanged,
};
use rcgen::{BasicConstraints, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, NameConstraints};
use rustls::{ClientConnection, ProtocolVersion, ServerConnection};
use trilith_tls::{Configs, Limits, Settings, Source, error_text};

/// Runs a handshake. Returns the negotiated version and cipher suite, or the error. If both sides fail, the error is
/// the server's.
fn handshake(server: &Configs, client: &Configs, host: &str) -> Result<(ProtocolVersion, String), String> {
    let mut server = ServerConnection::new(server.server.clone().unwrap()).unwrap();
    let name = host.to_owned().try_into().unwrap();
    let mut client = ClientConnection::new(client.client.clone(), name).unwrap();
    let mut failed: [Option<String>; 2] = [None, None];
    let to_text = |error: rustls::Error| error_text(&io::Error::other(error));
    loop {
        let mut to_server = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut to_server).unwrap();
        }
        let mut bytes = to_server.as_slice();
        while !bytes.is_empty() && failed[0].is_none() {
            server.read_tls(&mut bytes).unwrap();
            failed[0] = server.process_new_packets().err().map(to_text);
        }
        let mut to_client = Vec::new();
        while server.wants_write() {
            server.write_tls(&mut to_client).unwrap();
        }
        let mut bytes = to_client.as_slice();
        while !bytes.is_empty() && failed[1].is_none() {
            client.read_tls(&mut bytes).unwrap();
            failed[1] = client.process_new_packets().err().map(to_text);
        }
        if to_server.is_empty() && to_client.is_empty() {
            break;
        }
    }
    if let Some(error) = failed.into_iter().flatten().next() {
        return Err(error);
    }
    assert!(!server.is_handshaking() && !client.is_handshaking());
    let suite = format!("{:?}", server.negotiated_cipher_suite().unwrap().suite());
    Ok((server.protocol_version().unwrap(), suite))
}

fn open(settings: Settings) -> Source {
    Source::open(settings).unwrap()
}

fn configs(settings: Settings) -> Configs {
    open(settings).current(Instant::now())
}

/// A CA, and a directory with its certificate in `ca.pem`.
struct Fixture {
    files: Files,
    authority: Authority,
}

impl Fixture {
    fn new(name: &str) -> Fixture {
        let fixture = Fixture { files: Files::new(name), authority: Authority::new("the authority") };
        fixture.files.put("ca.pem", fixture.authority.pem());
        fixture
    }

    fn listener(&self) -> Settings {
        let pair = self.authority.pair("server", &["127.0.0.1", "localhost"], 10, unchanged);
        let (cert_file, key_file) = self.files.pair("server", &pair);
        Settings { cert_file, key_file, trusted_ca_file: self.files.path("ca.pem"), ..Settings::default() }
    }

    fn client(&self, pair: &Pair) -> Configs {
        let (cert_file, key_file) = self.files.pair("client", pair);
        let trusted_ca_file = self.files.path("ca.pem");
        configs(Settings { cert_file, key_file, trusted_ca_file, ..Settings::default() })
    }

    fn anonymous_client(&self) -> Configs {
        configs(Settings { trusted_ca_file: self.files.path("ca.pem"), ..Settings::default() })
    }
}

#[test]
fn a_trusted_certificate_must_be_a_valid_ca_to_sign_others() {
    let unknown = "x509: certificate signed by unknown authority";
    let too_old = "x509: certificate has expired or is not yet valid";
    let changes: [(Change, &str, &str); 3] = [
        (no_ca, unknown, "unknown certificate authority"),
        (signs_no_certificates, unknown, "unknown certificate authority"),
        (expired, too_old, "expired certificate"),
    ];
    for (number, (change, reason, alert)) in changes.into_iter().enumerate() {
        let fixture = Fixture::new(&format!("vouches{number}"));
        let pinned = Authority::changed("pinned", change);
        // The file also has a valid CA, which signed the server's certificate.
        fixture.files.put("both.pem", format!("{}{}", fixture.authority.pem(), pinned.pem()));
        let both = fixture.files.path("both.pem");
        let server = configs(Settings { trusted_ca_file: both.clone(), ..fixture.listener() });
        let good = fixture.authority.pair("alice", &[], 11, unchanged);
        handshake(&server, &fixture.client(&good), "localhost").unwrap();
        let signed = pinned.pair("alice", &[], 11, unchanged);
        let refused = handshake(&server, &fixture.client(&signed), "localhost").unwrap_err();
        assert!(refused.contains(reason), "{number}: {refused}");
        // The same rule applies to server certificates.
        let pair = pinned.pair("server", &["localhost"], 12, unchanged);
        let (cert_file, key_file) = fixture.files.pair("other", &pair);
        let server = configs(Settings { cert_file, key_file, ..fixture.listener() });
        let client = configs(Settings { trusted_ca_file: both, ..Settings::default() });
        let refused = handshake(&server, &client, "localhost").unwrap_err();
        assert!(refused.contains(alert), "{number}: {refused}");
    }
    // A certificate that is trusted directly need not be a CA.
    let fixture = Fixture::new("itself");
    let alone = self_signed("alice", &[], no_ca);
    fixture.files.put("alice.pem", &alone.cert);
    let server = configs(Settings { trusted_ca_file: fixture.files.path("alice.pem"), ..fixture.listener() });
    handshake(&server, &fixture.client(&alone), "localhost").unwrap();
}

#[test]
fn clients_without_a_valid_certificate_are_refused() {
    let fixture = Fixture::new("clients");
    let server = configs(fixture.listener());
    assert!(server.server.as_ref().unwrap().send_tls13_tickets == 0, "no session is resumed");
    let own = |change| fixture.authority.pair("alice", &[], 11, change);
    handshake(&server, &fixture.client(&own(unchanged)), "localhost").unwrap();
    handshake(&server, &fixture.client(&own(unchanged)), "127.0.0.1").unwrap();
    let other = Authority::new("another authority");
    for (client, error) in [
        (fixture.anonymous_client(), "tls: client didn't provide a certificate"),
        (
            fixture.client(&other.pair("alice", &[], 11, unchanged)),
            "tls: failed to verify certificate: x509: certificate signed by unknown authority",
        ),
        (
            fixture.client(&Authority::new("the authority").pair("alice", &[], 11, unchanged)),
            "tls: failed to verify certificate:",
        ),
        (
            fixture.client(&own(expired)),
            "tls: failed to verify certificate: x509: certificate has expired or",
        ),
        (fixture.client(&own(server_only)), "tls: failed to verify certificate:"),
        (
            fixture.client(&self_signed("alice", &[], unchanged)),
            "tls: failed to verify certificate: x509: certificate signed by unknown authority",
        ),
    ] {
        let refused = handshake(&server, &client, "localhost").unwrap_err();
        assert!(refused.starts_with(error), "{refused}");
    }
    let no_client_auth =
        configs(Settings { trusted_ca_file: PathBuf::new(), client_cert_auth: false, ..fixture.listener() });
    handshake(&no_client_auth, &fixture.anonymous_client(), "localhost").unwrap();
}

#[test]
fn servers_are_checked_for_their_name_and_authority() {
    let fixture = Fixture::new("servers");
    let server = configs(Settings { trusted_ca_file: PathBuf::new(), ..fixture.listener() });
    handshake(&server, &fixture.anonymous_client(), "localhost").unwrap();
    // The server gets the same alert as from etcd's client.
    let alert = handshake(&server, &fixture.anonymous_client(), "example.com").unwrap_err();
    assert_eq!(alert, "remote error: tls: bad certificate");
    let without_ca = configs(Settings::default());
    assert_eq!(
        handshake(&server, &without_ca, "localhost").unwrap_err(),
        "remote error: tls: unknown certificate authority"
    );
    let any = configs(Settings { insecure_skip_verify: true, ..Settings::default() });
    handshake(&server, &any, "example.com").unwrap();
}

#[test]
fn allowed_names_and_revocation_lists_are_enforced() {
    let fixture = Fixture::new("names");
    let alice = fixture.authority.pair("alice", &["alice.example", "10.1.2.3"], 11, unchanged);
    let bob = fixture.authority.pair("bob", &["bob.example"], 300, unchanged);
    let texts = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    let by_cn = configs(Settings { allowed_cns: texts(&["carol", "alice"]), ..fixture.listener() });
    let by_name = configs(Settings { allowed_hostnames: texts(&["x", "10.1.2.3"]), ..fixture.listener() });
    for server in [&by_cn, &by_name] {
        handshake(server, &fixture.client(&alice), "localhost").unwrap();
        let refused = handshake(server, &fixture.client(&bob), "localhost").unwrap_err();
        assert_eq!(refused, "client certificate authentication failed");
    }
    // The same rules apply to outgoing connections.
    let dialer = Settings {
        trusted_ca_file: fixture.files.path("ca.pem"),
        allowed_cns: texts(&["other"]),
        ..Settings::default()
    };
    let server = configs(Settings { trusted_ca_file: PathBuf::new(), ..fixture.listener() });
    handshake(&server, &configs(dialer.clone()), "localhost").unwrap_err();
    handshake(&server, &configs(Settings { allowed_cns: texts(&["server"]), ..dialer }), "localhost")
        .unwrap();

    let (pem, der) = fixture.authority.revoke(&[300, 5]);
    for (name, list) in [("list.pem", pem.into_bytes()), ("list.der", der)] {
        let crl_file = fixture.files.put(name, list);
        let server = configs(Settings { crl_file, ..fixture.listener() });
        handshake(&server, &fixture.client(&alice), "localhost").unwrap();
        let refused = handshake(&server, &fixture.client(&bob), "localhost").unwrap_err();
        assert_eq!(refused, "transport: certificate revoked");
    }
    // A revoked intermediate CA invalidates the chain.
    let below = fixture.authority.below("below");
    let mut carol = below.pair("carol", &[], 12, unchanged);
    carol.cert += &below.pem();
    handshake(&configs(fixture.listener()), &fixture.client(&carol), "localhost").unwrap();
    let crl_file = fixture.files.put("list.pem", fixture.authority.revoke(&[2]).0);
    let server = configs(Settings { crl_file, ..fixture.listener() });
    assert_eq!(
        handshake(&server, &fixture.client(&carol), "localhost").unwrap_err(),
        "transport: certificate revoked"
    );
}

#[test]
fn a_ca_certificate_may_be_the_leaf() {
    let fixture = Fixture::new("own-authority");
    let own = self_signed("me", &["localhost"], ca);
    let (cert_file, key_file) = fixture.files.pair("own", &own);
    let both = Settings { trusted_ca_file: cert_file.clone(), cert_file, key_file, ..Settings::default() };
    let both = configs(both);
    handshake(&both, &both, "localhost").unwrap();
    assert_eq!(handshake(&both, &both, "other").unwrap_err(), "remote error: tls: bad certificate");

    let server = configs(fixture.listener());
    handshake(&server, &fixture.client(&fixture.authority.pair("sub", &[], 20, ca)), "localhost").unwrap();
    for wrong in [
        fixture.authority.pair("sub", &[], 20, |params| {
            ca(params);
            expired(params);
        }),
        fixture.authority.pair("sub", &[], 20, |params| {
            ca(params);
            server_only(params);
        }),
        Authority::new("the authority").pair("sub", &[], 20, ca),
        self_signed("the authority", &[], ca),
    ] {
        let refused = handshake(&server, &fixture.client(&wrong), "localhost").unwrap_err();
        assert!(refused.starts_with("tls: failed to verify certificate"), "{refused}");
    }
    let below = fixture.authority.below("below");
    let mut leaf = below.pair("far", &[], 21, ca);
    handshake(&server, &fixture.client(&leaf), "localhost").unwrap_err();
    leaf.cert += &below.pem();
    handshake(&server, &fixture.client(&leaf), "localhost").unwrap();
}

/// `openssl x509 -req` creates version 1 certificates if there are no extensions.
#[test]
fn version_1_certificates_are_accepted() {
    let fixture = Fixture::new("version-1");
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/version1/");
    let text = |name: &str| std::fs::read_to_string(format!("{dir}{name}")).unwrap();
    let trusted_ca_file = fixture.files.put("old-ca.pem", text("ca.crt"));
    let old = Pair { cert: text("client.crt"), key: text("client.key") };
    for versions in ["TLS1.2", "TLS1.3"] {
        let limits = Limits::parse(versions, versions, &[]).unwrap();
        let server = Settings { limits, trusted_ca_file: trusted_ca_file.clone(), ..fixture.listener() };
        handshake(&configs(server.clone()), &fixture.client(&old), "localhost").unwrap();
        let server = configs(Settings { trusted_ca_file: fixture.files.path("ca.pem"), ..server });
        handshake(&server, &fixture.client(&old), "localhost").unwrap_err();
    }
}

/// Each directory has a CA, a certificate that it signed, and the key. ring does not support P-521, ECDSA with SHA-512
/// on shorter curves, RSA keys below 2048 bits, or elliptic-curve keys without their public part.
#[test]
fn keys_that_ring_does_not_support_work() {
    for name in ["p521", "rsa1024", "p256-sha512"] {
        let fixture = Fixture::new(name);
        let file =
            |file: &str| PathBuf::from(format!("{}/tests/keys/{name}/{file}", env!("CARGO_MANIFEST_DIR")));
        for versions in ["TLS1.2", "TLS1.3"] {
            let both = configs(Settings {
                cert_file: file("leaf.crt"),
                key_file: file("leaf.key"),
                trusted_ca_file: file("ca.crt"),
                limits: Limits::parse(versions, versions, &[]).unwrap(),
                ..Settings::default()
            });
            handshake(&both, &both, "localhost").unwrap();
            handshake(
                &both,
                &fixture.client(&fixture.authority.pair("alice", &[], 11, unchanged)),
                "localhost",
            )
            .unwrap_err();
        }
    }
}

/// Clients may still trust the old certificate after the server's names have changed.
#[test]
fn a_renewed_certificate_is_trusted_through_its_predecessor() {
    let fixture = Fixture::new("renewed");
    let old = self_signed("etcd", &["old"], ca);
    let trusted_ca_file = fixture.files.put("old.pem", &old.cert);
    let client = configs(Settings { trusted_ca_file, ..Settings::default() });
    let serve = |pair: &Pair| {
        let (cert_file, key_file) = fixture.files.pair("renewed", pair);
        configs(Settings { cert_file, key_file, ..Settings::default() })
    };
    handshake(&serve(&renewed(&old, "etcd", &["old", "new"], ca)), &client, "new").unwrap();
    handshake(&serve(&self_signed("etcd", &["old", "new"], ca)), &client, "new").unwrap_err();
}

fn name_constraints(permitted: &[&str], excluded: &[&str]) -> Option<NameConstraints> {
    let trees =
        |names: &[&str]| names.iter().map(|name| GeneralSubtree::DnsName((*name).to_owned())).collect();
    Some(NameConstraints { permitted_subtrees: trees(permitted), excluded_subtrees: trees(excluded) })
}

#[test]
fn ca_constraints_apply_to_the_whole_chain() {
    let names = "x509: a root or intermediate certificate is not authorized to sign for this name";
    let usage = "x509: certificate specifies an incompatible key usage";
    let length = "x509: too many intermediates for path length constraint";
    let changes: [(Change, Option<&str>); 8] = [
        (|params| params.name_constraints = name_constraints(&["example"], &[]), None),
        (|params| params.name_constraints = name_constraints(&["alice.example"], &["bob.example"]), None),
        (|params| params.name_constraints = name_constraints(&["example.com"], &[]), Some(names)),
        (|params| params.name_constraints = name_constraints(&[], &["EXAMPLE"]), Some(names)),
        (|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any], None),
        (|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth], Some(usage)),
        (|params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1)), None),
        (|params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)), Some(length)),
    ];
    for (number, (change, error)) in changes.into_iter().enumerate() {
        let fixture = Fixture::new(&format!("rules{number}"));
        let root = Authority::changed("root", change);
        fixture.files.put("root.pem", root.pem());
        let server =
            configs(Settings { trusted_ca_file: fixture.files.path("root.pem"), ..fixture.listener() });
        let below = root.below("below");
        let mut alice = below.pair("alice", &["alice.example"], 11, unchanged);
        alice.cert += &below.pem();
        let outcome = handshake(&server, &fixture.client(&alice), "localhost");
        assert_eq!(
            outcome.err(),
            error.map(|error| format!("tls: failed to verify certificate: {error}")),
            "{number}"
        );
    }
}

#[test]
fn files_may_have_any_supported_encoding() {
    let fixture = Fixture::new("encodings");
    let listener = fixture.listener();
    let alice = fixture.client(&fixture.authority.pair("alice", &[], 11, unchanged));
    let files = [&listener.cert_file, &listener.key_file, &listener.trusted_ca_file];
    let texts = files.map(|path| std::fs::read_to_string(path).unwrap());
    let encodings: [fn(&str) -> Vec<u8>; 5] = [
        |text| format!("{text}{text}{}", &text[..100]).into_bytes(),
        |text| format!("\u{feff}{text}").into_bytes(),
        |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |text| trilith_tls::pem::blocks(text.as_bytes()).unwrap().remove(0).der,
        |text| {
            text.replace("BEGIN CERT", "BEGIN TRUSTED CERT")
                .replace("END CERT", "END TRUSTED CERT")
                .into_bytes()
        },
    ];
    for encode in encodings {
        for (path, text) in files.iter().zip(&texts) {
            std::fs::write(path, encode(text)).unwrap();
        }
        handshake(&configs(listener.clone()), &alice, "localhost").unwrap();
    }
}

#[test]
fn versions_and_suites() {
    const CBC: &str = "TLS_RSA_WITH_AES_128_CBC_SHA";
    const NONE_LEFT: &str = "no usable TLS cipher suite is left, because Trilith does not support \
                             TLS_RSA_WITH_AES_128_CBC_SHA; add one with ECDHE and GCM or CHACHA20, such as \
                             TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256";
    let fixture = Fixture::new("versions");
    let limits = |min: &str, max: &str, suites: &[&str]| {
        Limits::parse(min, max, &suites.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>())
    };
    let with = |min: &str, max: &str, suites: &[&str]| Settings {
        limits: limits(min, max, suites).unwrap(),
        trusted_ca_file: fixture.files.path("ca.pem"),
        ..Settings::default()
    };
    let server = |min: &str, max: &str, suites: &[&str]| {
        let limits = with(min, max, suites).limits;
        configs(Settings { limits, trusted_ca_file: PathBuf::new(), ..fixture.listener() })
    };
    let negotiate = |server: &Configs, client: Settings| handshake(server, &configs(client), "localhost");
    let (v12, v13) = (ProtocolVersion::TLSv1_2, ProtocolVersion::TLSv1_3);
    let version = |result: Result<(ProtocolVersion, String), String>| result.map(|(version, _)| version).ok();
    assert_eq!(version(negotiate(&server("TLS1.2", "", &[]), with("", "", &[]))), Some(v13));
    assert_eq!(version(negotiate(&server("TLS1.2", "TLS1.2", &[]), with("", "", &[]))), Some(v12));
    assert_eq!(version(negotiate(&server("TLS1.3", "", &[]), with("", "TLS1.2", &[]))), None);
    assert_eq!(version(negotiate(&server("TLS1.2", "TLS1.2", &[]), with("TLS1.3", "", &[]))), None);

    let chosen = server("", "", &["TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305", CBC, "TLS_AES_128_GCM_SHA256"]);
    let suite = "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256".to_owned();
    assert_eq!(negotiate(&chosen, with("", "TLS1.2", &[])), Ok((v12, suite)));
    // As in Go, the TLS 1.3 suites cannot be restricted.
    assert_eq!(version(negotiate(&chosen, with("", "", &[]))), Some(v13));
    let other = with("", "TLS1.2", &["TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"]);
    assert_eq!(version(negotiate(&chosen, other)), None);

    for (min, max, suites, error) in [
        ("TLS1.1", "", &[][..], "unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)"),
        ("TLS1.3", "TLS1.2", &[], "min version (TLS1.3) is greater than max version (TLS1.2)"),
        (
            "TLS1.3",
            "",
            &["TLS_AES_128_GCM_SHA256"],
            "cipher suites cannot be configured when only TLS1.3 is enabled",
        ),
        ("", "", &["TLS_NOPE"], "unexpected TLS cipher suite \"TLS_NOPE\""),
        ("", "", &[CBC], NONE_LEFT),
        ("", "TLS1.2", &[CBC, "TLS_AES_128_GCM_SHA256"], NONE_LEFT),
    ] {
        assert_eq!(limits(min, max, suites).unwrap_err(), error);
    }
}

#[test]
fn changed_files_are_reloaded_unless_they_are_invalid() {
    let fixture = Fixture::new("rotation");
    let crl_file = fixture.files.put("list.pem", fixture.authority.revoke(&[1000]).0);
    let source = open(Settings { crl_file, ..fixture.listener() });
    let (alice, bob) = (
        fixture.authority.pair("alice", &[], 11, unchanged),
        fixture.authority.pair("bob", &[], 12, unchanged),
    );
    let (alice, bob) = (fixture.client(&alice), fixture.client(&bob));
    let begin = Instant::now();
    let at = |seconds: u64| source.current(begin + Duration::from_secs(seconds));
    handshake(&at(0), &alice, "localhost").unwrap();
    handshake(&at(0), &bob, "localhost").unwrap();

    fixture.files.put("list.pem", fixture.authority.revoke(&[12]).0);
    handshake(&source.current(begin + Duration::from_millis(900)), &bob, "localhost").unwrap();
    handshake(&at(1), &alice, "localhost").unwrap();
    handshake(&at(1), &bob, "localhost").unwrap_err();

    fixture.files.put("list.pem", "nothing of the kind");
    handshake(&at(2), &alice, "localhost").unwrap();
    handshake(&at(2), &bob, "localhost").unwrap_err();
    std::fs::remove_file(fixture.files.path("list.pem")).unwrap();
    handshake(&at(3), &bob, "localhost").unwrap_err();
    fixture.files.put("list.pem", fixture.authority.revoke(&[]).0);
    handshake(&at(4), &bob, "localhost").unwrap();

    // Adds a CA and rotates the server's certificate. Neither takes effect until the matching key arrives.
    let other = Authority::new("other");
    let carol = fixture.client(&other.pair("carol", &[], 13, unchanged));
    handshake(&at(5), &carol, "localhost").unwrap_err();
    let pair = fixture.authority.pair("server", &["moved"], 14, unchanged);
    fixture.files.put("server.crt", &pair.cert);
    fixture.files.put("ca.pem", format!("{}{}", fixture.authority.pem(), other.pem()));
    handshake(&at(6), &carol, "localhost").unwrap_err();
    fixture.files.put("server.key", &pair.key);
    handshake(&at(7), &carol, "moved").unwrap();
    handshake(&at(7), &alice, "moved").unwrap();
    handshake(&at(7), &alice, "localhost").unwrap_err();
}

#[test]
fn errors_name_the_missing_or_invalid_file() {
    let fixture = Fixture::new("wrong");
    let listener = fixture.listener();
    let error = |settings: Settings| Source::open(settings).unwrap_err().to_string();
    let dir = fixture.files.folder().display().to_string();
    assert_eq!(
        error(Settings { key_file: PathBuf::new(), ..listener.clone() }),
        format!("KeyFile and CertFile must both be present[key: , cert: {dir}/server.crt]")
    );
    let half = Settings { client_key_file: fixture.files.path("server.key"), ..listener.clone() };
    assert!(error(half).starts_with("ClientKeyFile and ClientCertFile must both be present or both absent"));
    let two =
        Settings { allowed_cns: vec!["a".into()], allowed_hostnames: vec!["b".into()], ..listener.clone() };
    assert_eq!(
        error(two),
        "AllowedCNs and AllowedHostnames are mutually exclusive (cns=[\"a\"], hostnames=[\"b\"])"
    );
    let missing = fixture.files.path("nothing");
    for settings in [
        Settings { cert_file: missing.clone(), ..listener.clone() },
        Settings { key_file: missing.clone(), ..listener.clone() },
        Settings { trusted_ca_file: missing.clone(), ..listener.clone() },
        Settings { crl_file: missing.clone(), ..listener.clone() },
    ] {
        assert!(error(settings).starts_with(&format!("open {dir}/nothing: ")));
    }
    let empty = fixture.files.put("empty", "");
    let stray = fixture.files.pair("stray", &fixture.authority.pair("stray", &[], 15, unchanged)).1;
    for (settings, file) in [
        (Settings { cert_file: empty.clone(), ..listener.clone() }, "empty"),
        (Settings { key_file: empty.clone(), ..listener.clone() }, "empty"),
        (Settings { key_file: stray, ..listener.clone() }, "stray.key"),
        (Settings { trusted_ca_file: empty.clone(), ..listener.clone() }, "empty"),
        (Settings { crl_file: empty, ..listener.clone() }, "empty"),
    ] {
        let error = error(settings);
        assert!(error.starts_with(&format!("{dir}/{file}: ")), "{error}");
    }
    for name in ["rsa512", "rsa-pss"] {
        let key = format!("{}/tests/keys/refused/{name}.key", env!("CARGO_MANIFEST_DIR"));
        let error = error(Settings { key_file: key.into(), ..listener.clone() });
        assert!(error.contains("cannot be used: it is not an RSA key of 1024 to 8192 bits, "), "{error}");
    }
    let pem = |label: &str, der: &[u8]| {
        let bytes = der.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        format!("-----BEGIN {label}-----\n{bytes}\n-----END {label}-----\n")
    };
    let encrypted = fixture.files.put("locked", pem("ENCRYPTED PRIVATE KEY", &[1, 2]));
    let path = encrypted.display();
    assert_eq!(
        error(Settings { key_file: encrypted.clone(), ..listener }),
        format!(
            "{path}: the private key is encrypted; decrypt it with: openssl pkey -in {path} -out {path}.decrypted"
        )
    );
}
