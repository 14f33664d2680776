//! Signed tokens (A7 of `proto/reference/behaviours.md`) with every signing method of etcd. `openssl` creates the keys
//! and verifies the signatures.

use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use trilith_rpc::status;
use trilith_server::auth;
use trilith_state::auth::{Identity, Provider, SignedTokens};
use trilith_testkit::{TempDir, skip};

fn lacks_openssl() -> bool {
    Command::new("openssl").arg("version").output().inspect_err(|_| skip("openssl is not installed")).is_err()
}

fn openssl(dir: &Path, line: &str) -> Output {
    let output = Command::new("openssl").args(line.split(' ')).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "openssl {line}: {}", String::from_utf8_lossy(&output.stderr));
    output
}

fn open(dir: &Path, options: &str) -> Result<Arc<dyn SignedTokens>, String> {
    let options = options.replace("=@", &format!("={}/", dir.display()));
    match auth::open(&format!("jwt,{options}"), Duration::ZERO, 4)?.provider {
        Provider::Jwt(jwt) => Ok(jwt),
        other => panic!("{other:?}"),
    }
}

/// Converts a signature of two concatenated numbers to DER, which `openssl` expects.
fn der_signature(fixed: &[u8]) -> Vec<u8> {
    let number = |bytes: &[u8]| {
        let start = bytes.iter().position(|byte| *byte != 0).unwrap();
        let mut bytes = bytes[start..].to_vec();
        if bytes[0] >= 0x80 {
            bytes.insert(0, 0);
        }
        [&[2, bytes.len() as u8], &bytes[..]].concat()
    };
    let (r, s) = fixed.split_at(fixed.len() / 2);
    let both = [number(r), number(s)].concat();
    let head =
        if both.len() < 0x80 { vec![0x30, both.len() as u8] } else { vec![0x30, 0x81, both.len() as u8] };
    [head, both].concat()
}

/// The signing method, the file with its key, and the openssl command that verifies its signatures.
const METHODS: [(&str, &str, &str); 12] = [
    ("RS256", "rsa", "dgst -sha256"),
    ("RS384", "rsa", "dgst -sha384"),
    ("RS512", "rsa", "dgst -sha512"),
    ("PS256", "rsa", "dgst -sha256 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:-1"),
    ("PS384", "rsa", "dgst -sha384 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:-1"),
    ("PS512", "rsa", "dgst -sha512 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:-1"),
    ("RS256", "short", "dgst -sha256"),
    ("PS256", "short", "dgst -sha256 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:-1"),
    ("ES256", "p256", "dgst -sha256"),
    ("ES384", "p384", "dgst -sha384"),
    ("ES512", "p521", "dgst -sha512"),
    ("EdDSA", "ed", ""),
];

fn make_keys(dir: &Path) {
    openssl(dir, "genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048 -out rsa");
    openssl(dir, "genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:1024 -out short");
    for name in ["rsa", "short"] {
        openssl(dir, &format!("rsa -in {name} -traditional -out {name}.old"));
    }
    for (name, curve) in [("p256", "P-256"), ("p384", "P-384"), ("p521", "P-521")] {
        openssl(dir, &format!("genpkey -algorithm EC -pkeyopt ec_paramgen_curve:{curve} -out {name}"));
        openssl(dir, &format!("ec -in {name} -no_public -out {name}.old"));
        openssl(dir, &format!("ec -in {name} -conv_form compressed -out {name}.compressed"));
    }
    openssl(dir, "genpkey -algorithm ED25519 -out ed");
    for name in ["rsa", "short", "p256", "p384", "p521", "ed"] {
        openssl(dir, &format!("pkey -in {name} -pubout -out {name}.pub"));
        openssl(dir, &format!("req -x509 -new -key {name} -subj /CN=x -days 2 -out {name}.crt"));
    }
}

#[test]
fn a7_every_method_signs_and_verifies() {
    if lacks_openssl() {
        return;
    }
    let dir = &TempDir::new("jwt");
    make_keys(dir);
    let root = Identity { user: "root".into(), revision: 7 };
    let mut tokens = Vec::new();
    for (method, key, check) in METHODS {
        let signer =
            open(dir, &format!("sign-method={method},priv-key=@{key},pub-key=@{key}.pub,ttl=5m")).unwrap();
        let token = signer.sign("root", 7).unwrap();
        assert_eq!(signer.identity(&token).as_ref(), Some(&root), "{method}");
        for public in ["pub", "crt"] {
            let reader = open(dir, &format!("sign-method={method},pub-key=@{key}.{public}")).unwrap();
            assert_eq!(reader.identity(&token).as_ref(), Some(&root), "{method} with {key}.{public}");
            assert_eq!(reader.sign("root", 7), Err(status::VERIFY_ONLY));
        }
        if key != "ed" {
            let old = open(dir, &format!("sign-method={method},priv-key=@{key}.old")).unwrap();
            assert_eq!(old.identity(&token).as_ref(), Some(&root), "{method} with {key}.old");
        }
        if method.starts_with("ES") {
            let compressed = open(dir, &format!("sign-method={method},priv-key=@{key}.compressed")).unwrap();
            assert_eq!(compressed.identity(&token).as_ref(), Some(&root), "{method} with {key}.compressed");
        }
        let (signed, signature) = token.rsplit_once('.').unwrap();
        let signature = URL_SAFE_NO_PAD.decode(signature).unwrap();
        let signature = if key.starts_with('p') { der_signature(&signature) } else { signature };
        std::fs::write(dir.join("signed"), signed).unwrap();
        std::fs::write(dir.join("signature"), signature).unwrap();
        match check {
            "" => openssl(dir, "pkeyutl -verify -pubin -inkey ed.pub -rawin -in signed -sigfile signature"),
            check => openssl(dir, &format!("{check} -verify {key}.pub -signature signature signed")),
        };
        // Any changed character invalidates the token.
        for at in (0..token.len()).step_by(11) {
            let mut changed = token.clone().into_bytes();
            changed[at] = if changed[at] == b'A' { b'Q' } else { b'A' };
            let changed = String::from_utf8(changed).unwrap();
            assert_eq!(signer.identity(&changed), None, "{method}, letter {at}: {changed}");
        }
        tokens.push((method, signer, token));
    }
    for (method, signer, _) in &tokens {
        for (other, _, token) in tokens.iter().filter(|(other, ..)| other != method) {
            assert_eq!(signer.identity(token), None, "{other}'s token for {method}");
        }
    }
}

