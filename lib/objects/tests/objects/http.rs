//! An HTTP server for mocks and proxies. Each connection carries one request.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use trilith_objects::Bucket;

pub(crate) const KEY_ID: &str = "CLASSIFIEDID";
pub(crate) const SECRET: &str = "CLASSIFIED/secret+key";
/// A stall timeout that does not expire even on a busy machine.
pub(crate) const PATIENT: Duration = Duration::from_secs(60);

/// Opens `s3://bucket/my prefix`. `variables` override the defaults, which never lead to the real metadata service.
pub(crate) fn open(endpoint: &str, variables: &[(&str, &str)], timeout: Duration) -> io::Result<Bucket> {
    let defaults = [
        ("AWS_ENDPOINT_URL", endpoint),
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", endpoint),
        ("AWS_ACCESS_KEY_ID", KEY_ID),
        ("AWS_SECRET_ACCESS_KEY", SECRET),
    ];
    let variables = defaults.iter().chain(variables).map(|&(name, value)| (name.into(), value.into()));
    Bucket::open("bucket", "my prefix", variables.collect(), timeout)
}

pub(crate) struct Request {
    /// The request line and the headers, without the empty line.
    pub(crate) head: String,
    pub(crate) stream: BufReader<TcpStream>,
    pub(crate) unread_bytes: u64,
}

impl Request {
    fn accept(stream: TcpStream) -> io::Result<Request> {
        let (mut stream, mut head) = (BufReader::new(stream), String::new());
        while stream.read_line(&mut head)? > 2 {}
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        Ok(Request { head: head.trim_end().to_owned(), stream, unread_bytes: length.unwrap_or(0) })
    }

    /// Reads up to `limit` more bytes of the body.
    pub(crate) fn body(&mut self, limit: u64) -> io::Result<Vec<u8>> {
        let mut body = vec![0; self.unread_bytes.min(limit) as usize];
        self.stream.read_exact(&mut body)?;
        self.unread_bytes -= body.len() as u64;
        Ok(body)
    }

    pub(crate) fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.get_mut().write_all(bytes)
    }

    /// `status` may be followed by headers.
    pub(crate) fn answer(&mut self, status: &str, body: &str) -> io::Result<()> {
        self.body(u64::MAX)?;
        let length = body.len();
        self.send(
            format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}")
                .as_bytes(),
        )
    }

    /// Answers with an error that repeats the request, as S3 does.
    pub(crate) fn refuse(&mut self, status: &str, code: &str) -> io::Result<()> {
        self.answer(status, &format!("<Error><Code>{code}</Code><Message>{}</Message></Error>", self.head))
    }

    /// Waits until the client gives up.
    pub(crate) fn hang(&mut self) -> io::Result<()> {
        io::copy(&mut self.stream, &mut io::sink()).map(drop)
    }
}

/// Serves until the process ends, and returns the URL.
pub(crate) fn serve(handle: impl Fn(&mut Request) -> io::Result<()> + Send + Sync + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let handle = Arc::new(handle);
    thread::spawn(move || {
        for stream in listener.incoming() {
            let handle = handle.clone();
            thread::spawn(move || handle(&mut Request::accept(stream?)?));
        }
    });
    url
}
