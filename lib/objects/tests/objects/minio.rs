//! The S3 target against MinIO, which checks every signature, behind a proxy that injects faults.

use std::collections::VecDeque;
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, thread};

use trilith_objects::{BackupTarget, Bucket, Listing};
use trilith_testkit::{Process, TempDir, free_address};

use crate::contract::{End, check, get, pattern, put};
use crate::http::{KEY_ID, PATIENT, Request, SECRET, open, serve};

const PART_BYTES: usize = 8 << 20;
/// The stall timeout of the tests that wait for it.
const IMPATIENT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    /// Answers with this status and error code.
    Refuse(&'static str, &'static str),
    /// Passes on half of the request's body, and closes both connections.
    CutRequest,
    /// Changes a byte of the request's body.
    Corrupt,
    /// Passes on this many bytes of the response, and closes the connection.
    CutResponse(u64),
    /// Passes on this many bytes of the response, and falls silent.
    Stall(u64),
    /// Carries 1 MB a second.
    Slow,
}

const SLOW_DOWN: Fault = Fault::Refuse("503 Slow Down", "SlowDown");

fn forward(request: &mut Request, server: SocketAddr, fault: Option<Fault>) -> io::Result<()> {
    const STEP_BYTES: usize = 100_000;
    let (mut withheld, mut limit, mut pause) = (0, u64::MAX, Duration::ZERO);
    match fault {
        Some(Fault::Refuse(status, code)) => return request.refuse(status, code),
        Some(Fault::CutRequest) => withheld = request.unread_bytes / 2,
        Some(Fault::CutResponse(bytes) | Fault::Stall(bytes)) => limit = bytes,
        Some(Fault::Slow) => pause = Duration::from_millis(100),
        Some(Fault::Corrupt) | None => {}
    }
    let mut server = TcpStream::connect(server)?;
    server.write_all(format!("{}\r\nconnection: close\r\n\r\n", request.head).as_bytes())?;
    while request.unread_bytes > withheld {
        let mut step = request.body((request.unread_bytes - withheld).min(STEP_BYTES as u64))?;
        step[0] ^= u8::from(fault == Some(Fault::Corrupt));
        server.write_all(&step)?;
        thread::sleep(pause);
    }
    if withheld > 0 {
        return Ok(());
    }
    let mut response = Vec::new();
    server.take(limit).read_to_end(&mut response)?;
    for step in response.chunks(STEP_BYTES) {
        request.send(step)?;
        thread::sleep(pause);
    }
    if matches!(fault, Some(Fault::Stall(_))) { request.hang() } else { Ok(()) }
}

