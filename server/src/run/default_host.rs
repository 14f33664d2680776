//! Finds the address by which other machines reach this one: the source address of the default route, as in etcd.
//!
//! It reads the kernel's routes and addresses over netlink. No packet leaves the machine.
#![allow(clippy::host_endian_bytes, reason = "the numbers of netlink are in the machine's own order")]

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with};

/// Message types of rtnetlink(7).
const DONE: u16 = 3;
const ERROR: u16 = 2;
const NEW_ADDRESS: u16 = 20;
const GET_ADDRESS: u16 = 22;
const NEW_ROUTE: u16 = 24;
const GET_ROUTE: u16 = 26;
/// A request for all entries of a table: `NLM_F_REQUEST | NLM_F_DUMP`.
const DUMP: u16 = 0x301;
/// `RT_TABLE_MAIN`
const MAIN_TABLE: u8 = 254;
/// Attribute types of routes (the first two) and addresses.
const OUTPUT_INTERFACE: u16 = 4;
const PREFERRED_SOURCE: u16 = 7;
const ADDRESS: u16 = 1;

/// `struct nlmsghdr`, `struct rtmsg` and `struct ifaddrmsg`, in bytes.
const HEADER_BYTES: usize = 16;
const ROUTE_BYTES: usize = 12;
const ADDRESS_BYTES: usize = 8;
/// Size of the receive buffer. The kernel sends a table in parts of at most 32 KiB.
const RECEIVE_BUFFER_BYTES: usize = 32 << 10;

/// `AF_INET` and `AF_INET6`, in the order of preference.
const FAMILIES: [u8; 2] = [2, 10];

/// Finds the source address of the default route in the main table. IPv4 takes precedence.
///
/// # Errors
/// There is no default route, or the kernel refuses to list the routes.
pub(crate) fn default_host() -> Result<IpAddr, String> {
    let routes = dump(GET_ROUTE, NEW_ROUTE)?;
    // The first bytes are the family, the prefix length (0 for a default route) and, after two others, the table. If
    // there are several default routes, etcd uses the last one.
    let is_default = |route: &[u8], family| matches!(*route, [f, 0, _, _, MAIN_TABLE, ..] if f == family);
    let default = |family| routes.iter().rev().find(|route| is_default(route, family));
    let found = FAMILIES.into_iter().filter_map(default).find_map(|route| source(route));
    found.ok_or_else(|| "could not find default route".to_owned())
}

/// The preferred source address of a route. If it has none, the first address of its interface.
fn source(route: &[u8]) -> Option<IpAddr> {
    let attributes = route.get(ROUTE_BYTES..)?;
    if let Some(address) = attribute(attributes, PREFERRED_SOURCE).and_then(ip) {
        return Some(address);
    }

    let interface = attribute(attributes, OUTPUT_INTERFACE)?;
    let addresses = dump(GET_ADDRESS, NEW_ADDRESS).ok()?;
    let of_interface =
        |address: &&Vec<u8>| address[0] == route[0] && address.get(4..ADDRESS_BYTES) == Some(interface);
    let first = addresses.iter().find(of_interface)?;
    attribute(first.get(ADDRESS_BYTES..)?, ADDRESS).and_then(ip)
}

fn ip(bytes: &[u8]) -> Option<IpAddr> {
    let ipv4 = <[u8; 4]>::try_from(bytes).map(|bytes| Ipv4Addr::from(bytes).into());
    ipv4.or_else(|_| <[u8; 16]>::try_from(bytes).map(|bytes| Ipv6Addr::from(bytes).into())).ok()
}

/// Reads all entries of a kernel table, without their message headers. No entry is empty.
fn dump(request: u16, kind: u16) -> Result<Vec<Vec<u8>>, String> {
    let failed = |error: rustix::io::Errno| format!("cannot list the routes of the machine: {error}");
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None);
    let socket = socket.map_err(failed)?;

    // The request is a header and four bytes for the address family, where 0 means all families.
    let mut packet = [0; HEADER_BYTES + 4];
    packet[..4].copy_from_slice(&(HEADER_BYTES as u32 + 4).to_ne_bytes());
    packet[4..6].copy_from_slice(&request.to_ne_bytes());
    packet[6..8].copy_from_slice(&DUMP.to_ne_bytes());
    send(&socket, &packet, SendFlags::empty()).map_err(failed)?;

    let mut entries = Vec::new();
    let mut buffer = vec![0; RECEIVE_BUFFER_BYTES];
    loop {
        let (read, _) = recv(&socket, &mut buffer[..], RecvFlags::empty()).map_err(failed)?;
        let mut rest = &buffer[..read];
        while let Some((head, body, after)) = message(rest) {
            match head {
                DONE | ERROR => return Ok(entries),
                _ if head == kind && !body.is_empty() => entries.push(body.to_vec()),
                _ => {}
            }
            rest = after;
        }
        if read == 0 {
            return Ok(entries);
        }
    }
}

/// Splits off the first message: its type, its body, and the remaining bytes.
fn message(bytes: &[u8]) -> Option<(u16, &[u8], &[u8])> {
    let (head, _) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    let length = u32::from_ne_bytes([head[0], head[1], head[2], head[3]]) as usize;
    let body = bytes.get(HEADER_BYTES..length)?;
    let after = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some((u16::from_ne_bytes([head[4], head[5]]), body, after))
}

/// The value of the first attribute with this type.
fn attribute(mut bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let (head, _) = bytes.split_first_chunk::<4>()?;
        let length = usize::from(u16::from_ne_bytes([head[0], head[1]]));
        let value = bytes.get(4..length)?;
        if u16::from_ne_bytes([head[2], head[3]]) == wanted {
            return Some(value);
        }
        bytes = bytes.get(length.next_multiple_of(4)..)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsing_checks_message_and_attribute_lengths() {
        let mut bytes = 17u32.to_ne_bytes().to_vec();
        bytes.extend(NEW_ROUTE.to_ne_bytes());
        bytes.extend([0; 10]);
        bytes.extend([7, 0, 0, 0, 1]);
        let (kind, body, after) = message(&bytes).unwrap();
        assert_eq!((kind, body, after), (NEW_ROUTE, &[7][..], &[1][..]));
        assert_eq!(message(after), None);
        for length in [0u32, 15, 1000] {
            bytes[..4].copy_from_slice(&length.to_ne_bytes());
            assert_eq!(message(&bytes), None, "{length}");
        }
        let mut attributes = [5u16.to_ne_bytes(), 1u16.to_ne_bytes()].concat();
        attributes.extend([9, 0, 0, 0]);
        attributes.extend([8u16.to_ne_bytes(), 7u16.to_ne_bytes()].concat());
        attributes.extend([10, 9, 8, 7]);
        assert_eq!(attribute(&attributes, 1), Some(&[9][..]));
        assert_eq!(attribute(&attributes, 7).and_then(ip), Some("10.9.8.7".parse().unwrap()));
        assert_eq!(attribute(&attributes, 4), None);
        assert_eq!(attribute(&[0, 0, 7, 0], 7), None, "an attribute that is shorter than its head");
    }
}
