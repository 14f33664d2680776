//! The URL of a target.
//!
//! A refused URL may contain credentials, so no error repeats it.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use reqwest::Url;
use trilith_disk::RealDisk;

use crate::folder::Folder;
use crate::s3::Bucket;
use crate::target::BackupTarget;

/// How long a request to S3 may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// Where a target is. It contains no credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// A path, or a `file://` URL.
    Folder(PathBuf),
    /// `s3://bucket/prefix`.
    S3 {
        /// The name of a bucket, which must already exist.
        bucket: String,
        /// Empty, or a path without `/` at its ends.
        prefix: String,
    },
}

/// Why a string is not the URL of a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum UrlError {
    #[error("the backup URL must be the path of a folder, file:///PATH or s3://BUCKET/PREFIX")]
    Scheme,
    #[error("the backup URL must not contain credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")]
    Credentials,
    #[error("the backup URL takes no options after '?' or '#'; for S3, set AWS_REGION or AWS_ENDPOINT_URL")]
    Options,
    #[error("a file URL has three slashes and an absolute path, as in file:///var/backups/etcd")]
    File,
    #[error("s3:// must be followed by the name of a bucket; to name a server, set AWS_ENDPOINT_URL")]
    Bucket,
    #[error(
        "the prefix in the backup URL must not contain '//', control characters, or the parts '.' and '..'"
    )]
    Prefix,
}

/// Parses a URL and opens its target.
pub fn open(url: &str) -> io::Result<Arc<dyn BackupTarget>> {
    url.parse::<Location>().map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?.open()
}

impl Location {
    /// Opens the target without contacting it. For S3, this reads the environment and the shared AWS files.
    pub fn open(&self) -> io::Result<Arc<dyn BackupTarget>> {
        Ok(match self {
            Location::Folder(path) => Arc::new(Folder::new(Arc::new(RealDisk), path)),
            Location::S3 { bucket, prefix } => {
                let variables = std::env::vars_os()
                    .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
                Arc::new(Bucket::open(bucket, prefix, variables.collect(), STALL_TIMEOUT)?)
            }
        })
    }
}

impl FromStr for Location {
    type Err = UrlError;

    fn from_str(url: &str) -> Result<Location, UrlError> {
        // A mistyped URL such as `s3:/bucket` must not become a local folder.
        let Some((scheme, rest)) = url.split_once(':').filter(|(scheme, _)| !scheme.contains('/')) else {
            return if url.is_empty() { Err(UrlError::Scheme) } else { Ok(Location::Folder(url.into())) };
        };
        match (scheme.to_ascii_lowercase().as_str(), rest.strip_prefix("//")) {
            ("file" | "s3", _) if rest.contains(['?', '#']) => Err(UrlError::Options),
            ("file", _) => {
                let url = Url::parse(url).ok().filter(|_| rest.starts_with('/') && rest != "//");
                url.and_then(|url| url.to_file_path().ok()).map(Location::Folder).ok_or(UrlError::File)
            }
            ("s3", Some(rest)) => parse_s3(rest),
            ("s3", None) => Err(UrlError::Scheme),
            _ if rest.starts_with('/') => Err(UrlError::Scheme),
            _ => Ok(Location::Folder(url.into())),
        }
    }
}

/// The prefix is literal, as in the AWS CLI: `%20` is not a space.
fn parse_s3(text: &str) -> Result<Location, UrlError> {
    let (bucket, prefix) = text.split_once('/').unwrap_or((text, ""));
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    if !bucket.starts_with(char::is_alphanumeric) || !bucket.chars().all(allowed) {
        // A secret key may contain slashes.
        return Err(if text.contains('@') { UrlError::Credentials } else { UrlError::Bucket });
    }
    let prefix = object_store::path::Path::parse(prefix).map_err(|_| UrlError::Prefix)?;
    Ok(Location::S3 { bucket: bucket.to_owned(), prefix: prefix.into() })
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Folder(path) => path.display().fmt(f),
            Location::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}
