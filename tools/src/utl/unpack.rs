//! Snapshots that come from a pipe, or are compressed or encrypted. Their first bytes tell how, never their names.
//!
//! A snapshot is read in random order, so it is first unpacked into an unnamed file. No command sees any of its
//! content before all of it has been checked and authenticated.

use std::io::{self, Cursor, IsTerminal, Read};
use std::path::Path;
use std::sync::Arc;

use trilith_backup::{DecryptError, Identities, is_encrypted};
use trilith_disk::{Disk, File, Open, RealDisk};
use trilith_engine::begins_image;
use trilith_engine::bolt::{Kind, announced_bytes, kind_of};
use trilith_telemetry::log_value::human_bytes;

use super::unnamed::{self, UnnamedDisk};
use super::{gzip, zip};
use crate::exit::Failure;
use crate::terminal::{byte_bar, print_err};

/// Enough to recognise each packing.
const SIGNATURE_BYTES: u64 = 512;
const COPY_BYTES: u64 = 1 << 20;
/// The largest window of `zstd --long`. It takes memory only as far as the content fills it.
const ZSTD_WINDOW_LOG_MAX: u32 = 31;
/// An archive can contain itself.
const LAYERS_MAX: usize = 4;
/// A member may share the file system of `TMPDIR`. So a copy leaves the free space divided by this, up to a limit.
const SPARED_DIVISOR: u64 = 4;
const SPARED_BYTES_MAX: u64 = 4 << 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Packing {
    Age,
    Gzip,
    Zstd,
    Zip,
    Unsupported(&'static str),
}

impl Packing {
    fn of(start: &[u8]) -> Option<Packing> {
        Some(match start {
            _ if begins_image(start) => return None,
            [0x1f, 0x8b, 8, ..] => Packing::Gzip,
            // pzstd begins with a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Packing::Zstd,
            [b'P', b'K', 3, 4, ..] | [b'P', b'K', 5, 6, ..] => Packing::Zip,
            [0xfd, b'7', b'z', b'X', b'Z', ..] => Packing::Unsupported("xz"),
            [b'B', b'Z', b'h', ..] => Packing::Unsupported("bzip2"),
            [0x04, 0x22, 0x4d, 0x18, ..] => Packing::Unsupported("lz4"),
            [0x78, 0x01 | 0x5e | 0x9c | 0xda, ..] => Packing::Unsupported("zlib"),
            _ if is_encrypted(start) => Packing::Age,
            _ if start.get(257..262) == Some(b"ustar") => Packing::Unsupported("tar"),
            _ => return None,
        })
    }

    fn name(self) -> &'static str {
        match self {
            Packing::Age => "age",
            Packing::Gzip => "gzip",
            Packing::Zstd => "zstd",
            Packing::Zip => "zip",
            Packing::Unsupported(name) => name,
        }
    }
}

/// If `path` is `-`, a pipe, or a packed file, lets this process's commands find its content at that path. Any other
/// path is left to the command, with its errors.
pub(super) fn unpack(path: &Path, identities: &Identities) -> Result<(), Failure> {
    let is_stdin = ["-", "/dev/stdin"].map(Path::new).contains(&path) && !path.is_file();
    if is_stdin && io::stdin().is_terminal() {
        return Err(Failure::bad_args("standard input is a terminal; name a snapshot file, or pipe one in"));
    }
    // etcd's tools take it for a file's name, and `snapshot save -` creates such a file.
    if path == Path::new("-") && !is_stdin {
        print_err(format_args!("Reading the file named '-'; for standard input, use /dev/stdin"));
    }
    let source: Box<dyn Read> = match (!is_stdin).then(|| std::fs::File::open(path)) {
        None => Box::new(io::stdin()),
        Some(Ok(file)) if !path.is_dir() => Box::new(file),
        Some(_) => return Ok(()),
    };

    let mut layers = Vec::new();
    unpack_layers(path, source, identities, &mut layers).map_err(|error| {
        let (path, packing) = (path.display(), layers.join(" and "));
        Failure::error(match DecryptError::of(&error) {
            Some(cause) => format!("{path} cannot be decrypted: {cause}"),
            None if layers.is_empty() => format!("cannot read {path}: {error}"),
            None => format!("cannot unpack {path}, which is packed with {packing}: {error}"),
        })
    })
}