/// Faults in order. Each hits the next request whose head contains its text.
type Plan = VecDeque<(&'static str, Fault)>;

struct Minio {
    _process: Process,
    dir: TempDir,
    url: String,
    proxy: String,
    plan: Arc<Mutex<Plan>>,
}

impl Minio {
    fn start(scheme: &str) -> Minio {
        let program =
            std::env::var("MINIO").expect("run `tests/s3/install DIR`, and set MINIO to what it prints");
        let (dir, address) = (TempDir::new("minio"), free_address());
        if scheme == "https" {
            let pair = rcgen::generate_simple_self_signed(["127.0.0.1".into()]).unwrap();
            fs::write(dir.join("public.crt"), pair.cert.pem()).unwrap();
            fs::write(dir.join("private.key"), pair.signing_key.serialize_pem()).unwrap();
        }
        let mut command = Command::new(program);
        command.args(["server", "--address", &address.to_string(), "--certs-dir", ".", "data"]);
        command.current_dir(&*dir).env_clear().env("HOME", &*dir);
        command.envs([("MINIO_ROOT_USER", KEY_ID), ("MINIO_ROOT_PASSWORD", SECRET)]);
        command.envs(["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"].map(|name| (name, "off")));
        command.env("MINIO_DOMAIN", "localhost");
        let process = Process::spawn(command);
        process.wait_for("API: http");
        let plan = Arc::new(Mutex::new(Plan::new()));
        let shared = plan.clone();
        let proxy = serve(move |request| {
            let mut plan = shared.lock().unwrap();
            let is_due = plan.front().is_some_and(|(text, _)| request.head.contains(text));
            let fault = is_due.then(|| plan.pop_front().unwrap().1);
            drop(plan);
            forward(request, address, fault)
        });
        let minio = Minio { _process: process, dir, url: format!("{scheme}://{address}"), proxy, plan };
        minio.curl("PUT", "");
        minio
    }

    /// Sends a request about the bucket with an independent client.
    fn curl(&self, method: &str, path: &str) -> String {
        let output = Command::new("curl")
            .args(["-sS", "--fail-with-body", "--insecure", "--noproxy", "*", "--retry", "5", "-X", method])
            .args(["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", &format!("{KEY_ID}:{SECRET}")])
            .args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", &format!("{}/bucket{path}", self.url)])
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn open_uploads(&self) -> usize {
        self.curl("GET", "?uploads=").matches("<Upload>").count()
    }

    fn bucket(&self, timeout: Duration) -> Bucket {
        open(&self.proxy, &[], timeout).unwrap()
    }

    /// Runs `call`, which must meet all the faults.
    fn with<T>(&self, faults: &[(&'static str, Fault)], call: impl FnOnce() -> T) -> T {
        self.plan.lock().unwrap().extend(faults);
        let result = call();
        assert_eq!(*self.plan.lock().unwrap(), []);
        result
    }
}

#[test]
#[ignore = "needs MinIO"]
fn a_bucket_keeps_the_contract_over_tls() {
    let minio = Minio::start("https");
    let ca = minio.dir.join("public.crt").display().to_string();
    let trusting =
        |secret| open(&minio.url, &[("AWS_CA_BUNDLE", &ca), ("AWS_SECRET_ACCESS_KEY", secret)], PATIENT);

    // The bucket is opened with an outdated CA, which is then renewed.
    let (bundle, outdated) =
        (minio.dir.join("bundle"), rcgen::generate_simple_self_signed(["old".into()]).unwrap());
    fs::write(&bundle, outdated.cert.pem()).unwrap();
    let bucket = open(&minio.url, &[("AWS_CA_BUNDLE", bundle.to_str().unwrap())], PATIENT).unwrap();
    let is_trusted = || get(&bucket, "a").unwrap_err().kind() == ErrorKind::NotFound;
    assert!(!is_trusted());
    fs::copy(&ca, &bundle).unwrap();
    let renewed = std::time::Instant::now();
    while !is_trusted() {
        assert!(renewed.elapsed() < PATIENT, "the renewed file is not read");
    }

    check(&bucket, PART_BYTES);
    assert_eq!(minio.open_uploads(), 0);
    minio.curl("DELETE", "");
    for (bucket, expected) in [
        (open(&minio.url, &[], PATIENT), "AWS_CA_BUNDLE"),
        (trusting("wrong"), "403 SignatureDoesNotMatch"),
        (trusting(SECRET), "404 NoSuchBucket; create the bucket first"),
    ] {
        let error = get(&bucket.unwrap(), "a").unwrap_err();
        assert!(error.kind() != ErrorKind::NotFound && error.to_string().contains(expected), "{error}");
    }
}

#[test]
#[ignore = "needs MinIO"]
fn a_bucket_keeps_the_contract_at_a_virtual_hosted_address() {
    let minio = Minio::start("http");
    let endpoint = minio.proxy.replace("127.0.0.1", "localhost");
    let bucket = open(&endpoint, &[("AWS_S3_ADDRESSING_STYLE", "virtual")], PATIENT).unwrap();
    minio.with(&[("host: bucket.localhost:", SLOW_DOWN)], || check(&bucket, PART_BYTES));
}

#[test]
#[ignore = "needs MinIO"]
fn throttled_and_stalled_requests_are_repeated() {
    let minio = Minio::start("http");
    let (bucket, content) = (minio.bucket(PATIENT), pattern(10_000));
    let faults = [SLOW_DOWN, Fault::Refuse("429 Busy", "Busy"), Fault::Refuse("400 Bad", "RequestTimeout")]
        .map(|fault| ("", fault));
    minio.with(&faults, || put(&bucket, "a", &content));
    assert_eq!(minio.with(&faults, || get(&bucket, "a")).unwrap(), content);
    minio.with(&faults, || bucket.delete(&["a".into()])).unwrap();
    assert_eq!(minio.with(&faults, || bucket.list("")).unwrap(), Listing::default());

    let bucket = minio.bucket(IMPATIENT);
    minio.with(&[("PUT /", Fault::Stall(0))], || put(&bucket, "a", &content));
    assert_eq!(minio.with(&[("GET /", Fault::Stall(5000))], || get(&bucket, "a")).unwrap(), content);
}

#[test]
#[ignore = "needs MinIO"]
fn a_slow_transfer_outlasts_the_timeout() {
    let minio = Minio::start("http");
    let (bucket, content) = (minio.bucket(IMPATIENT), pattern(PART_BYTES - 1));
    minio.plan.lock().unwrap().extend([("", Fault::Slow); 100]);
    put(&bucket, "a", &content);
    assert!(get(&bucket, "a").unwrap() == content);
}

#[test]
#[ignore = "needs MinIO"]
fn a_partial_upload_is_finished_or_leaves_nothing() {
    let minio = Minio::start("http");
    let (bucket, content) = (minio.bucket(PATIENT), pattern(PART_BYTES + 100_000));
    let denied = Fault::Refuse("403 Forbidden", "AccessDenied");
    for (len, faults) in [
        (1000, vec![("PUT /", Fault::CutRequest), ("PUT /", denied)]),
        (1000, vec![("PUT /", Fault::Corrupt)]),
        (content.len(), vec![("partNumber=2", Fault::Corrupt), ("DELETE /", SLOW_DOWN)]),
        (content.len(), vec![("POST /bucket/my%20prefix/a?uploadId", denied)]),
    ] {
        minio.with(&faults, || bucket.put("a", &mut &content[..len])).unwrap_err();
        assert_eq!((bucket.list("").unwrap(), minio.open_uploads()), (Listing::default(), 0), "{faults:?}");
    }
    let faults = [
        ("?uploads", SLOW_DOWN),
        ("partNumber=1", Fault::CutRequest),
        ("partNumber=2", Fault::CutResponse(1)),
        ("POST /", Fault::Refuse("200 OK", "InternalError")),
    ];
    // The upload begins before the content ends, and stays invisible.
    let end = End(|| {
        assert_eq!((bucket.list("")?, minio.open_uploads()), (Listing::default(), 1));
        Ok(())
    });
    minio.with(&faults, || bucket.put("a", &mut BufReader::new(content.chain(end)))).unwrap();
    assert!(get(&bucket, "a").unwrap() == content);
}

#[test]
#[ignore = "needs MinIO"]
fn a_download_resumes_within_one_version() {
    let minio = Minio::start("http");
    let (bucket, content) = (minio.bucket(PATIENT), pattern(200_000));
    put(&bucket, "a", &content);
    // More interruptions than one request has retries.
    let cuts = [("GET /", Fault::CutResponse(10_000)); 17];
    assert!(minio.with(&cuts, || get(&bucket, "a")).unwrap() == content);

    let mut download = minio.with(&cuts[..1], || bucket.get("a")).unwrap();
    put(&bucket, "a", &vec![0; content.len()]);
    for _ in 0..2 {
        let error = download.read_to_end(&mut Vec::new()).unwrap_err();
        assert!(error.to_string().ends_with("412 PreconditionFailed"), "{error}");
    }
}

#[test]
#[ignore = "needs MinIO"]
fn a_listing_has_all_pages_or_fails() {
    let minio = Minio::start("http");
    let bucket = minio.bucket(PATIENT);
    let names: Vec<_> = (0..1010).map(|n| format!("{n:04}")).collect();
    thread::scope(|scope| {
        for names in names.chunks(100) {
            scope.spawn(|| names.iter().for_each(|name| put(&bucket, name, b"x")));
        }
    });
    put(&bucket, "last/a", b"");
    minio.curl("PUT", "/my%20prefix/");
    minio.curl("PUT", "/my%20prefix-of-another");
    let page = "continuation-token=";
    let listing =
        minio.with(&[(page, SLOW_DOWN), (page, Fault::CutResponse(1500))], || bucket.list("")).unwrap();
    assert_eq!(listing.objects.into_iter().map(|object| object.name).collect::<Vec<_>>(), names);
    assert_eq!(listing.folders, ["last"]);
    minio.with(&[(page, Fault::Refuse("403 Forbidden", "AccessDenied"))], || bucket.list("")).unwrap_err();
    bucket.delete(&names).unwrap();
    assert_eq!(bucket.list("").unwrap().objects, []);
}
