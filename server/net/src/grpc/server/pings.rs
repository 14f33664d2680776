//! gRPC's keepalive enforcement: disconnects a client that pings too often.
//!
//! A ping that follows the previous one sooner than the minimum interval is a strike. Sending data resets the strikes,
//! because clients respond to data with pings that estimate the bandwidth-delay product. The third strike closes the
//! connection with `too_many_pings`, which makes gRPC clients ping less often.

use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

use super::call::Connection;

/// Strikes that are tolerated.
const STRIKES_MAX: u32 = 2;
/// Minimum time between pings while no call is open.
const IDLE_INTERVAL_MIN: Duration = Duration::from_secs(7200);
/// How long the client has to read the GOAWAY frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// A GOAWAY frame with the highest stream id, ENHANCE_YOUR_CALM and "too_many_pings".
const GO_AWAY: &[u8] = b"\0\0\x16\x07\0\0\0\0\0\x7f\xff\xff\xff\0\0\0\x0btoo_many_pings";

/// Counts the strikes of one connection.
#[derive(Debug)]
pub(super) struct PingPolicy {
    /// Minimum time between pings while calls are open. None allows any pings, also without calls.
    interval_min: Option<Duration>,
    /// Each open call also holds a reference, so the count shows whether the connection is idle.
    connection: Rc<Connection>,
    last_ping: Option<Instant>,
    strikes: u32,
    /// Whether the server has sent anything but PING frames since the last ping.
    sent_data: bool,
}

impl PingPolicy {
    pub(super) fn new(interval_min: Option<Duration>, connection: Rc<Connection>) -> PingPolicy {
        PingPolicy { interval_min, connection, last_ping: None, strikes: 0, sent_data: false }
    }

    pub(super) fn on_data_sent(&mut self) {
        self.sent_data = true;
    }

    pub(super) fn on_ping(&mut self) {
        let Some(interval_min) = self.interval_min else { return };
        let now = Instant::now();
        let since = self.last_ping.replace(now).map(|last| now - last);
        if std::mem::take(&mut self.sent_data) {
            self.strikes = 0;
            return;
        }

        // The connection's loop and this policy hold one reference each.
        let idle = Rc::strong_count(&self.connection) <= 2;
        let interval_min = if idle { IDLE_INTERVAL_MIN } else { interval_min };
        if since.is_some_and(|since| since < interval_min) {
            self.strikes += 1;
        }
    }

    pub(super) fn is_violated(&self) -> bool {
        self.strikes > STRIKES_MAX
    }
}

/// Closes the connection of a client that violated the policy.
#[derive(Debug)]
pub(super) struct GoAway {
    unsent: &'static [u8],
    deadline: Pin<Box<Sleep>>,
}

impl GoAway {
    pub(super) fn new() -> GoAway {
        GoAway { unsent: GO_AWAY, deadline: Box::pin(tokio::time::sleep(CLOSE_TIMEOUT)) }
    }

    /// Sends the frame, then reads until the client closes. Closing with unread input would reset the connection, and
    /// the client could lose the frame.
    pub(super) fn poll<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        stream: &mut S,
        context: &mut Context<'_>,
    ) -> Poll<io::Error> {
        let aborted = || io::Error::new(io::ErrorKind::ConnectionAborted, "the client pings too often");
        if self.deadline.as_mut().poll(context).is_ready() {
            return Poll::Ready(aborted());
        }

        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut *stream).poll_write(context, self.unsent)) {
                Ok(written @ 1..) => self.unsent = &self.unsent[written..],
                _ => return Poll::Ready(aborted()),
            }
        }
        let _ = ready!(Pin::new(&mut *stream).poll_flush(context));

        let mut bytes = [0; 4096];
        loop {
            let mut read = ReadBuf::new(&mut bytes);
            let outcome = ready!(Pin::new(&mut *stream).poll_read(context, &mut read));
            if outcome.is_err() || read.filled().is_empty() {
                return Poll::Ready(aborted());
            }
        }
    }
}
