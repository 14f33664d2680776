//! Reads the store without blocking the thread on the disk.
//!
//! A read runs on a non-blocking view, which reports the first page that is not cached. The caller awaits that page
//! and starts over. Attempts are bounded, because each repeats the work of the last, and a small cache may evict a
//! page before it is used.

use std::io;
use std::os::fd::BorrowedFd;
use std::pin::pin;

use tokio::sync::oneshot;
use trilith_engine::{Miss, Reader, Root, StoreError, View};
use trilith_rpc::activity::{self, Phase};
use trilith_rpc::runtime::{MissedPage, PageLoad, Runtime};
use trilith_rpc::status::Status;
use trilith_rpc::{blocking, scope};

/// Attempts per read: enough for a key whose paths in the index and in the history are both entirely cold.
const ATTEMPTS_MAX: usize = 16;
/// The most that is loaded for one read. A larger read would have to start over as a long one anyway, by which time
/// the loads of other requests may have evicted its value.
const READ_BYTES_MAX: usize = 128 << 10;
/// A search for pages to load concurrently ends after this many.
const CONCURRENT_MISSES_MAX: usize = 256;
/// The most that is loaded in advance for one request. More could evict itself from the cache before it is used.
const LOAD_BYTES_MAX: usize = 16 << 20;

/// A missed page, and the request that waits for it. The request may stop waiting at any time.
#[derive(Debug)]
struct Load {
    miss: Miss,
    /// False for a scattered value, and for the second attempt after a bad sector.
    is_plain: bool,
    connection: u64,
    done: oneshot::Sender<Outcome>,
}

#[derive(Debug)]
enum Outcome {
    Done(Result<(), StoreError>),
    /// The bad sector may belong to a neighbour in the page cache's folio. Only a blocking read finds that out.
    BadSector(Miss),
}

impl Load {
    /// Hands a miss to the runtime at once. The result is None if the runtime shuts down first.
    fn start(runtime: &dyn Runtime, miss: Miss) -> impl Future<Output = Option<Result<(), StoreError>>> {
        let mut loaded = Load::submit(runtime, !miss.is_scattered(), miss);
        async move {
            loop {
                match loaded.await.ok()? {
                    Outcome::Done(result) => return Some(result),
                    Outcome::BadSector(miss) => loaded = Load::submit(runtime, false, miss),
                }
            }
        }
    }

    fn submit(runtime: &dyn Runtime, is_plain: bool, miss: Miss) -> oneshot::Receiver<Outcome> {
        let (done, loaded) = oneshot::channel();
        runtime.load(PageLoad(Box::new(Load { miss, is_plain, connection: scope::connection(), done })));
        loaded
    }
}

impl MissedPage for Load {
    fn location(&self) -> (BorrowedFd<'_>, u64, usize) {
        (self.miss.fd(), self.miss.offset(), self.miss.len())
    }

    fn read(self: Box<Self>) {
        drop(self.done.send(Outcome::Done(self.miss.read())));
    }

    fn complete(self: Box<Self>, result: io::Result<&[u8]>) {
        let outcome = match result {
            Err(error) if trilith_disk::is_bad_sector(&error) => Outcome::BadSector(self.miss),
            result => Outcome::Done(self.miss.complete(result)),
        };
        drop(self.done.send(outcome));
    }

    fn is_plain(&self) -> bool {
        self.is_plain
    }

    fn connection(&self) -> u64 {
        self.connection
    }

    fn is_awaited(&self) -> bool {
        !self.done.is_closed()
    }
}

/// An error that may wrap one of the store.
pub trait ReadFailure: From<StoreError> {
    /// Returns the wrapped error, or else itself.
    fn into_store_error(self) -> Result<StoreError, Self>;
}

impl ReadFailure for StoreError {
    fn into_store_error(self) -> Result<StoreError, Self> {
        Ok(self)
    }
}

