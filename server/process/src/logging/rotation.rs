//! Log rotation (`--enable-log-rotation`, `--log-rotation-config-json`): starts a new log file when the old one is
//! full.
//!
//! Old files have the names that lumberjack gives them, the library that etcd uses: `etcd.log` is renamed to
//! `etcd-2006-01-02T15-04-05.000.log`, and compressed to `etcd-2006-01-02T15-04-05.000.log.gz`.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;
use serde_json::error::Category;
use trilith_telemetry::log_value::Timestamp;

use super::file::{append_whole, follow, open_for_append};
use super::outputs::Output;
use crate::runtime::lower_thread_priority;
use crate::worker;

const MEGABYTE: u64 = 1 << 20;
/// Size of a full log file by default.
const MEGABYTES_DEFAULT: u64 = 100;
const MODE_DEFAULT: u32 = 0o644;
const DAY: Duration = Duration::from_secs(86_400);
const GZIP_SUFFIX: &str = ".gz";
/// Form of the time in an old file's name; each 0 stands for any digit.
const TIME_PATTERN: &[u8] = b"0000-00-00T00-00-00.000";

/// When a log file is full, and how long old ones are kept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rotation {
    /// Size at which a new file begins.
    pub(super) max_bytes: u64,
    /// Age at which old files are removed; None keeps them.
    pub(super) max_age: Option<Duration>,
    /// Number of old files to keep; None keeps all.
    pub(super) max_backups: Option<usize>,
    /// Whether the names of old files have local time instead of UTC.
    pub(super) local_time: bool,
    /// Whether old files are compressed.
    pub(super) compress: bool,
}

impl Rotation {
    /// Parses `--log-rotation-config-json`. Zero and negative numbers select the default.
    ///
    /// # Errors
    /// The JSON is invalid, or the outputs do not contain exactly one file. The messages are etcd's.
    pub fn read(json: &str, outputs: &[Output]) -> Result<Rotation, String> {
        let files =
            outputs.iter().filter(|output| !matches!(output, Output::Stderr | Output::Stdout)).count();
        if files > 1 || files == 0 && outputs.len() == 1 {
            return Err(
                "--log-outputs requires a single file path when --log-rotate-config-json is defined".into()
            );
        }
        Rotation::parse(json)
    }

    /// Like [`Rotation::read`], for a file that is not one of the log's outputs.
    pub fn parse(json: &str) -> Result<Rotation, String> {
        let value: Value = serde_json::from_str(json).map_err(|error| {
            let reason = match error.classify() {
                Category::Eof => "unexpected end of JSON input".to_owned(),
                _ => error.to_string(),
            };
            format!("improperly formatted log rotation config: {reason}")
        })?;
        let fields = match value {
            Value::Object(fields) => fields,
            Value::Null => serde_json::Map::new(),
            other => return Err(mismatch(&other, "value", "embed.logRotationConfig")),
        };

        let (mut numbers, mut flags) = ([0; 3], [false; 2]);
        for (name, value) in fields {
            // As in Go's JSON parser, names are not case-sensitive, and unknown ones are ignored.
            let name = name.to_ascii_lowercase();
            let position = |names: &[&str]| names.iter().position(|known| *known == name);
            if value.is_null() {
            } else if let Some(at) = position(&["maxsize", "maxage", "maxbackups"]) {
                let number = value.as_i64().ok_or_else(|| mismatch(&value, &field(&name), "int"))?;
                numbers[at] = u64::try_from(number).unwrap_or(0);
            } else if let Some(at) = position(&["localtime", "compress"]) {
                flags[at] = value.as_bool().ok_or_else(|| mismatch(&value, &field(&name), "bool"))?;
            }
        }

        let [megabytes, days, backups] = numbers;
        let megabytes = if megabytes == 0 { MEGABYTES_DEFAULT } else { megabytes };
        Ok(Rotation {
            max_bytes: megabytes.saturating_mul(MEGABYTE),
            max_age: (days > 0).then(|| DAY.saturating_mul(u32::try_from(days).unwrap_or(u32::MAX))),
            max_backups: (backups > 0).then_some(backups as usize),
            local_time: flags[0],
            compress: flags[1],
        })
    }

    /// Whether old files are ever removed or compressed.
    fn cleans(&self) -> bool {
        self.max_age.is_some() || self.max_backups.is_some() || self.compress
    }
}

fn field(name: &str) -> String {
    format!("struct field logRotationConfig.Logger.{name}")
}

