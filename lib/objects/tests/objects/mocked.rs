//! The S3 target against mocks: settings, sources of credentials, and servers that misbehave.

use std::io::{self, ErrorKind};
use std::sync::{Mutex, mpsc};
use std::time::Duration;
use std::{fs, thread};

use trilith_objects::BackupTarget;
use trilith_testkit::TempDir;

use crate::contract::{get, pattern};
use crate::http::{KEY_ID, PATIENT, open, serve};

const NO_KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", ""), ("AWS_SECRET_ACCESS_KEY", "")];

/// Plays STS, a container agent and the instance metadata service. As S3, it returns the request as the object.
fn amazon() -> String {
    serve(|request| {
        let text =
            format!("{}\r\n{}", request.head.clone(), String::from_utf8_lossy(&request.body(u64::MAX)?));
        let json = |id| format!(r#"{{"AccessKeyId":"{id}","SecretAccessKey":"s","Token":"{id}-token"}}"#);
        let is = |start, part| text.starts_with(start) && text.contains(part);
        let body = if is("GET /bucket/my%20prefix/a ", "") {
            text
        } else if is("POST / ", "RoleArn=arn%3Arole") && text.ends_with("&WebIdentityToken=proof") {
            "<Credentials><AccessKeyId>web</AccessKeyId><SecretAccessKey>s</SecretAccessKey>\
             <SessionToken>web-token</SessionToken></Credentials>"
                .into()
        } else if is("GET /container ", "authorization: proof\r") {
            json("container")
        } else if is("PUT /latest/api/token ", "token-ttl-seconds: ") {
            "session\n".into()
        } else if is("GET /latest/meta-data/iam/security-credentials/ ", "token: session\r") {
            "role\n".into()
        } else if is("GET /latest/meta-data/iam/security-credentials/role ", "token: session\r") {
            json("instance")
        } else {
            return request.refuse("403 Forbidden", "AccessDenied");
        };
        request.answer("200 OK", &body)
    })
}

fn signed_request(url: &str, variables: &[(&str, &str)]) -> io::Result<String> {
    let bucket = open(url, &[&NO_KEYS, variables].concat(), PATIENT)?;
    Ok(String::from_utf8(get(&bucket, "a")?).unwrap())
}

fn write(dir: &TempDir, name: &str, text: &str) -> String {
    fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
    fs::write(dir.join(name), text).unwrap();
    dir.join(name).display().to_string()
}

#[test]
fn each_source_of_credentials_overrides_the_later_ones() {
    let (url, dir) = (amazon(), TempDir::new("sources"));
    let (token, container) = (write(&dir, "token", "proof\n"), format!("{url}/container"));
    let profile = "[default]\naws_access_key_id=file\naws_secret_access_key=s\naws_session_token=file-token";
    write(&dir, ".aws/credentials", profile);
    let mut variables = Vec::new();
    for (id, more) in [
        ("instance", vec![]),
        (
            "container",
            vec![
                ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*container),
                ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "proof"),
            ],
        ),
        (
            "container",
            vec![
                ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", &token),
                ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "old"),
            ],
        ),
        ("file", vec![("HOME", dir.to_str().unwrap())]),
        ("web", vec![("AWS_WEB_IDENTITY_TOKEN_FILE", &token), ("AWS_ROLE_ARN", "arn:role")]),
        (
            "env",
            vec![
                ("AWS_ACCESS_KEY_ID", "env\n"),
                ("AWS_SECRET_ACCESS_KEY", "s"),
                ("AWS_SESSION_TOKEN", "env-token"),
            ],
        ),
    ] {
        variables.extend(more);
        let request = signed_request(&url, &variables).unwrap();
        assert!(request.contains(&format!("Credential={id}/")), "{request}");
        assert!(request.contains(&format!("x-amz-security-token: {id}-token\r")), "{request}");
    }
}

#[test]
fn a_profile_combines_both_files() {
    let (url, dir) = (amazon(), TempDir::new("profile"));
    let config = "\u{feff}[ profile  work ] ; comment\r\n  Region = eu-west-1 # comment\r\n  s3 =\r\n    \
                  region = no\r\naws_secret_access_key = s\r\naws_access_key_id = no\r\n[default]\r\nregion = no\r\n";
    write(&dir, ".aws/config", config);
    write(&dir, ".aws/credentials", "[work]\nAWS_ACCESS_KEY_ID=work\n#aws_access_key_id=no\n");
    let request = signed_request(&url, &[("HOME", dir.to_str().unwrap()), ("AWS_PROFILE", "work")]).unwrap();
    assert!(request.contains("Credential=work/") && request.contains("/eu-west-1/s3/"), "{request}");
}

