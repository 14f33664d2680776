//! `snapshot save`: downloads a snapshot of a member's store into a file.
//!
//! The file gets its final name only when it is complete, synced to disk and, with `--verify`, checked. If the name
//! belongs to a pipe or a device, the snapshot is written to it. etcd's tool would replace it with a file.
//!
//! Receiving, writing and the disk's writeback overlap, so that the final sync has little left to do.
//!
//! With `--encrypt-to`, only encrypted bytes reach the file.
//!
//! Progress messages go to standard error in the format of etcd's tool. A terminal also shows a progress bar.

use std::fs::File;
use std::future::pending;
use std::io::{self, Write};
use std::num::NonZeroU64;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use indicatif::ProgressFinish;
use rustix::fs::{Advice, fadvise};
use serde_json::json;
use tokio::task::JoinHandle;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status, Streaming};
use trilith_backup::{Encrypter, Identities, Recipients};
use trilith_disk::{Disk, RealDisk, ignore_unsyncable};
use trilith_engine::begins_image;
use trilith_engine::snapshot::HASH_BYTES;
use trilith_gocompat::{format_duration, os_error_text};
use trilith_member::service::snapshot::{FORMAT_KEY, Format};
use trilith_proto::etcdserverpb as pb;
use trilith_telemetry::log_value::human_bytes;

use super::Session;
use crate::client::{DEADLINE_EXCEEDED, rpc_error_text};
use crate::exit::Failure;
use crate::signals::Signals;
use crate::stream::{is_stdout, is_stream, open_stream};
use crate::terminal::{byte_bar, info, print_err, print_out, warn};
use crate::utl::encrypted;
use crate::utl::trial::{Verified, verify_snapshot};

/// A database consists of whole sectors. A snapshot also ends with a hash, so its size modulo `SECTOR_BYTES` is
/// `HASH_BYTES`.
const SECTOR_BYTES: u64 = 512;
/// The size of a write. Each one crosses to another thread, so it combines many messages.
const WRITE_BYTES: usize = 1 << 20;
/// The `caller` field of etcd's log lines about snapshots.
const CALLER: &str = "snapshot/v3_snapshot.go";

pub(super) async fn save(session: &Session) -> Result<(), Failure> {
    let [name] = session.exactly("snapshot save expects one argument <filename>")?;
    if session.flags.bool("verify") && is_stream(Path::new(&name)) {
        return Err(Failure::bad_args(format_args!(
            "--verify cannot read {name} back; save the snapshot to a regular file"
        )));
    }

    let format = session.flags.string("format");
    let format = Format::parse(format.to_ascii_lowercase().as_bytes())
        .map_err(|_| Failure::bad_args(format_args!("unknown --format {format:?}; use etcd or trilith")))?;

    // There is no default limit, because a snapshot may be large.
    let limit = session.flags.changed("command-timeout").then(|| session.deadline());
    let limit = async {
        match limit {
            Some(limit) => tokio::time::sleep_until(limit).await,
            None => pending().await,
        }
    };
    let mut signals = Signals::interrupt()?;
    let (version, verified) = tokio::select! {
        saved = fetch(session, &name, format) => saved?,
        () = limit => return Err(Failure::interrupted(DEADLINE_EXCEEDED)),
        _ = signals.recv() => return Err(Failure::interrupted("context canceled")),
    };

    let mut text = format!("Snapshot saved at {name}");
    if !version.is_empty() {
        text += &format!("\nServer version {version}");
    }
    if let Some(verified) = verified {
        text += &format!("\nVerified {verified}");
    }

    // If the snapshot itself went to standard output, the text would damage it.
    if goes_to_stdout(session.args()) {
        print_err(format_args!("{text}"));
        return Ok(());
    }
    print_out((text + "\n").as_bytes())
}

pub(super) fn goes_to_stdout(args: &[Vec<u8>]) -> bool {
    matches!(args, [name] if is_stdout(Path::new(&*String::from_utf8_lossy(name))))
}