/// Adds the name of each packing to `layers`, the outermost first.
fn unpack_layers(
    path: &Path,
    mut source: Box<dyn Read>,
    identities: &Identities,
    layers: &mut Vec<&'static str>,
) -> io::Result<()> {
    while layers.len() <= LAYERS_MAX {
        let is_seekable = layers.is_empty() && path.is_file();
        let start = read_start(&mut source)?;
        let packing = Packing::of(&start);
        let whole = Cursor::new(start).chain(source);
        layers.extend(packing.map(Packing::name));

        source = match packing {
            None if is_seekable => return Ok(()),
            None => return store_snapshot(path, whole),
            Some(Packing::Age) => Box::new(identities.decrypt(whole)?),
            Some(Packing::Gzip) => Box::new(gzip::Decoder::new(whole)),
            Some(Packing::Zstd) => {
                let mut decoder = zstd::Decoder::new(whole)?;
                decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
                Box::new(decoder)
            }
            Some(Packing::Zip) if is_seekable => snapshot_in_zip(&RealDisk.open(path, Open::ReadOnly)?)?,
            Some(Packing::Zip) => {
                let archive = unnamed::create()?;
                append(&*archive, whole, None)?;
                snapshot_in_zip(&archive)?
            }
            Some(Packing::Unsupported(_)) => {
                return Err(io::Error::other("only gzip, zstd and zip are supported; unpack it first"));
            }
        };
    }
    Err(io::Error::other("it has too many layers"))
}

fn read_start(source: impl Read) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    source.take(SIGNATURE_BYTES).read_to_end(&mut start)?;
    Ok(start)
}

/// Opens the only file of an archive, or else its only snapshot. RKE adds a file with the cluster's state.
fn snapshot_in_zip(archive: &Arc<dyn File>) -> io::Result<Box<dyn Read>> {
    const BOLT_MAGIC: [u8; 4] = 0xed0c_daed_u32.to_le_bytes();
    let files = zip::list(archive)?;
    let mut snapshots = Vec::new();
    for file in &files {
        let start = read_start(file.open()?)?;
        let is_snapshot = start.get(16..20) == Some(&BOLT_MAGIC) || begins_image(&start);
        if files.len() == 1 || is_snapshot || Packing::of(&start).is_some() {
            snapshots.push(file);
        }
    }

    match snapshots[..] {
        [] => Err(io::Error::other("it contains no snapshot")),
        [only] => only.open(),
        [first, second, ..] => Err(io::Error::other(format!(
            "it contains several snapshots, such as {:?} and {:?}; choose one with 'unzip -p'",
            first.name, second.name
        ))),
    }
}

/// Copies a snapshot into an unnamed file at `path`. Other content is refused at its start, since it may never end.
fn store_snapshot(path: &Path, mut content: impl Read) -> io::Result<()> {
    let copy = unnamed::create()?;
    unnamed::substitute(path, Arc::clone(&copy));
    let mut start = Vec::new();
    content.by_ref().take(COPY_BYTES).read_to_end(&mut start)?;
    append(&*copy, start.as_slice(), None)?;
    if !start.is_empty() && !begins_image(&start) && kind_of(&UnnamedDisk, path)? == Kind::Unknown {
        return Err(io::Error::other("its content is not a snapshot"));
    }
    append(&*copy, content, announced_bytes(&start))
}

/// Appends to a file in `TMPDIR`, and fails before that fills its file system. `total` is its expected length.
fn append(file: &dyn File, mut content: impl Read, total: Option<u64>) -> io::Result<()> {
    let spared = (file.usage().free / SPARED_DIVISOR).min(SPARED_BYTES_MAX);
    let (mut block, mut offset) = (Vec::new(), file.len()?);
    let bar = byte_bar("unpacking the snapshot", total);

    while content.by_ref().take(COPY_BYTES).read_to_end(&mut block)? > 0 {
        // Without any free space, only root can write, and nothing is left to spare.
        let written = match spared == 0 || file.usage().free >= spared + block.len() as u64 {
            true => file.write_all_at(&block, offset),
            false => Err(io::Error::other("more would fill the disk")),
        };
        written.map_err(|cause| {
            let (size, dir) = (human_bytes(offset), std::env::temp_dir());
            io::Error::other(format!(
                "stopped after {size} in {dir:?}: {cause}; set TMPDIR to a directory with more free space"
            ))
        })?;
        offset += block.len() as u64;
        block.clear();
        bar.set_position(offset);
    }
    Ok(())
}