#[test]
fn a_pss_signature_may_have_a_salt_of_any_length() {
    if lacks_openssl() {
        return;
    }
    let dir = &TempDir::new("jwt-salt");
    openssl(dir, "genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048 -out rsa");
    let tokens = open(dir, "sign-method=PS256,priv-key=@rsa").unwrap();
    let token = tokens.sign("root", 7).unwrap();
    let (signed, _) = token.rsplit_once('.').unwrap();
    std::fs::write(dir.join("signed"), signed).unwrap();

    for salt in ["0", "20", "max"] {
        let options = format!("-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:{salt}");
        let signature = openssl(dir, &format!("dgst -sha256 {options} -sign rsa signed")).stdout;
        let token = format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature));
        assert_eq!(tokens.identity(&token), Some(Identity { user: "root".into(), revision: 7 }), "{salt}");
    }
}

#[test]
fn a7_shared_secrets_and_expiry() {
    let dir = &TempDir::new("jwt-secret");
    std::fs::write(dir.join("secret"), b"any bytes \xff").unwrap();
    for method in ["HS256", "HS384", "HS512"] {
        let jwt = open(dir, &format!("sign-method={method},priv-key=@secret")).unwrap();
        let token = jwt.sign("u", 3).unwrap();
        assert_eq!(jwt.identity(&token), Some(Identity { user: "u".into(), revision: 3 }));
        let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1).unwrap()).unwrap();
        let claims = String::from_utf8(claims).unwrap();
        assert!(
            claims.starts_with("{\"exp\":") && claims.ends_with(",\"revision\":3,\"username\":\"u\"}"),
            "{claims}"
        );
        let expired = open(dir, &format!("sign-method={method},priv-key=@secret,ttl=0s")).unwrap();
        assert_eq!(jwt.identity(&expired.sign("u", 3).unwrap()), None, "expires immediately");
    }
    let jwt = open(dir, "sign-method=HS256,priv-key=@secret").unwrap();
    for nonsense in ["", ".", "..", "a.b.c", "e30.e30.", &format!("{}.{}.", "eyJhbGciOiJub25lIn0", "e30")] {
        assert_eq!(jwt.identity(nonsense), None, "{nonsense:?}");
    }
}

#[test]
fn a7_invalid_options_are_refused_at_startup() {
    if lacks_openssl() {
        return;
    }
    let dir = &TempDir::new("jwt-refused");
    make_keys(dir);
    openssl(dir, "genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048 -out other");
    openssl(dir, "rsa -in rsa -aes128 -passout pass:secret -out locked");
    let locked = dir.join("locked").display().to_string();
    let locked = format!(
        "auth: {locked}: the private key is encrypted; decrypt it with: \
         openssl pkey -in {locked} -out {locked}.decrypted"
    );
    for (options, why) in [
        ("priv-key=@rsa", "auth: invalid auth options"),
        ("sign-method=none,priv-key=@rsa", "auth: invalid auth options"),
        ("sign-method=RS256", "auth: missing key data"),
        ("sign-method=HS256,pub-key=@rsa.pub", "auth: missing key data"),
        ("sign-method=RS256,priv-key=@nothing", "auth: invalid auth options"),
        ("sign-method=RS256,priv-key=@other,pub-key=@rsa.pub", "auth: public and private keys don't match"),
        ("sign-method=ES256,priv-key=@p384", "auth: the EC key is refused"),
        ("sign-method=ES512,priv-key=@p384", "auth: the EC key is refused"),
        ("sign-method=RS256,priv-key=@locked", &locked),
        ("sign-method=RS256,priv-key=@rsa,ttl=x", "auth: invalid auth options"),
        ("sign-method=RS256,sign-method=RS256,priv-key=@rsa", "auth: invalid auth options"),
        ("sign-method", "auth: invalid auth options"),
    ] {
        let error = open(dir, options).unwrap_err();
        assert!(error.starts_with(why), "{options}: {error}");
    }
    assert!(auth::open("bogus", Duration::ZERO, 4).is_err());
    assert!(matches!(auth::open("", Duration::ZERO, 4).unwrap().provider, Provider::Disabled));
}
