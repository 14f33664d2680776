//! Tokens that another service has signed: a member accepts those that etcd accepts, and logs why it refuses others.

use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use trilith_proto::etcdserverpb as pb;
use trilith_testkit::grpc::path;
use trilith_testkit::{Rng, TempDir, seed};

use crate::support::{Client, Member, block_on, frame, start, start_real_etcd};

const SECRET: &[u8] = b"a secret that the issuer and the members share";
const HEADER: &str = r#"{"alg":"HS256","typ":"JWT"}"#;
const ACCEPTED: &str = "0 ";
const REFUSED: &str = "16 etcdserver: invalid auth token";
/// Stands for a byte that is not UTF-8.
const INVALID_BYTE: u8 = b'~';

fn token_flag(dir: &TempDir) -> String {
    std::fs::write(dir.join("secret"), SECRET).unwrap();
    format!("--auth-token=jwt,sign-method=HS256,priv-key={}", dir.join("secret").display())
}

fn sign(header: &str, claims: &str) -> String {
    let encode = |json: &str| {
        URL_SAFE_NO_PAD
            .encode(Vec::from_iter(json.bytes().map(|byte| if byte == INVALID_BYTE { 0xff } else { byte })))
    };
    let signed = format!("{}.{}", encode(header), encode(claims));
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET), signed.as_bytes());
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
}

fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

async fn enable_authentication(member: &Member) -> Client {
    let socket = tokio::net::TcpStream::connect(member.address).await.unwrap();
    socket.set_nodelay(true).unwrap();
    let client = Client::over(socket).await.unwrap();

    let user = pb::AuthUserAddRequest { name: "root".into(), password: "p".into(), ..Default::default() };
    client.call::<_, ()>(path::USER_ADD, &user).await;
    let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    client.call::<_, ()>(path::USER_GRANT_ROLE, &grant).await;
    client.call::<_, ()>(path::AUTH_ENABLE, &pb::AuthEnableRequest {}).await;
    client
}

async fn verdict(client: &Client, token: &str) -> String {
    let put = frame(&pb::PutRequest { key: "k".into(), ..Default::default() });
    client.status_of(path::PUT, put, &[("token", token.as_bytes())]).await
}

#[test]
fn valid_spellings_are_accepted_and_each_reason_for_a_refusal_is_logged_once() {
    let dir = TempDir::new("jwt-issuers");
    let member = start(&dir.join("data"), &[&token_flag(&dir)]);
    let claims = |more: &str| format!(r#"{{"username":"root","revision":100{more}}}"#);

    block_on(async {
        let client = enable_authentication(&member).await;
        for (header, more) in [
            (r#"{"alg":"HS256","typ":"application\/at+jwt"}"#, String::new()),
            (r#"{"alg":"HS256","typ":null}"#, String::new()),
            (HEADER, format!(r#","nbf":{}.999"#, unix_seconds())),
            (HEADER, r#","exp":0"#.to_owned()),
        ] {
            assert_eq!(verdict(&client, &sign(header, &claims(&more))).await, ACCEPTED, "{header} {more}");
        }

        for _ in 0..3 {
            assert_eq!(verdict(&client, &sign(HEADER, &claims(r#","exp":1"#))).await, REFUSED);
        }
        let outdated = sign(HEADER, r#"{"username":"root","revision":1}"#);
        assert_eq!(verdict(&client, &outdated).await, "3 etcdserver: revision of auth store is old");
        assert_eq!(verdict(&client, &sign(HEADER, "{}")).await, REFUSED);
    });

    let lines = member.wait_for("the claim `username` is missing");
    for reason in ["the token has expired", "users or roles have changed"] {
        assert_eq!(lines.iter().filter(|line| line.contains(reason)).count(), 1, "{reason}");
    }
}

/// A JSON object that mostly has the `usual` fields, among random others.
fn random_object(rng: &mut Rng, usual: &[&str]) -> String {
    let now = unix_seconds();
    let names =
        ["alg", "typ", "kid", "crit", "exp", "nbf", "iat", "aud", "username", "Username", r"\u0065xp"];
    let times = [format!("{now}.999"), format!("{}", now + 600), format!("{}.5", now - 600)];
    let constants = r#"null true 0 -0.0 0.5 -1 4e9 4.1E+9 "" "root" "r\u006fot" "HS256" "hs256" "none" "a\/b" "~"
        "4000000000" [] [1,"a"] {"exp":1} 01 'a'"#;
    let values = Vec::from_iter(constants.split_whitespace().chain(times.iter().map(String::as_str)));

    let mut fields =
        Vec::from_iter(usual.iter().filter(|_| !rng.one_in(20)).map(|field| (*field).to_owned()));
    for _ in 0..rng.below(3) {
        let field = match rng.below(12) {
            0 => r#""name":"\ud83d""#.to_owned(),
            1 => format!(r#""revision":{}"#, rng.pick(&["0", "1", "100.7", "1e2", "null", r#""100""#])),
            _ => format!(r#""{}": {}"#, rng.pick(&names), rng.pick(&values)),
        };
        fields.insert(rng.below(fields.len() + 1), field);
    }
    let suffix = if rng.one_in(10) { rng.pick(&["\n", " {}", ","]) } else { "" };
    format!("{{{}}}{suffix}", fields.join(rng.pick(&[",", ",\r\n\t"])))
}

#[test]
#[ignore = "needs etcd 3.7"]
fn random_tokens_get_the_verdicts_of_real_etcd() {
    let dir = TempDir::new("jwt-differential");
    let flags = [token_flag(&dir), "--unsafe-no-fsync".to_owned()];
    let member = start(&dir.join("ours"), &flags.each_ref().map(String::as_str));
    let etcd = start_real_etcd(&dir.join("theirs"), &flags);
    let mut rng = Rng::new(seed(1));

    block_on(async {
        let ours = enable_authentication(&member).await;
        let theirs = enable_authentication(&etcd).await;
        let mut accepted = 0;
        for _ in 0..3000 {
            let header = random_object(&mut rng, &[r#""alg":"HS256""#]);
            let claims = random_object(&mut rng, &[r#""username":"root""#, r#""revision":100"#]);
            let token = match (sign(&header, &claims), rng.below(40)) {
                (token, 0) => format!("Bearer {token}"),
                (token, 1) => token + rng.pick(&["=", ".", "A"]),
                (token, 2) => token[..rng.below(token.len())].to_owned(),
                (token, _) => token,
            };

            let expected = verdict(&theirs, &token).await;
            assert_eq!(verdict(&ours, &token).await, expected, "{header} {claims} {token}");
            accepted += usize::from(expected == ACCEPTED);
        }
        assert!((500..2500).contains(&accepted), "{accepted} tokens were accepted");
    });
}