/// Go's error text for a value of the wrong type.
fn mismatch(value: &Value, target: &str, wanted: &str) -> String {
    let found = match value {
        Value::Null => "null".to_owned(),
        Value::Bool(_) => "bool".to_owned(),
        Value::Number(number) if wanted == "int" => format!("number {number}"),
        Value::Number(_) => "number".to_owned(),
        Value::String(_) => "string".to_owned(),
        Value::Array(_) => "array".to_owned(),
        Value::Object(_) => "object".to_owned(),
    };
    format!("invalid log rotation config: json: cannot unmarshal {found} into Go {target} of type {wanted}")
}

/// A log file that rotates.
#[derive(Debug)]
pub(super) struct RotatingFile {
    path: PathBuf,
    rotation: Rotation,
    /// The mode of a new file, unless it replaces one.
    mode: u32,
    /// None until the first line.
    open: Option<File>,
    /// Held by the thread that compresses and removes old files.
    cleaning: Arc<Mutex<()>>,
}

impl RotatingFile {
    pub(super) fn new(path: PathBuf, rotation: Rotation) -> RotatingFile {
        RotatingFile { path, rotation, mode: MODE_DEFAULT, open: None, cleaning: Arc::default() }
    }

    pub(super) fn with_mode(self, mode: u32) -> RotatingFile {
        RotatingFile { mode, ..self }
    }

    /// Appends a line, and starts a new file first if this one has no room for it. Fails if the line is larger than a
    /// whole file may be, and on I/O errors.
    pub(super) fn write(&mut self, text: &[u8]) -> io::Result<()> {
        let (length, max) = (text.len() as u64, self.rotation.max_bytes);
        if length > max {
            return Err(io::ErrorKind::FileTooLarge.into());
        }

        let mut file = self.open.take().map_or_else(|| self.open_existing(), Ok)?;
        match follow(&mut file, &self.path, self.mode) {
            // Another program may have created the file. If it is another user's, its mode cannot change.
            Ok(true) if self.mode != MODE_DEFAULT && file.metadata()?.is_file() => {
                _ = file.set_permissions(fs::Permissions::from_mode(self.mode))
            }
            Ok(_) => {}
            Err(error) if self.path.is_symlink() => {
                self.open = Some(file);
                return Err(error);
            }
            Err(_) => file = self.open_existing()?,
        }
        if file.metadata()?.len() + length > max {
            drop(file);
            file = self.rotate()?;
        }
        append_whole(self.open.insert(file), text)
    }

    /// Opens the log file that an earlier process has left, or starts a new one.
    fn open_existing(&self) -> io::Result<File> {
        self.clean();
        OpenOptions::new().append(true).open(&self.path).or_else(|_| self.rotate())
    }

    /// Renames the log file, if it still exists, and starts a new one with the same owner and mode.
    fn rotate(&self) -> io::Result<File> {
        let dir = self.path.parent().unwrap_or(Path::new(""));
        if !dir.as_os_str().is_empty() {
            fs::DirBuilder::new().recursive(true).mode(0o744).create(dir)?;
        }

        let old = fs::metadata(&self.path).ok();
        if old.is_some() {
            fs::rename(&self.path, self.free_name())?;
        }

        let mode = old.as_ref().map_or(self.mode, |old| old.permissions().mode());
        let file = open_for_append(&self.path, mode)?;
        if let Some(old) = old {
            // Only root may change a file's owner. Other users own the old file already.
            let _ = fchown(&file, Some(old.uid()), Some(old.gid()));
        }

        self.clean();
        Ok(file)
    }

    /// A name for the file that is being replaced, with the current time. If the name is taken, later times are tried.
    fn free_name(&self) -> PathBuf {
        let (stem, extension) = name_parts(&self.path);
        let mut time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        loop {
            let stamp = if self.rotation.local_time { Timestamp::local(time) } else { Timestamp::utc(time) };
            let path = self.path.with_file_name(format!("{stem}{}{extension}", file_timestamp(stamp)));
            if !path.exists() {
                return path;
            }
            time += Duration::from_millis(1);
        }
    }

    /// Compresses and removes old files on a background thread.
    fn clean(&self) {
        if !self.rotation.cleans() {
            return;
        }
        let (path, rotation, lock) = (self.path.clone(), self.rotation.clone(), Arc::clone(&self.cleaning));
        // Cleaning runs in the background; its result is not needed.
        drop(worker::spawn(move || {
            lower_thread_priority();
            let _guard = lock.lock().unwrap_or_else(PoisonError::into_inner);
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            if let Err(error) = clean(&path, &rotation, now) {
                log::warn!(error:%; "failed to compress or remove old log files");
            }
        }));
    }
}

/// The parts of an old file's name before and after the time.
fn name_parts(path: &Path) -> (String, String) {
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    match name.rfind('.') {
        Some(dot) => (format!("{}-", &name[..dot]), name[dot..].to_owned()),
        None => (format!("{name}-"), String::new()),
    }
}