/// The destination of a snapshot.
struct SnapshotOutput {
    path: PathBuf,
    file: Arc<File>,
    /// Whether it is a pipe, a device or standard output. Otherwise, it is a temporary file that is renamed at the
    /// end.
    is_stream: bool,
    /// Bytes for the next write.
    buffer: Vec<u8>,
    /// The write in progress, which returns its buffer.
    writing: Option<JoinHandle<io::Result<Vec<u8>>>>,
    /// The bytes of all writes that have begun.
    written: u64,
}

impl SnapshotOutput {
    async fn open(name: &str) -> Result<SnapshotOutput, Failure> {
        let is_stream = is_stream(Path::new(name));
        let path = PathBuf::from(if is_stream { name.to_owned() } else { format!("{name}.part") });
        let opened = path.clone();
        let open = move || match is_stream {
            true => open_stream(&opened),
            false => create_temporary(&opened),
        };
        let file = run_blocking(open).await.map_err(|error| {
            let (path, reason) = (path.display(), os_error_text(&error));
            Failure::interrupted(format_args!("could not open {path} (open {path}: {reason})"))
        })?;
        Ok(SnapshotOutput {
            path,
            file: Arc::new(file),
            is_stream,
            buffer: Vec::new(),
            writing: None,
            written: 0,
        })
    }

    /// Fails if a snapshot of this size cannot fit. Otherwise it would first fill a disk that a member may share.
    fn require_space(&self, bytes: u64) -> Result<(), Failure> {
        match trilith_disk::writable_bytes_max(self.file.as_fd()) {
            Some(free) if free < bytes && !self.is_stream => Err(Failure::interrupted(format_args!(
                "could not write snapshot: write {}: no space left on device: the snapshot needs {}, but only {} are \
                 free; free some space, or save it to another file system",
                self.path.display(),
                human_bytes(bytes),
                human_bytes(free)
            ))),
            _ => Ok(()),
        }
    }

    async fn write(&mut self, part: &[u8]) -> Result<(), Failure> {
        self.buffer.extend_from_slice(part);
        if self.buffer.len() >= WRITE_BYTES { self.begin_write().await } else { Ok(()) }
    }

    async fn flush(&mut self) -> Result<(), Failure> {
        self.begin_write().await?;
        self.finish_write().await.map(|_| ())
    }

    /// Hands the buffer to another thread, after the previous write has ended.
    async fn begin_write(&mut self) -> Result<(), Failure> {
        let empty = self.finish_write().await?;
        let mut bytes = std::mem::replace(&mut self.buffer, empty);
        let (file, offset, is_stream) = (self.file.clone(), self.written, self.is_stream);
        self.written += bytes.len() as u64;

        self.writing = Some(tokio::task::spawn_blocking(move || {
            (&*file).write_all(&bytes)?;
            if !is_stream && trilith_disk::OptionalCall::Fadvise.check().is_ok() {
                // For dirty pages, this advice only starts the writeback. They stay in the cache.
                let _ = fadvise(&*file, offset, NonZeroU64::new(bytes.len() as u64), Advice::DontNeed);
            }
            bytes.clear();
            Ok(bytes)
        }));
        Ok(())
    }

    /// Waits for the write in progress, if any. Returns an empty buffer.
    async fn finish_write(&mut self) -> Result<Vec<u8>, Failure> {
        let Some(writing) = self.writing.take() else { return Ok(Vec::new()) };
        writing.await.map_err(io::Error::other).and_then(|written| written).map_err(|error| {
            if error.kind() == io::ErrorKind::BrokenPipe {
                return Failure::output(&error);
            }
            let (path, reason) = (self.path.display(), os_error_text(&error));
            Failure::interrupted(format_args!("could not write snapshot: write {path}: {reason}"))
        })
    }

    /// Reads the temporary file back from the disk, and checks it.
    async fn verify(&self, name: &str, identities: Identities) -> Result<Verified, Failure> {
        let failed = |cause: String| {
            Failure::error(format_args!("could not verify the snapshot, so {name} was not written: {cause}"))
        };
        let file = self.file.clone();
        run_blocking(move || file.sync_all()).await.map_err(|error| failed(os_error_text(&error)))?;
        // Where the system ignores this advice, the check reads its cache instead.
        if trilith_disk::OptionalCall::Fadvise.check().is_ok() {
            let _ = fadvise(&*self.file, 0, None, Advice::DontNeed);
        }
        let verified = verify_snapshot(&self.path, identities).await;
        self.check_not_replaced()?;
        verified.map_err(|failure| failed(failure.text))
    }

