//! A name server for tests. It answers from a list of records, over UDP and TCP, at a free port of 127.0.0.1.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};

use simple_dns::rdata::{A, AAAA, PTR, RData, SRV};
use simple_dns::{CLASS, Name, Packet, PacketFlag, QTYPE, RCODE, ResourceRecord, TYPE};

/// The data of a record.
#[derive(Debug, Clone)]
pub enum Record {
    /// Priority, weight, port, target.
    Srv(u16, u16, u16, String),
    /// A or AAAA.
    Address(IpAddr),
    /// PTR.
    Name(String),
    /// The server answers queries for this name with an error.
    Fail,
}

/// The largest answer over UDP, in bytes. Longer ones are truncated.
const UDP_BYTES_MAX: usize = 512;

/// Starts a server and returns its address. `zone` has the owner of each record, in lower case. The server runs until
/// the process ends.
///
/// # Panics
/// There is no free port.
#[allow(clippy::unwrap_used, reason = "only tests call it")]
pub fn serve(zone: Vec<(String, Record)>) -> SocketAddr {
    // Both protocols need the same port.
    let (udp, tcp) = std::iter::repeat_with(|| {
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let tcp = TcpListener::bind(udp.local_addr().unwrap());
        tcp.ok().map(|tcp| (udp, tcp))
    })
    .flatten()
    .next()
    .unwrap();
    let address = udp.local_addr().unwrap();
    let tcp_zone = zone.clone();

    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok((len, from)) = udp.recv_from(&mut buffer) {
            let mut bytes = respond(&zone, &buffer[..len]);
            if bytes.len() > UDP_BYTES_MAX {
                // A truncated answer: the query itself, with the bits for an answer (QR) and for truncation (TC).
                bytes = buffer[..len].to_vec();
                bytes[2] |= 0x82;
            }
            udp.send_to(&bytes, from).unwrap();
        }
    });

    std::thread::spawn(move || {
        for socket in tcp.incoming() {
            let mut socket = socket.unwrap();
            let mut len = [0; 2];
            socket.read_exact(&mut len).unwrap();
            let mut question = vec![0; usize::from(u16::from_be_bytes(len))];
            socket.read_exact(&mut question).unwrap();
            let bytes = respond(&tcp_zone, &question);
            socket.write_all(&(bytes.len() as u16).to_be_bytes()).unwrap();
            socket.write_all(&bytes).unwrap();
        }
    });
    address
}

#[allow(clippy::unwrap_used, reason = "only tests call it")]
fn respond(zone: &[(String, Record)], question: &[u8]) -> Vec<u8> {
    let question = Packet::parse(question).unwrap();
    let mut response = Packet::new_reply(question.id());
    response.set_flags(PacketFlag::RECURSION_AVAILABLE);
    response.questions.clone_from(&question.questions);
    let query = &question.questions[0];
    let name = query.qname.to_string().to_ascii_lowercase();

    let mut known = false;
    for (_, record) in zone.iter().filter(|(owner, _)| *owner == name) {
        known = true;
        let (kind, data) = match record {
            Record::Fail => {
                *response.rcode_mut() = RCODE::ServerFailure;
                return response.build_bytes_vec().unwrap();
            }
            Record::Srv(priority, weight, port, target) => {
                let target = Name::new(target).unwrap();
                let srv = SRV { priority: *priority, weight: *weight, port: *port, target };
                (TYPE::SRV, RData::SRV(srv))
            }
            Record::Name(name) => (TYPE::PTR, RData::PTR(PTR(Name::new(name).unwrap()))),
            Record::Address(IpAddr::V4(ip)) => (TYPE::A, RData::A(A::from(*ip))),
            Record::Address(IpAddr::V6(ip)) => (TYPE::AAAA, RData::AAAA(AAAA::from(*ip))),
        };
        if query.qtype == QTYPE::TYPE(kind) {
            response.answers.push(ResourceRecord::new(query.qname.clone(), CLASS::IN, 60, data));
        }
    }

    if !known {
        *response.rcode_mut() = RCODE::NameError;
    }
    response.build_bytes_vec().unwrap()
}
