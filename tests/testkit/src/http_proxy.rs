//! A mock HTTP proxy on the loopback interface. It takes every host name to mean 127.0.0.1.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

/// The header for the user `u` with the password `p@`.
const CREDENTIALS: &str = "proxy-authorization: Basic dTpwQA==";

/// A proxy that demands credentials. It runs until the process ends.
#[derive(Debug)]
pub struct MockHttpProxy {
    /// The address that it listens on.
    pub address: SocketAddr,
    requests: Arc<Mutex<Vec<String>>>,
}

impl MockHttpProxy {
    /// Starts to listen.
    pub fn start() -> MockHttpProxy {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
        let address = listener.local_addr().expect("the socket is bound");
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let recorded = requests.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let recorded = recorded.clone();
                thread::spawn(move || serve(client, &recorded));
            }
        });
        MockHttpProxy { address, requests }
    }

    /// The URL, with the credentials.
    pub fn url(&self) -> String {
        format!("http://u:p%40@{}", self.address)
    }

    /// The method and target of the first request on each connection, since the last call.
    pub fn take_requests(&self) -> Vec<String> {
        std::mem::take(&mut *self.requests.lock().expect("no holder of this lock panics"))
    }
}

fn serve(mut client: TcpStream, recorded: &Mutex<Vec<String>>) -> io::Result<()> {
    let mut input = BufReader::new(client.try_clone()?);
    let mut head = String::new();
    while input.read_line(&mut head)? > "\r\n".len() {}
    let Some((request, _)) = head.split_once(" HTTP/1.1\r\n") else { return Ok(()) };
    recorded.lock().expect("no holder of this lock panics").push(request.to_owned());
    if !head.replace("Proxy-Authorization", "proxy-authorization").contains(CREDENTIALS) {
        return client.write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n");
    }

    let authority = request.split_once("http://").map_or(request, |(_, rest)| rest).split('/').next();
    let port = authority.and_then(|authority| authority.rsplit_once(':')?.1.parse::<u16>().ok());
    let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, port.ok_or(io::ErrorKind::InvalidInput)?))?;
    match request.starts_with("CONNECT ") {
        true => client.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n")?,
        false => server.write_all(head.as_bytes())?,
    }

    let mut output = server.try_clone()?;
    thread::spawn(move || {
        // A failure ends the connection, as its end does.
        let _ = io::copy(&mut input, &mut output);
        output.shutdown(Shutdown::Both)
    });
    let _ = io::copy(&mut server, &mut client);
    client.shutdown(Shutdown::Both)
}