    /// Fails if the temporary name no longer leads to this command's file.
    fn check_not_replaced(&self) -> Result<(), Failure> {
        let is_replaced = match (self.path.metadata(), self.file.metadata()) {
            (Ok(named), Ok(own)) => named.ino() != own.ino(),
            (Err(error), _) => error.kind() == io::ErrorKind::NotFound,
            // On NFS, a file that another host has removed is stale.
            (_, Err(error)) => error.kind() == io::ErrorKind::StaleNetworkFileHandle,
        };
        if is_replaced {
            return Err(Failure::interrupted(format_args!(
                "could not save the snapshot: another process has replaced or removed {}; \
                 give saves that overlap different names",
                self.path.display()
            )));
        }
        Ok(())
    }

    /// Syncs the temporary file, and gives it its final name.
    fn finish(self, name: &str) -> Result<(), Failure> {
        if self.is_stream {
            return Ok(());
        }
        let failed = |action: &str, error: io::Error| {
            let (part, error) = (self.path.display(), os_error_text(&error));
            Failure::interrupted(format_args!("could not {action} {part} to {name} ({error})"))
        };
        self.file.sync_all().map_err(|error| failed("sync", error))?;
        self.check_not_replaced()?;
        std::fs::rename(&self.path, name).map_err(|error| failed("rename", error))?;
        let dir = Path::new(name).parent().filter(|dir| !dir.as_os_str().is_empty());
        let synced = RealDisk.sync_dir(dir.unwrap_or(Path::new(".")));
        synced.or_else(ignore_unsyncable).map_err(|error| failed("sync the rename of", error))
    }
}

