//! The interface between a backup and its storage: put, get, list and delete.

use std::fmt::Debug;
use std::io::{self, BufRead, Read};

/// A place that stores objects. A name is a relative path with `/` between its parts.
///
/// All calls block, so none may be made in a task. Errors name the object and never contain credentials.
pub trait BackupTarget: Debug + Send + Sync {
    /// Stores or replaces an object, durably and in bounded memory. It appears whole or not at all, also if reading
    /// `content` fails. After an error it may still have been stored.
    fn put(&self, name: &str, content: &mut dyn BufRead) -> io::Result<()>;

    /// Like [`BackupTarget::put`], for content of up to `max_bytes`. Without that bound, S3 takes at most 78 GiB.
    fn put_bounded(&self, name: &str, content: &mut dyn BufRead, _max_bytes: u64) -> io::Result<()> {
        self.put(name, content)
    }

    /// Whether an object exists. In S3, this costs less than a listing.
    fn exists(&self, name: &str) -> io::Result<bool> {
        let (folder, name) = name.rsplit_once('/').unwrap_or(("", name));
        Ok(self.list(folder)?.objects.iter().any(|object| object.name == name))
    }

    /// Streams an object. Fails with [`io::ErrorKind::NotFound`] if there is none.
    fn get(&self, name: &str) -> io::Result<Box<dyn Read + Send>>;

    /// Lists what is directly in a folder; `""` is the top. A folder below the top that does not exist is empty.
    fn list(&self, folder: &str) -> io::Result<Listing>;

    /// Deletes objects, in no particular order. Missing ones are ignored.
    fn delete(&self, names: &[String]) -> io::Result<()>;

    /// Whether a put may be making progress although it reads no content, because it has buffered some. Never blocks.
    fn is_sending(&self) -> bool {
        false
    }
}

/// The content of a folder. Names are relative to it, and sorted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Listing {
    /// Its subfolders. Some may be empty.
    pub folders: Vec<String>,
    /// Its complete objects.
    pub objects: Vec<Object>,
}

/// An object in a [`Listing`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Object {
    /// The last part of its name.
    pub name: String,
    /// The stored size.
    pub bytes: u64,
}

/// Refuses a name that leads out of the target, or to a hidden file.
pub(crate) fn check_name(name: &str) -> io::Result<()> {
    if name.split('/').any(|part| part.is_empty() || part.starts_with('.')) {
        let problem = "a part of the name is empty or begins with a dot";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, problem));
    }
    Ok(())
}

/// Reads `bytes` bytes, or fewer at the end of the content.
pub(crate) fn read_chunk(content: &mut dyn Read, bytes: u64) -> io::Result<Vec<u8>> {
    let mut chunk = Vec::with_capacity(bytes as usize);
    content.take(bytes).read_to_end(&mut chunk)?;
    Ok(chunk)
}