/// Formats a time for a file name: to the millisecond, without colons.
fn file_timestamp(time: Timestamp) -> String {
    time.to_string()[..TIME_PATTERN.len()].replace(':', "-")
}

/// Removes surplus and expired old files, and compresses the rest. The times in names are taken as UTC, as in
/// lumberjack.
fn clean(path: &Path, rotation: &Rotation, now: Duration) -> io::Result<()> {
    let (stem, extension) = name_parts(path);
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));

    // Old files by time. A file and its compressed form have the same time.
    let mut old: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let plain =
            name.strip_suffix(GZIP_SUFFIX).filter(|plain| plain.ends_with(&extension)).unwrap_or(&name);
        let time = plain.strip_prefix(&stem).and_then(|rest| rest.strip_suffix(&extension));
        if let Some(time) = time.filter(|time| is_time(time)) {
            old.entry(time.to_owned()).or_default().push(entry.path());
        }
    }

    // The names sort by time, so the newest files come first.
    let oldest = rotation.max_age.map(|age| file_timestamp(Timestamp::utc(now.saturating_sub(age))));
    for (at, (time, paths)) in old.into_iter().rev().enumerate() {
        let is_surplus = rotation.max_backups.is_some_and(|max| at >= max);
        if is_surplus || oldest.as_ref().is_some_and(|oldest| time < *oldest) {
            paths.iter().try_for_each(fs::remove_file)?;
        } else if rotation.compress {
            paths.iter().filter(|path| !is_compressed(path)).try_for_each(|path| compress(path))?;
        }
    }
    Ok(())
}

fn is_time(text: &str) -> bool {
    let fits = |(byte, shape): (u8, &u8)| if *shape == b'0' { byte.is_ascii_digit() } else { byte == *shape };
    text.len() == TIME_PATTERN.len() && text.bytes().zip(TIME_PATTERN).all(fits)
}

fn is_compressed(path: &Path) -> bool {
    path.to_string_lossy().ends_with(GZIP_SUFFIX)
}

