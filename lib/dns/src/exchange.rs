//! Sends one query to one name server: over UDP, then over TCP if the response was truncated.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, TYPE};

/// How many responses with a wrong id or question are ignored before the server counts as unreachable.
const STRAY_RESPONSES_MAX: usize = 16;
/// The size of the receive buffer. Servers send at most 512 bytes over UDP unless the query allows more (EDNS).
const UDP_BYTES_MAX: usize = 4096;

/// Encodes a query. None if `name` is not a valid DNS name.
pub(crate) fn encode_query(id: u16, name: &str, kind: TYPE) -> Option<Vec<u8>> {
    let name = Name::new(name).ok().filter(|name| !name.get_labels().is_empty())?;
    let mut packet = Packet::new_query(id);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    packet.questions.push(Question::new(name, QTYPE::TYPE(kind), QCLASS::CLASS(CLASS::IN), false));
    packet.build_bytes_vec().ok()
}

/// Queries a server. Returns the records that `extract` accepts: an empty list if the name does not exist, and None if
/// the server responds with an error or a malformed message.
///
/// # Errors
/// The server cannot be reached, or does not respond in time.
pub(crate) fn query<T>(
    question: &[u8],
    server: SocketAddr,
    timeout: Duration,
    extract: impl Fn(&RData<'_>) -> Option<T>,
) -> io::Result<Option<Vec<T>>> {
    let bytes = over_udp(question, server, Instant::now() + timeout)?;
    let bytes = match bytes {
        Some(bytes) => bytes,
        None => over_tcp(question, server, Instant::now() + timeout)?,
    };

    // Both transports have checked that the response comes from the server and belongs to this query.
    let Ok(response) = Packet::parse(&bytes) else { return Ok(None) };
    Ok(match response.rcode() {
        RCODE::NoError => Some(response.answers.iter().filter_map(|record| extract(&record.rdata)).collect()),
        RCODE::NameError => Some(Vec::new()),
        _ => None,
    })
}

/// The time left until a deadline. An error if it has passed.
fn time_left(deadline: Instant) -> io::Result<Duration> {
    match deadline.saturating_duration_since(Instant::now()) {
        Duration::ZERO => Err(io::ErrorKind::TimedOut.into()),
        time_left => Ok(time_left),
    }
}

/// Queries over UDP. None if the response was truncated.
fn over_udp(question: &[u8], server: SocketAddr, deadline: Instant) -> io::Result<Option<Vec<u8>>> {
    let any: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(any)?;
    // On a connected socket, the kernel drops packets from other addresses.
    socket.connect(server)?;
    socket.send(question)?;

    let mut buffer = [0; UDP_BYTES_MAX];
    for _ in 0..STRAY_RESPONSES_MAX {
        socket.set_read_timeout(Some(time_left(deadline)?))?;
        let len = socket.recv(&mut buffer)?;
        let Some(bytes) = buffer.get(..len).filter(|bytes| is_response_to(question, bytes)) else { continue };
        let truncated = bytes[2] & 0x02 != 0;
        return Ok((!truncated).then(|| bytes.to_vec()));
    }
    Err(io::ErrorKind::TimedOut.into())
}

/// Queries over TCP, where each message follows its length in two bytes.
fn over_tcp(question: &[u8], server: SocketAddr, deadline: Instant) -> io::Result<Vec<u8>> {
    let mut socket = TcpStream::connect_timeout(&server, time_left(deadline)?)?;
    socket.set_write_timeout(Some(time_left(deadline)?))?;
    let mut framed = (question.len() as u16).to_be_bytes().to_vec();
    framed.extend_from_slice(question);
    socket.write_all(&framed)?;

    let mut len = [0; 2];
    read(&mut socket, &mut len, deadline)?;
    let mut bytes = vec![0; usize::from(u16::from_be_bytes(len))];
    read(&mut socket, &mut bytes, deadline)?;
    if !is_response_to(question, &bytes) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the answer does not match the query"));
    }
    Ok(bytes)
}

/// Fills the buffer. Fails when the deadline passes, even if the server keeps sending single bytes.
fn read(socket: &mut TcpStream, mut buffer: &mut [u8], deadline: Instant) -> io::Result<()> {
    while !buffer.is_empty() {
        socket.set_read_timeout(Some(time_left(deadline)?))?;
        match socket.read(buffer) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(len) => buffer = &mut buffer[len..],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Whether a message is a response to a query: it must have the same id and repeat the question. Servers may change
/// the case of its letters.
fn is_response_to(question: &[u8], bytes: &[u8]) -> bool {
    const HEADER_BYTES: usize = 12;
    bytes.len() >= HEADER_BYTES
        && bytes[..2] == question[..2]
        && bytes[2] & 0x80 != 0
        // A server that cannot parse the question does not repeat it.
        && (bytes[4..6] == [0, 0]
            || bytes
                .get(HEADER_BYTES..question.len())
                .is_some_and(|repeated| repeated.eq_ignore_ascii_case(&question[HEADER_BYTES..])))
}