impl Drop for SnapshotOutput {
    fn drop(&mut self) {
        if !self.is_stream && self.check_not_replaced().is_ok() {
            // The next save replaces a file that remains.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// Creates an empty file in place of any older one. That may belong to a save that still runs, so it is not truncated.
/// A lock would let one save that hangs stop all later ones.
fn create_temporary(path: &Path) -> io::Result<File> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => File::options().write(true).create_new(true).mode(0o600).open(path),
    }
}

/// Runs blocking I/O on another thread. The command can then still be ended by a signal or its deadline, for example
/// while no process reads from the pipe.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

/// The encrypter for `--encrypt-to`, and the identities with which `--verify` reads the file back.
fn encryption(session: &Session) -> Result<(Option<Encrypter>, Identities), Failure> {
    let flags = &session.flags;
    let recipients =
        flags.changed("encrypt-to").then(|| Recipients::read(flags.inputs("encrypt-to"))).transpose();
    let recipients =
        recipients.map_err(|error| Failure::bad_args(format_args!("--encrypt-to is invalid: {error}")))?;
    let identities = encrypted::identities(flags)?;
    match (recipients.is_some() && flags.bool("verify"), identities.is_empty()) {
        (true, true) => {
            Err(Failure::bad_args("--verify needs --identity to read an encrypted snapshot back"))
        }
        // The user may expect --identity to encrypt.
        (false, false) => {
            Err(Failure::bad_args("--identity has no effect without both --encrypt-to and --verify"))
        }
        _ => Ok((recipients.as_ref().map(Encrypter::new), identities)),
    }
}

/// Returns the server's version, and the result of `--verify`.
async fn fetch(session: &Session, name: &str, format: Format) -> Result<(String, Option<Verified>), Failure> {
    let [endpoint] = session.config.endpoints.as_slice() else {
        let all = session.config.endpoints.join(" ");
        return Err(Failure::interrupted(format_args!(
            "snapshot must be requested to one selected node, not multiple [{all}]"
        )));
    };

    let (encrypter, identities) = encryption(session)?;
    let mut output = SnapshotOutput::open(name).await?;
    if !output.is_stream {
        let path = output.path.display().to_string();
        info(CALLER, "created temporary db file", json!({"path": path}));
    }

    let interrupted = |failure: Failure| Failure::interrupted(failure.text);
    let client = session.config.connect(session.deadline()).await.map_err(interrupted)?;
    let started = tokio::time::Instant::now();
    info(CALLER, "opened snapshot stream; downloading", json!({}));
    let mut request = Request::new(pb::SnapshotRequest {});
    if format != Format::Etcd {
        request.metadata_mut().insert(FORMAT_KEY, MetadataValue::from_static(format.name()));
    }
    let answer = client.maintenance().snapshot(request).await;
    let mut stream = answer.map_err(|status| Failure::interrupted(report_broken(&status)))?.into_inner();

    info(CALLER, "fetching snapshot", json!({"endpoint": endpoint}));
    let Received { size, version, final_blobs } =
        receive(&mut stream, format, encrypter, &mut output).await?;
    info(CALLER, "completed snapshot read; closing", json!({}));

    let has_hash = match format {
        Format::Etcd => size % SECTOR_BYTES == HASH_BYTES,
        // The length of an image says nothing, but its hash has a message of its own, after its last part.
        Format::Trilith => final_blobs == 2,
    };
    if !has_hash {
        return Err(Failure::interrupted(format_args!("sha256 checksum not found [bytes: {size}]")));
    }
    info(
        CALLER,
        "fetched snapshot",
        json!({
            "endpoint": endpoint,
            "size": human_bytes(size),
            "took": format_duration(started.elapsed()),
            "etcd-version": version,
        }),
    );

    // The file gets its final name only after it has passed the verification.
    let verified =
        if session.flags.bool("verify") { Some(output.verify(name, identities).await?) } else { None };
    output.finish(name)?;
    info(CALLER, "saved", json!({"path": name}));
    Ok((version, verified))
}

/// Logs the error that ended the stream, and returns its text.
fn report_broken(status: &Status) -> String {
    let text = rpc_error_text(status);
    warn(CALLER, "failed to receive from snapshot stream; closing", json!({"error": text}));
    text
}

/// What a complete stream has delivered.
#[derive(Default)]
struct Received {
    /// The bytes of all messages.
    size: u64,
    /// The messages after which no bytes of the database remain.
    final_blobs: u64,
    /// The server's version.
    version: String,
}

/// Refuses a snapshot at its first message, before any of it is written.
fn check_start(first: &pb::SnapshotResponse, format: Format, output: &SnapshotOutput) -> Result<(), Failure> {
    match format {
        Format::Etcd => {
            output.require_space(first.remaining_bytes.saturating_add(first.blob.len() as u64 + HASH_BYTES))
        }
        // The server only estimates the size of an image, so a write has to show whether it fits.
        Format::Trilith if begins_image(&first.blob) => Ok(()),
        Format::Trilith => Err(Failure::error(
            "this endpoint cannot send a snapshot with --format trilith: it is etcd, etcd's proxy or an older release \
             of Trilith. Omit --format, or choose another endpoint",
        )),
    }
}

/// Writes the stream to the output.
async fn receive(
    stream: &mut Streaming<pb::SnapshotResponse>,
    format: Format,
    mut encrypter: Option<Encrypter>,
    output: &mut SnapshotOutput,
) -> Result<Received, Failure> {
    let bar = byte_bar("saving the snapshot", Some(0)).with_finish(ProgressFinish::AndClear);
    let broken = |status| {
        let text = bar.suspend(|| report_broken(&status));
        Failure::interrupted(format_args!("could not write snapshot: {text}"))
    };

    let mut received = Received::default();
    while let Some(message) = stream.message().await.map_err(broken)? {
        if received.size == 0 {
            check_start(&message, format, output)?;
        }
        let encrypted = encrypter.as_mut().map(|encrypter| encrypter.push(&message.blob));
        output.write(encrypted.as_deref().unwrap_or(&message.blob)).await?;

        received.size += message.blob.len() as u64;
        received.final_blobs += u64::from(message.remaining_bytes == 0);
        received.version = message.version;
        bar.set_length(received.size.saturating_add(message.remaining_bytes));
        bar.set_position(received.size);
    }

    output.buffer.extend(encrypter.map(Encrypter::finish).unwrap_or_default());
    output.flush().await.map(|()| received)
}