#[test]
fn a_profile_selects_virtual_hosted_addresses() {
    let url =
        serve(|request| request.answer("200 OK", &request.head.clone())).replace("127.0.0.1", "localhost");
    let dir = TempDir::new("virtual");
    let config = write(&dir, "config", "[default]\ns3 =\n  addressing_style = virtual\n");
    let bucket = open(&url, &[("AWS_CONFIG_FILE", &config)], PATIENT).unwrap();
    let request = String::from_utf8(get(&bucket, "a").unwrap()).unwrap();
    assert!(
        request.starts_with("GET /my%20prefix/a ") && request.contains("host: bucket.localhost:"),
        "{request}"
    );
}

#[test]
fn all_parts_but_the_last_have_the_size_that_the_bound_needs() {
    let (sender, sizes) = mpsc::channel();
    let url = serve(move |request| {
        if request.head.contains("partNumber=") {
            sender.send(request.unread_bytes).unwrap();
        }
        request.answer("200 OK\r\netag: x", "<Result><UploadId>id</UploadId><ETag>x</ETag></Result>")
    });
    let bucket = open(&url, &[], PATIENT).unwrap();
    bucket.put_bounded("a", &mut &pattern(19_000_000)[..], 90_000_000_000).unwrap();
    assert_eq!(Vec::from_iter(sizes.try_iter()), [9_000_000, 9_000_000, 1_000_000]);
}

#[test]
fn a_bucket_that_requires_encryption_headers_gets_them_where_s3_allows_them() {
    let url = serve(|request| {
        let headers = ["x-amz-server-side-encryption: aws:kms\r", "-aws-kms-key-id: alias/etcd\r"];
        let head = request.head.clone() + "\r";
        let creates_object = !head.starts_with("GET") && !head.contains("uploadId=");
        match headers.iter().all(|header| head.contains(header)) {
            false if creates_object => request.refuse("403 Forbidden", "AccessDenied"),
            true if !creates_object => request.refuse("400 Bad Request", "InvalidArgument"),
            _ => {
                request.answer("200 OK\r\netag: x", "<Result><UploadId>id</UploadId><ETag>x</ETag></Result>")
            }
        }
    });
    let refused = open(&url, &[], PATIENT).unwrap().put("a", &mut io::empty());
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::PermissionDenied);

    let variables = [("AWS_SERVER_SIDE_ENCRYPTION", "aws:kms"), ("AWS_SSE_KMS_KEY_ID", "alias/etcd")];
    let bucket = open(&url, &variables, PATIENT).unwrap();
    for bytes in [1, 9 << 20] {
        bucket.put("a", &mut &pattern(bytes)[..]).unwrap();
    }
    get(&bucket, "a").unwrap();
}

#[test]
fn bad_settings_are_named_but_not_repeated() {
    let (url, dir) = (amazon(), TempDir::new("settings"));
    let sso = write(&dir, "config", "[default]\nsso_session = CLASSIFIED");
    let missing = dir.join("missing").display().to_string();
    let (with_user, with_query) = (url.replace("//", "//a:CLASSIFIED@"), format!("{url}?CLASSIFIED"));
    for (variables, expected) in [
        (vec![("AWS_ACCESS_KEY_ID", KEY_ID)], "must have both"),
        (vec![("AWS_ACCESS_KEY_ID", "CLASSIFIED\nID"), ("AWS_SECRET_ACCESS_KEY", "s")], "invalid characters"),
        (vec![("AWS_EC2_METADATA_DISABLED", "True")], "there are no S3 credentials"),
        (vec![("AWS_ENDPOINT_URL", &url["http://".len()..])], "must be an http://"),
        (vec![("AWS_ENDPOINT_URL_S3", &with_user)], "without credentials"),
        (vec![("AWS_ENDPOINT_URL", &with_query)], "must not contain '?'"),
        (vec![("AWS_REGION", "eu\nwest")], "AWS_REGION must"),
        (vec![("AWS_S3_ADDRESSING_STYLE", "CLASSIFIED")], "must be path, virtual or auto"),
        (vec![("AWS_SERVER_SIDE_ENCRYPTION", "CLASSIFIED")], "must be AES256, aws:kms or"),
        (vec![("AWS_SSE_KMS_KEY_ID", "CLASSIFIED")], "needs AWS_SERVER_SIDE_ENCRYPTION"),
        (
            vec![("AWS_SERVER_SIDE_ENCRYPTION", "aws:kms"), ("AWS_SSE_KMS_KEY_ID", "CLASSIFIED\n1")],
            "alias or ARN",
        ),
        (vec![("AWS_PROFILE", "none")], "AWS_PROFILE is neither"),
        (vec![("AWS_CONFIG_FILE", &sso)], "sso_session in an AWS profile is not supported"),
        (vec![("AWS_CA_BUNDLE", &missing)], "cannot use AWS_CA_BUNDLE"),
        (vec![("AWS_WEB_IDENTITY_TOKEN_FILE", &missing)], "needs AWS_ROLE_ARN"),
        (vec![("AWS_WEB_IDENTITY_TOKEN_FILE", &missing), ("AWS_ROLE_ARN", "r")], "No such file"),
        (vec![("AWS_WEB_IDENTITY_TOKEN_FILE", &sso), ("AWS_ROLE_ARN", "r")], "403 AccessDenied"),
        (vec![("AWS_CONTAINER_CREDENTIALS_FULL_URI", &with_query)], "the container's credentials"),
    ] {
        let error = signed_request(&url, &variables).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
        assert!(
            error.kind() != ErrorKind::NotFound && !format!("{error:?}").contains("CLASSIFIED"),
            "{error}"
        );
    }
}

