//! Temporary directories that remove themselves.

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// A new, empty directory. It is removed with its contents when the value is dropped, unless [`TempDir::keep`] was
/// called.
#[derive(Debug)]
pub struct TempDir {
    path: PathBuf,
    keep: bool,
}

impl TempDir {
    /// Creates a directory below the system's temporary directory. `name` tells a reader of `/tmp` which test made it.
    pub fn new(name: &str) -> TempDir {
        TempDir::below(&std::env::temp_dir(), name)
    }

    /// Creates a directory below `parent`: for tests that need a particular disk.
    pub fn below(parent: &Path, name: &str) -> TempDir {
        TempDir::try_below(parent, name).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Like [`TempDir::below`], but returns an error instead of panicking: for a `parent` that a user has named.
    pub fn try_below(parent: &Path, name: &str) -> Result<TempDir, String> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = parent.join(format!("trilith-{name}-{}-{number}", std::process::id()));
        // An earlier process with the same id may have been killed before it could clean up.
        let _ = std::fs::remove_dir_all(&path);
        std::fs::create_dir_all(&path)
            .map_err(|error| format!("cannot create the temporary directory {}: {error}", path.display()))?;
        Ok(TempDir { path, keep: false })
    }

    /// Leaves the directory in place, so that a failure can be examined.
    pub fn keep(&mut self) {
        self.keep = true;
    }
}

impl Deref for TempDir {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}

impl AsRef<Path> for TempDir {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        if !self.keep {
            // Leftovers in the temporary directory harm no later test.
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_lasts_as_long_as_its_value() {
        let (one, two) = (TempDir::new("same"), TempDir::new("same"));
        assert!(one.is_dir() && two.is_dir() && *one != *two);
        let path = one.to_path_buf();
        std::fs::write(one.join("file"), "content").expect("a new directory can be written");
        drop(one);
        assert!(!path.exists());
    }

    #[test]
    fn an_unusable_parent_is_an_error() {
        let dir = TempDir::new("parent");
        std::fs::write(dir.join("file"), "").expect("a new directory can be written");
        let error = TempDir::try_below(&dir.join("file"), "child").expect_err("the parent is a file");
        assert!(error.contains("file/trilith-child-"), "{error}");
    }

    #[test]
    fn a_kept_directory_stays() {
        let mut kept = TempDir::new("kept");
        kept.keep();
        let path = kept.to_path_buf();
        drop(kept);
        assert!(path.is_dir());
        std::fs::remove_dir_all(path).expect("the directory is there");
    }
}