/// Replaces a file by a compressed one. An incomplete one from an earlier attempt is overwritten.
fn compress(path: &Path) -> io::Result<()> {
    let mut plain = File::open(path)?;
    let found = plain.metadata()?;
    let mut target = path.as_os_str().to_owned();
    target.push(GZIP_SUFFIX);

    let mode = found.permissions().mode();
    let file = OpenOptions::new().create(true).write(true).truncate(true).mode(mode).open(target)?;
    // Only root may change a file's owner.
    let _ = fchown(&file, Some(found.uid()), Some(found.gid()));

    let mut encoder = GzEncoder::new(file, Compression::default());
    io::copy(&mut plain, &mut encoder)?;
    encoder.finish()?;
    fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::GzDecoder;
    use trilith_testkit::TempDir;

    use super::*;

    const DEFAULT: &str =
        r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;

    fn small() -> Rotation {
        Rotation { max_bytes: 10, max_age: None, max_backups: None, local_time: false, compress: false }
    }

    /// A directory in `temp` that does not exist yet, and the path of a log file in it.
    fn log_file(temp: &Path) -> (PathBuf, PathBuf) {
        (temp.join("logs"), temp.join("logs/etcd.log"))
    }

    /// Names and contents of all files, sorted by name: the oldest comes first, and the log itself last.
    fn files(dir: &Path) -> Vec<(String, String)> {
        let mut files: Vec<_> = fs::read_dir(dir)
            .unwrap()
            .map(|entry| {
                let path = entry.unwrap().path();
                let mut text = String::new();
                match is_compressed(&path) {
                    true => GzDecoder::new(File::open(&path).unwrap()).read_to_string(&mut text).unwrap(),
                    false => File::open(&path).unwrap().read_to_string(&mut text).unwrap(),
                };
                (path.file_name().unwrap().to_str().unwrap().to_owned(), text)
            })
            .collect();
        files.sort();
        files
    }

    #[test]
    fn the_configuration_is_read_as_etcd_does() {
        let file = [Output::File("a.log".into())];
        let read = |json: &str| Rotation::read(json, &file);
        let default = Rotation { max_bytes: 100 << 20, ..small() };
        for same in
            [DEFAULT, "{}", "null", r#"{"maxsize": -1, "filename": "x", "other": 1, "compress": null}"#]
        {
            assert_eq!(read(same), Ok(default.clone()), "{same}");
        }
        let all = r#"{"MaxSize": 1, "maxage": 2, "maxbackups": 3, "localtime": true, "compress": true}"#;
        let expected = Rotation {
            max_bytes: 1 << 20,
            max_age: Some(2 * DAY),
            max_backups: Some(3),
            local_time: true,
            compress: true,
        };
        assert_eq!(read(all), Ok(expected));
        let outputs = "--log-outputs requires a single file path when --log-rotate-config-json is defined";
        for bad in [vec![Output::Stderr], vec![file[0].clone(), Output::File("b".into())]] {
            assert_eq!(Rotation::read("{}", &bad), Err(outputs.to_owned()));
        }
        assert!(Rotation::read("{}", &[file[0].clone(), Output::Stderr]).is_ok());
        for (json, expected) in [
            ("", "improperly formatted log rotation config: unexpected end of JSON input"),
            (
                "{maxsize: 1}",
                "improperly formatted log rotation config: key must be a string at line 1 column 2",
            ),
            (
                r#"{"maxsize": "1"}"#,
                "invalid log rotation config: json: cannot unmarshal string into Go struct field \
                 logRotationConfig.Logger.maxsize of type int",
            ),
            (
                r#"{"compress": 1}"#,
                "invalid log rotation config: json: cannot unmarshal number into Go struct field \
                 logRotationConfig.Logger.compress of type bool",
            ),
            (
                "[]",
                "invalid log rotation config: json: cannot unmarshal array into Go value of type \
                 embed.logRotationConfig",
            ),
        ] {
            assert_eq!(read(json).unwrap_err(), expected, "{json}");
        }
    }

    #[test]
    fn a_full_file_is_rotated() {
        let temp = TempDir::new("rotation-full");
        let (dir, path) = log_file(&temp);
        let mut log = RotatingFile::new(path.clone(), small());
        for line in ["1234\n", "5678\n", "next\n"] {
            log.write(line.as_bytes()).unwrap();
        }
        assert_eq!(log.write(b"longer than ten\n").unwrap_err().kind(), io::ErrorKind::FileTooLarge);
        let found = files(&dir);
        let [(old, first), (name, second)] = &found[..] else { panic!("{found:?}") };
        let time = old.strip_prefix("etcd-").and_then(|rest| rest.strip_suffix(".log")).unwrap();
        assert!(is_time(time), "{old}");
        assert_eq!((&**first, &**name, &**second), ("1234\n5678\n", "etcd.log", "next\n"));
        // The next process appends to the existing file while that has room.
        let mut log = RotatingFile::new(path, small());
        log.write(b"more\n").unwrap();
        log.write(b"x\n").unwrap();
        let texts: Vec<String> = files(&dir).into_iter().map(|(_, text)| text).collect();
        assert_eq!(texts, ["1234\n5678\n", "next\nmore\n", "x\n"]);
    }

    #[test]
    fn another_program_may_rename_or_truncate_the_file() {
        let temp = TempDir::new("rotation-renamed");
        let (dir, path) = log_file(&temp);
        let mut log = RotatingFile::new(path.clone(), small());
        log.write(b"1\n").unwrap();
        fs::rename(&path, dir.join("etcd.log.1")).unwrap();
        log.write(b"2\n").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"2\n");
        fs::write(&path, "").unwrap();
        log.write(b"12345678\n").unwrap();
        let found = files(&dir);
        let expected = [("etcd.log", "12345678\n"), ("etcd.log.1", "1\n")];
        assert_eq!(found, expected.map(|(name, text)| (name.to_owned(), text.to_owned())));
    }

    #[test]
    fn old_files_are_compressed_and_removed() {
        let temp = TempDir::new("rotation-old");
        let (dir, path) = log_file(&temp);
        fs::create_dir_all(&dir).unwrap();
        let names = [
            "etcd-1999-12-31T23-59-59.999.log",
            "etcd-2000-01-01T00-00-00.000.log.gz",
            "etcd-2000-01-02T00-00-00.000.log",
            "etcd-2000-01-03T00-00-00.000.log",
            "etcd-backup.log",
            "etcd.log",
        ];
        for name in names {
            fs::write(dir.join(name), name).unwrap();
        }
        let left = |rotation: &Rotation| {
            // 2000-01-03, noon.
            clean(&path, rotation, Duration::from_secs(946_900_800)).unwrap();
            let entries = fs::read_dir(&dir).unwrap();
            let mut left: Vec<String> =
                entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
            left.sort();
            left
        };
        assert_eq!(left(&small()), names);
        assert_eq!(left(&Rotation { max_age: Some(DAY * 5 / 2), ..small() }), names[1..]);
        assert_eq!(left(&Rotation { max_backups: Some(2), ..small() }), names[2..]);
        let zipped = Rotation { compress: true, max_backups: Some(1), ..small() };
        let expected = ["etcd-2000-01-03T00-00-00.000.log.gz", "etcd-backup.log", "etcd.log"];
        assert_eq!(left(&zipped), expected);
        assert_eq!(files(&dir)[0].1, names[3]);
    }
}
