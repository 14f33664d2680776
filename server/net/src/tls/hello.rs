//! Reads a client's hello before rustls does, so that a server name that rustls would refuse can be hidden.

use std::io;
use std::ops::Range;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::{HandshakeKind, ServerConnection};
use tokio_rustls::server::TlsStream;
use trilith_tls::{Configs, server_name};

use crate::socket::Socket;

/// A record's header has its type, the protocol version and the length.
const HEADER_BYTES: usize = 5;
const CHANGE_CIPHER_SPEC: u8 = 20;
const HANDSHAKE: u8 = 22;
const MAJOR_VERSION: u8 = 3;
const PAYLOAD_BYTES_MAX: usize = 16 << 10;
/// rustls refuses a longer hello.
const HELLO_BYTES_MAX: usize = 64 << 10;
const READ_BYTES: usize = 4 << 10;
/// The longest DNS name. The log gets no more of a server name.
const NAME_BYTES_MAX: usize = 255;

/// The input of a client up to the end of a hello, or up to the first record that cannot belong to one. rustls judges
/// that record.
#[derive(Debug, Default)]
pub(super) struct Hello {
    records: Vec<u8>,
    /// The handshake message, and the places of its fragments in `records`.
    message: Vec<u8>,
    fragments: Vec<Range<usize>>,
}

impl Hello {
    pub(super) async fn read(socket: &mut Socket) -> io::Result<Hello> {
        let (mut hello, mut at) = (Hello::default(), 0);
        while !hello.is_complete() {
            let start = at + HEADER_BYTES;
            hello.read_until(socket, start).await?;
            let [kind, version, high, low] = [0, 1, 3, 4].map(|offset| hello.records[at + offset]);
            let len = usize::from(u16::from_be_bytes([high, low]));
            at = start + len;
            // A ChangeCipherSpec record may precede a second hello.
            let is_plausible = matches!((kind, version), (HANDSHAKE | CHANGE_CIPHER_SPEC, MAJOR_VERSION));
            if !is_plausible || !(1..=PAYLOAD_BYTES_MAX).contains(&len) || at > HELLO_BYTES_MAX {
                break;
            }

            hello.read_until(socket, at).await?;
            if kind == HANDSHAKE {
                hello.message.extend_from_slice(&hello.records[start..at]);
                hello.fragments.push(start..at);
            }
        }
        Ok(hello)
    }

    fn is_complete(&self) -> bool {
        let [_, high, middle, low, body @ ..] = self.message.as_slice() else { return false };
        body.len() >= u32::from_be_bytes([0, *high, *middle, *low]) as usize
    }

    async fn read_until(&mut self, socket: &mut Socket, len: usize) -> io::Result<()> {
        while self.records.len() < len {
            self.records.reserve(READ_BYTES);
            if socket.read_buf(&mut self.records).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }

    /// The server name, for the log.
    pub(super) fn server_name(&self) -> String {
        let name = server_name::of(&self.message).unwrap_or_default();
        String::from_utf8_lossy(&name[..name.len().min(NAME_BYTES_MAX)]).into_owned()
    }

    /// Performs the rest of the handshake.
    pub(super) async fn accept(
        mut self,
        mut socket: Socket,
        configs: Configs,
    ) -> io::Result<TlsStream<Socket>> {
        let is_hidden = self.hide_invalid_name();
        let Some(config) = (if is_hidden { configs.server_for_hidden_name } else { configs.server }) else {
            unreachable!("a listener is opened with a certificate");
        };
        let mut connection = ServerConnection::new(config.clone()).map_err(io::Error::other)?;
        self.respond(&mut connection, &mut socket).await?;

        // A client that is asked for another key share repeats its hello, with the same name.
        if is_hidden && connection.handshake_kind() == Some(HandshakeKind::FullWithHelloRetryRequest) {
            let mut second = Hello::read(&mut socket).await?;
            second.hide_invalid_name();
            second.respond(&mut connection, &mut socket).await?;
        }
        TlsAcceptor::from(config).accept_with(socket, |new| *new = connection).await
    }

    fn hide_invalid_name(&mut self) -> bool {
        if !server_name::hide_if_invalid(&mut self.message) {
            return false;
        }
        for (at, byte) in self.fragments.iter().cloned().flatten().zip(&self.message) {
            self.records[at] = *byte;
        }
        true
    }

    /// Passes the records to rustls, and sends its response, which may be an alert.
    async fn respond(self, connection: &mut ServerConnection, socket: &mut Socket) -> io::Result<()> {
        let (mut unread, mut outcome) = (self.records.as_slice(), Ok(()));
        while outcome.is_ok() && !unread.is_empty() && connection.read_tls(&mut unread)? > 0 {
            outcome = connection.process_new_packets().map(drop);
        }

        let mut response = Vec::new();
        while connection.wants_write() {
            connection.write_tls(&mut response)?;
        }
        let sent = socket.write_all(&response).await;
        outcome.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error)).and(sent)
    }
}
