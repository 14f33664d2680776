//! The limits of a port and of its connections.

use std::sync::LazyLock;
use std::time::Duration;

use trilith_process::open_files;
use trilith_rpc::pool::Pools;

/// File descriptors kept from clients, including those for monitoring connections.
const RESERVED_FILES: u64 = 150;
const MONITORING_CONNECTIONS_MAX: usize = 50;
/// Sizes the pools of a monitoring port so that they hold that many connections.
const MONITORING_MEMORY_BYTES: usize = MONITORING_CONNECTIONS_MAX * (128 << 10);
/// The value of [`Options::idle_timeout`] outside tests.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Limits of each connection.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Largest request message, in bytes.
    pub receive_limit: usize,
    /// A unary call that takes longer is logged.
    pub slow_call: Duration,
    /// Streams that a client may have open; `u32::MAX` for no limit.
    pub max_concurrent_streams: u32,
    /// Time between keepalive pings to the client.
    pub keepalive_interval: Duration,
    /// Time that a client has to answer a ping.
    pub keepalive_timeout: Duration,
    /// Minimum time between a client's pings.
    pub ping_interval_min: Duration,
    /// Whether that minimum also applies to clients with TLS.
    pub limits_pings_over_tls: bool,
    /// A full port closes the connections that have waited this long for their first bytes or an HTTP/1.1 request.
    pub idle_timeout: Duration,
    /// Maximum open connections. Further clients wait in the listen backlog.
    pub max_connections: usize,
    /// Threads that serve HTTP/2. With 1 that is the calling thread, and with 0 the one that accepts.
    pub io_threads: usize,
    /// The memory for connections and their calls.
    pub pools: &'static Pools,
}

/// The limits of a monitoring port. It has its own files and memory, so that clients cannot keep probes out.
pub fn monitoring_options(clients: Options) -> Options {
    static POOLS: LazyLock<Pools> = LazyLock::new(|| Pools::new(MONITORING_MEMORY_BYTES));
    Options { io_threads: 0, max_connections: MONITORING_CONNECTIONS_MAX, pools: &POOLS, ..clients }
}

/// The connections that the limit of open files leaves for clients.
pub fn max_connections() -> usize {
    open_files::limit().map_or(usize::MAX, |files| files.saturating_sub(RESERVED_FILES).max(1) as usize)
}
