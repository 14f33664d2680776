//! Writes log lines to the systemd journal in its native protocol: one datagram per line, with the same fields as
//! etcd.

use std::fs::File;
use std::io::{self, IoSlice, Write};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use log::Level;
use rustix::fs::{MemfdFlags, SealFlags};
use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketAddrUnix};

use super::format::Line;

#[derive(Debug)]
pub(super) struct Journal {
    socket: UnixDatagram,
    path: PathBuf,
    /// The name of this program, for the field SYSLOG_IDENTIFIER.
    identifier: String,
}

impl Journal {
    /// Connects to the journal's socket. Fails if no journal listens at the path.
    pub(super) fn open(path: &Path) -> io::Result<Journal> {
        UnixDatagram::unbound()?.connect(path)?;
        let program = std::env::args_os().next().map(PathBuf::from).unwrap_or_default();
        let identifier = program.file_name().unwrap_or_default().to_string_lossy().into_owned();
        // The socket stays unconnected, so that later lines reach the journal even after it has restarted.
        Ok(Journal { socket: UnixDatagram::unbound()?, path: path.to_owned(), identifier })
    }

    pub(super) fn write(&self, line: &Line) -> io::Result<()> {
        let message = encode(line, &self.identifier);
        match self.socket.send_to(&message, &self.path) {
            Err(error) if is_too_long(&error) => self.send_in_file(&message),
            sent => sent.map(drop),
        }
    }

    /// Sends a line that is too long for a datagram as an in-memory file. The journal only accepts files that are
    /// sealed against changes.
    fn send_in_file(&self, message: &[u8]) -> io::Result<()> {
        trilith_disk::OptionalCall::MemfdCreate.check()?;

        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let mut file = File::from(rustix::fs::memfd_create("log line", flags)?);
        file.write_all(message)?;
        let seals = SealFlags::SHRINK | SealFlags::GROW | SealFlags::WRITE | SealFlags::SEAL;
        rustix::fs::fcntl_add_seals(&file, seals)?;

        // The descriptor travels in the control data of an empty datagram.
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        let descriptors = [file.as_fd()];
        control.push(SendAncillaryMessage::ScmRights(&descriptors));
        let address = SocketAddrUnix::new(&self.path)?;
        let empty = [IoSlice::new(&[])];
        rustix::net::sendmsg_addr(&self.socket, &address, &empty, &mut control, SendFlags::empty())?;
        Ok(())
    }
}

fn is_too_long(error: &io::Error) -> bool {
    [Errno::MSGSIZE, Errno::NOBUFS].iter().any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

/// Encodes a line's fields. MESSAGE is written with its length, because its value contains a line feed.
fn encode(line: &Line, identifier: &str) -> Vec<u8> {
    let priority = match line.level {
        Level::Error => 3,
        Level::Warn => 4,
        Level::Info => 6,
        Level::Debug | Level::Trace => 7,
    };
    let mut message = format!("PRIORITY={priority}\nMESSAGE\n").into_bytes();
    message.extend((line.text.len() as u64).to_le_bytes());
    message.extend(line.text.as_bytes());
    message.extend(format!("\nPACKAGE={}\nSYSLOG_IDENTIFIER={identifier}\n", line.package).as_bytes());
    message
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
    use trilith_testkit::TempDir;

    use super::*;

    /// Receives the next message as the journal does: from the datagram, or from the file that came with it.
    fn receive(socket: &UnixDatagram) -> Vec<u8> {
        let mut bytes = vec![0; 1 << 20];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut parts = [std::io::IoSliceMut::new(&mut bytes)];
        let got = rustix::net::recvmsg(socket, &mut parts, &mut control, RecvFlags::empty()).unwrap().bytes;
        bytes.truncate(got);
        for message in control.drain() {
            let RecvAncillaryMessage::ScmRights(files) = message else { continue };
            for file in files {
                let mut file = File::from(file);
                std::io::Seek::rewind(&mut file).unwrap();
                file.read_to_end(&mut bytes).unwrap();
            }
        }
        bytes
    }

    #[test]
    fn journal_fields_match_etcd() {
        let dir = TempDir::new("journal");
        let path = dir.join("socket");
        assert_eq!(Journal::open(&path).unwrap_err().kind(), io::ErrorKind::NotFound);
        let socket = UnixDatagram::bind(&path).unwrap();
        let journal = Journal { identifier: "etcd".to_owned(), ..Journal::open(&path).unwrap() };
        for (length, level, priority) in [(4, Level::Info, 6), (500_000, Level::Warn, 4)] {
            let text = format!("{}\n", "x".repeat(length - 1));
            journal.write(&Line { level, package: "embed".to_owned(), text: text.clone() }).unwrap();
            let head = format!("PRIORITY={priority}\nMESSAGE\n");
            let expected = [
                head.as_bytes(),
                &(length as u64).to_le_bytes(),
                text.as_bytes(),
                b"\nPACKAGE=embed\nSYSLOG_IDENTIFIER=etcd\n",
            ];
            assert!(receive(&socket) == expected.concat(), "{length}");
        }
    }
}
