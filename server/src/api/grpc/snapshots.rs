//! Streams snapshots to clients, as many at a time as fit in memory.
//!
//! A snapshot keeps whole values in its buffers for as long as its client takes. The first needs no room for them,
//! so that a backup does not depend on what other clients keep. Further ones wait for their turn. A client that has
//! stopped reading loses its turn to one that waits.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::sleep;
use trilith_member::core::Handle;
use trilith_member::service::snapshot::{self, Format, Snapshot};
use trilith_net::grpc::server::Responses;
use trilith_net::overload;
use trilith_process::memory;
use trilith_rpc::lasting::LastingHolder;
use trilith_rpc::pool::Reservation;
use trilith_rpc::status::{Code, Status};

/// The memory for a batch of a snapshot's messages, and for the buffers that build it.
const CHUNK_BYTES: usize = 1 << 20;
/// The snapshots beside the first keep at most the size of the budget divided by this.
const MEMORY_DIVISOR: usize = 4;
/// A client that takes no batch for this long has stopped reading. Go's may read 4 MiB before it asks for more.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

// These belong to the process, like its memory.
static QUEUE: Mutex<()> = Mutex::const_new(());
static RUNNING: AtomicUsize = AtomicUsize::new(0);
/// 1 while the first of the queue does not fit.
static WAITING: AtomicUsize = AtomicUsize::new(0);

/// Adds one to a counter while it lives.
struct Counted(&'static AtomicUsize);

impl Counted {
    fn new(counter: &'static AtomicUsize) -> Counted {
        counter.fetch_add(1, SeqCst);
        Counted(counter)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

/// Streams a snapshot. Another thread reads the next part while one is sent.
pub(super) async fn send(
    core: &Handle,
    holder: &LastingHolder,
    format: Format,
    responses: &mut Responses,
) -> Result<(), Status> {
    core.require_root()?;
    let _turn = wait_for_turn(core, holder).await?;
    // Only now, so that a waiting snapshot pins nothing. This checks the permission again, for the data that it gets.
    let snapshot = snapshot::begin_as(core, format)?;

    // Unlike a list, a snapshot continues while puts are refused. Only committed changes that lack space end it.
    overload::unless_evicted(core.pools().budget(), Box::pin(send_parts(snapshot, responses))).await
}

async fn send_parts(mut snapshot: Snapshot, responses: &mut Responses) -> Result<(), Status> {
    loop {
        let memory = tokio::select! {
            biased;
            memory = responses.reserve_chunk(CHUNK_BYTES) => memory?,
            status = loss_of_turn() => return Err(status),
        };
        let part = snapshot.next_part().await?;
        if part.is_empty() || responses.send_chunk(part, memory).is_err() {
            return Ok(());
        }
    }
}

async fn wait_for_turn(core: &Handle, holder: &LastingHolder) -> Result<(Counted, Reservation), Status> {
    let _first_in_queue = QUEUE.lock().await;
    // The running snapshots have nearly the same store, so this figure stands for theirs too.
    let kept_bytes = if RUNNING.load(SeqCst) == 0 { 0 } else { snapshot::kept_bytes_max(core).await? };
    let budget = core.pools().budget();
    let fits = || match RUNNING.load(SeqCst) {
        0 => true,
        running => running * kept_bytes + memory::pinned_bytes() <= budget.limit() / MEMORY_DIVISOR,
    };
    if !fits() {
        log::info!("bytes" = kept_bytes; "a snapshot waits for the memory of earlier ones");
        let _waiting = Counted::new(&WAITING);
        overload::until(fits).await;
    }

    // A charge could make the only running backup the largest holder, which is the first to be evicted.
    let charged_bytes = if RUNNING.load(SeqCst) == 0 { 0 } else { kept_bytes };
    Ok((Counted::new(&RUNNING), holder.charge(charged_bytes)))
}

/// Completes once a wait for the client has taken too long, and another snapshot needs the memory.
async fn loss_of_turn() -> Status {
    sleep(STALL_TIMEOUT).await;
    overload::until(|| WAITING.load(SeqCst) > 0).await;
    log::warn!("ended a snapshot that has stalled, because another one needs the memory");
    Status::new(
        Code::ResourceExhausted,
        "trilith: this snapshot has stalled, and another one needs its memory",
    )
}