/// Runs a read on this thread, and awaits the pages that it misses. None if it misses too much: the caller then
/// repeats it on a thread that may block.
pub async fn try_read<T, E: ReadFailure>(
    runtime: &dyn Runtime,
    root: &Root,
    read: impl Fn(View<'_>) -> Result<T, E>,
) -> Option<Result<T, E>> {
    retry(runtime, || read(root.view().nonblocking())).await
}

/// Like [`try_read`], for a read that takes a root for each attempt. So the future pins none while it waits.
pub async fn retry<T, E: ReadFailure>(
    runtime: &dyn Runtime,
    attempt: impl Fn() -> Result<T, E>,
) -> Option<Result<T, E>> {
    let mut bytes_left = READ_BYTES_MAX;
    for _ in 0..ATTEMPTS_MAX {
        let loaded = match attempt().map_err(E::into_store_error) {
            Ok(output) => return Some(Ok(output)),
            Err(Ok(StoreError::NotCached(miss))) => {
                bytes_left = bytes_left.checked_sub(miss.len())?;
                Load::start(runtime, *miss)
            }
            Err(Ok(error)) => return Some(Err(error.into())),
            Err(Err(error)) => return Some(Err(error)),
        };
        scope::note_read();
        let phase = activity::enter_phase(Phase::DiskRead);
        let loaded = loaded.await;
        activity::enter_phase(phase);
        if let Err(error) = loaded? {
            return Some(Err(error.into()));
        }
    }
    None
}

/// Like [`try_read`], but moves the read to a thread that may block if it misses too many pages. It fails if it is
/// evicted as a slow reader.
pub async fn read<T: Send + 'static, E: ReadFailure + Into<Status>>(
    runtime: &dyn Runtime,
    root: Root,
    read: impl Fn(View<'_>) -> Result<T, E> + Send + Sync + 'static,
) -> Result<T, Status> {
    let attempts = async { try_read(runtime, &root, &read).await.transpose().map_err(E::into) };
    if let Some(output) = blocking::unless_evicted(runtime, pin!(attempts)).await? {
        return Ok(output);
    }
    blocking::read(runtime, move || read(root.view().scanning()).map_err(E::into)).await
}

/// Like [`read`], on whichever root is the latest for each attempt. So it pins none while it waits for a page.
pub async fn read_latest<T: Send + 'static, E: ReadFailure + Into<Status>>(
    runtime: &dyn Runtime,
    reader: Reader,
    read: impl Fn(View<'_>) -> Result<T, E> + Send + Sync + 'static,
) -> Result<T, Status> {
    if let Some(result) = retry(runtime, || read(reader.root().view().nonblocking())).await {
        return result.map_err(E::into);
    }
    blocking::read(runtime, move || read(reader.root().view().scanning()).map_err(E::into)).await
}

/// The pages that independent reads have missed, to be loaded concurrently before the reads are needed.
#[derive(Debug, Default)]
pub struct Misses {
    pages: Vec<Miss>,
    damage: Option<StoreError>,
}

impl Misses {
    /// Returns the output of a read, or records its miss or the damage that it found. Other errors are left for the
    /// real read to report.
    pub fn record<T>(&mut self, result: Result<T, StoreError>) -> Option<T> {
        match result {
            Ok(output) => return Some(output),
            Err(StoreError::NotCached(miss)) => self.pages.push(*miss),
            Err(error) if error.damaged_page().is_some() => self.damage = Some(error),
            Err(_) => {}
        }
        None
    }

    pub(crate) fn pages(&self) -> usize {
        self.pages.len()
    }

    /// Whether no read has missed a page or met damage.
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty() && self.damage.is_none()
    }

    /// Whether the caller should stop looking for more.
    pub fn is_full(&self) -> bool {
        self.pages.len() >= CONCURRENT_MISSES_MAX
    }

    /// Loads the pages, and then those that `find_more` records, until it finds none or a limit is reached. Fails
    /// if a page is damaged.
    pub async fn load(
        mut self,
        runtime: &dyn Runtime,
        mut find_more: impl FnMut(&mut Misses),
    ) -> Result<(), StoreError> {
        let mut bytes = 0;
        for _ in 0..ATTEMPTS_MAX {
            // Many keys share the upper pages of a tree, which are loaded only once.
            self.pages.sort_unstable_by_key(Miss::offset);
            self.pages.dedup_by_key(|miss| miss.offset());
            self.pages.retain(|miss| {
                bytes += miss.len();
                bytes <= LOAD_BYTES_MAX
            });

            // All loads start before the first is awaited, so that the disk works on them concurrently.
            let loads: Vec<_> = self.pages.drain(..).map(|miss| Load::start(runtime, miss)).collect();
            for loaded in loads {
                // After a transient error, the next round tries again.
                if let Some(Err(error)) = loaded.await
                    && error.damaged_page().is_some()
                {
                    return Err(error);
                }
            }

            find_more(&mut self);
            if self.pages.is_empty() || bytes > LOAD_BYTES_MAX {
                break;
            }
        }
        self.damage.map_or(Ok(()), Err)
    }
}