struct Recorder(Mutex<String>);

impl log::Log for Recorder {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        self.0.lock().unwrap().push_str(&record.args().to_string());
    }

    fn flush(&self) {}
}

#[test]
fn no_error_or_log_line_contains_credentials() {
    static LOG: Recorder = Recorder(Mutex::new(String::new()));
    log::set_logger(&LOG).unwrap();
    log::set_max_level(log::LevelFilter::Trace);
    for (status, code, expected) in [
        ("403 Forbidden", "InvalidToken", "403 InvalidToken; check the credentials and their permissions"),
        ("400 Bad Request", "bad key CLASSIFIEDID", "400 Bad Request"),
        ("307 Moved\r\nlocation: /other", "Redirect", "307 Redirect; check AWS_REGION and AWS_ENDPOINT_URL"),
    ] {
        let url = serve(move |request| request.refuse(status, code));
        let bucket = open(&url, &[("AWS_SESSION_TOKEN", "CLASSIFIED-token")], PATIENT).unwrap();
        for (verb, result) in [
            ("write", bucket.put("a", &mut io::empty())),
            ("read", bucket.get("a").map(drop)),
            ("list", bucket.list("a").map(drop)),
            ("delete", bucket.delete(&["a".into()])),
        ] {
            let error = result.unwrap_err();
            assert_eq!(
                error.to_string(),
                format!("cannot {verb} s3://bucket/my prefix/a: the server answered {expected}")
            );
            log::error!("{bucket:?} {error:?}");
        }
    }
    assert!(!LOG.0.lock().unwrap().contains("CLASSIFIED"));
}

#[test]
fn malformed_responses_are_errors() {
    let answering = |body: String| serve(move |request| request.answer("200 OK", &body));
    let xml = |name, text: &str| format!("<Result><{name}>{text}</{name}></Result>");
    let long = "x".repeat(70_000);
    for (body, expected) in [
        (xml("NextContinuationToken", "endless"), "does not follow"),
        (xml("NextContinuationToken", &long), "does not follow"),
        (xml("Contents", "<Size>CLASSIFIED</Size>"), "does not follow"),
        (long.repeat(130), "too long"),
    ] {
        let error = open(&answering(body), &[], PATIENT).unwrap().list("").unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
    let bucket = open(&answering(xml("UploadId", &long)), &[], PATIENT).unwrap();
    assert!(bucket.put("a", &mut &pattern(8 << 20)[..]).unwrap_err().to_string().contains("does not follow"));
    for body in ["<html>\n</html>", "two words", "word"] {
        let error = signed_request(&answering(body.into()), &[]).unwrap_err();
        assert!(error.to_string().contains("AWS_ACCESS_KEY_ID is not set"), "{error}");
    }
}

#[test]
fn every_call_to_a_silent_server_times_out() {
    let bucket = open(&serve(|request| request.hang()), &[], Duration::from_millis(20)).unwrap();
    let results = [
        bucket.put("a", &mut io::empty()),
        bucket.get("a").map(drop),
        bucket.list("").map(drop),
        bucket.delete(&["a".into()]),
    ];
    assert_eq!(results.map(|result| result.unwrap_err().kind()), [ErrorKind::TimedOut; 4]);
}

#[test]
fn an_upload_may_drain_from_the_buffers_for_longer_than_the_timeout() {
    const TIMEOUT: Duration = Duration::from_millis(200);
    let url = serve(|request| {
        // The sockets take the whole body at once.
        while !request.body(64 << 10)?.is_empty() {
            thread::sleep(TIMEOUT / 8);
        }
        request.answer("200 OK\r\netag: x", "")
    });
    let bucket = open(&url, &[], TIMEOUT).unwrap();
    thread::scope(|scope| {
        let upload = scope.spawn(|| bucket.put("a", &mut &pattern(2 << 20)[..]));
        while !bucket.is_sending() {
            assert!(!upload.is_finished(), "the upload was never reported as sending");
            thread::sleep(TIMEOUT / 100);
        }
        upload.join().unwrap().unwrap();
    });
    assert!(!bucket.is_sending());
}
