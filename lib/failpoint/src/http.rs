//! gofail's HTTP protocol: GET shows a failpoint, PUT sets it and DELETE clears it.
//!
//! Each connection carries one request and has its own thread, so a failpoint can be cleared while it sleeps.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use crate::points::{NAMES, lookup, set, set_all, status, unset};

const REQUEST_BYTES_MAX: u64 = 64 << 10;
const READ_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn listen(address: &str) -> io::Result<()> {
    let listener = TcpListener::bind(address)?;
    std::thread::Builder::new().name("failpoints".into()).spawn(move || {
        for socket in listener.incoming().flatten() {
            let serve = || {
                // A client that went away needs no response.
                let _ = serve(socket);
            };
            let _ = std::thread::Builder::new().name("failpoints".into()).spawn(serve);
        }
    })?;
    Ok(())
}

fn serve(socket: TcpStream) -> io::Result<()> {
    socket.set_read_timeout(Some(READ_TIMEOUT))?;
    let mut reader = BufReader::new(socket.try_clone()?.take(REQUEST_BYTES_MAX));
    let mut line = String::new();
    reader.read_line(&mut line)?;
    let mut words = line.split_whitespace();
    let (method, path) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());

    let (mut len, mut expects_continue) = (0, false);
    loop {
        let mut header = String::new();
        if reader.read_line(&mut header)? == 0 || header.trim().is_empty() {
            break;
        }
        let (name, value) = header.split_once(':').unwrap_or((&header, ""));
        if name.eq_ignore_ascii_case("content-length") {
            len = value.trim().parse().unwrap_or(0);
        }
        expects_continue |= name.eq_ignore_ascii_case("expect");
    }

    if expects_continue {
        (&socket).write_all(b"HTTP/1.1 100 Continue\r\n\r\n")?;
    }
    let mut body = Vec::new();
    reader.take(len).read_to_end(&mut body)?;

    let (code, text) = respond(method, path, &String::from_utf8_lossy(&body));
    let reason = match code {
        200 => "OK",
        204 => "No Content",
        400 => "Bad Request",
        404 => "Not Found",
        _ => "Method Not Allowed",
    };
    let allow = if code == 405 { "Allow: DELETE, GET, PUT\r\n" } else { "" };
    let length = if code == 204 { String::new() } else { format!("Content-Length: {}\r\n", text.len()) };
    let head = format!(
        "HTTP/1.1 {code} {reason}\r\n{allow}Content-Type: text/plain; charset=utf-8\r\n{length}\
         Connection: close\r\n\r\n"
    );
    (&socket).write_all((head + &text).as_bytes())
}

/// Handles a request and returns the status code and the body.
fn respond(method: &str, path: &str, body: &str) -> (u16, String) {
    let Some(key) = path.strip_prefix('/') else { return (400, "malformed request URI\n".to_owned()) };
    let missing = || (404, format!("failpoint: {key:?} does not exist\n"));
    let done = |outcome: Result<(), String>| match outcome {
        Ok(()) => (204, String::new()),
        Err(error) => (400, format!("fail to set failpoint: {error}\n")),
    };
    match method {
        "GET" if key.is_empty() => {
            (200, NAMES.iter().map(|name| format!("{name}={}\n", status(name).0)).collect())
        }
        "GET" => match (lookup(key), key.strip_suffix("/count").and_then(lookup)) {
            (Some(name), _) => (200, format!("{}\n", status(name).0)),
            (None, Some(name)) => (200, status(name).1.to_string()),
            (None, None) => missing(),
        },
        "PUT" if key.eq_ignore_ascii_case("failpoints") => done(set_all(body)),
        "PUT" => lookup(key).map_or_else(missing, |name| done(set(name, body))),
        "DELETE" => lookup(key).map_or_else(missing, |name| {
            unset(name);
            (204, String::new())
        }),
        _ => (405, "Method not allowed\n".to_owned()),
    }
}
