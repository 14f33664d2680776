//! A [`BackupTarget`] below a prefix in an S3 bucket.
//!
//! The calling thread signs and hashes its own requests. One more thread drives the sockets and timers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, BufRead, ErrorKind, Read};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{
    BackoffConfig, GetOptions, MultipartId, ObjectMeta, ObjectStore, ObjectStoreExt, RetryConfig,
};
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use super::credentials::Credentials;
use super::settings::{Settings, invalid};
use super::transport::{Transport, cause, malformed};
use crate::target::{BackupTarget, Listing, Object, check_name, read_chunk};

/// S3's limit for one upload.
const MAX_PARTS: usize = 10_000;
const MIN_PART_BYTES: u64 = 8 << 20;
/// With `MAX_PARTS`, it limits an object to a little over 2 TiB.
const MAX_PART_BYTES: u64 = 220 << 20;
/// The limit for a URL, upload id or page token. object_store panics if a request's URL exceeds 64 KiB.
const MAX_URL_PART_BYTES: usize = 8 << 10;
/// The limit for the pages of one listing. Each has up to 1,000 names.
const MAX_PAGES: usize = 10_000;

/// The size of all parts of an upload but the last. R2 refuses parts of different sizes. One part is held in memory.
fn part_bytes(max_object_bytes: u64) -> u64 {
    max_object_bytes.div_ceil(MAX_PARTS as u64).clamp(MIN_PART_BYTES, MAX_PART_BYTES)
}

/// Adds the headers that ask for server-side encryption. The policies of some buckets refuse writes without them.
fn with_encryption(mut builder: AmazonS3Builder, settings: &Settings) -> io::Result<AmazonS3Builder> {
    let (kind, key) = (settings.get("server_side_encryption"), settings.get("sse_kms_key_id"));
    if !matches!(kind, None | Some("AES256" | "aws:kms" | "aws:kms:dsse")) {
        return Err(invalid("AWS_SERVER_SIDE_ENCRYPTION must be AES256, aws:kms or aws:kms:dsse"));
    }
    if key.is_some() && matches!(kind, None | Some("AES256")) {
        return Err(invalid("AWS_SSE_KMS_KEY_ID needs AWS_SERVER_SIDE_ENCRYPTION=aws:kms or aws:kms:dsse"));
    }
    if key.is_some_and(|key| !key.bytes().all(|byte| byte.is_ascii_graphic())) {
        return Err(invalid("AWS_SSE_KMS_KEY_ID must be the id, alias or ARN of a key"));
    }

    for (option, value) in [("server_side_encryption", kind), ("sse_kms_key_id", key)] {
        if let Some(value) = value {
            builder = builder.with_config(option.parse().expect("object_store has this option"), value);
        }
    }
    Ok(builder)
}

/// Objects in a bucket that already exists. Clones share their connections.
#[derive(Clone)]
pub struct Bucket {
    store: AmazonS3,
    transport: Transport,
    name: String,
    /// Empty, or ends with `/`.
    prefix: String,
    runtime: Handle,
    /// The runtime's thread ends when the last clone is dropped.
    _running: Arc<oneshot::Sender<()>>,
}

impl Bucket {
    /// Opens the bucket and prefix of a parsed [`Location`](crate::Location), with the given environment variables.
    ///
    /// A request is repeated if it makes no progress for `stall_timeout`. A call fails after about four times as long.
    pub fn open(
        name: &str,
        prefix: &str,
        variables: BTreeMap<String, String>,
        stall_timeout: Duration,
    ) -> io::Result<Bucket> {
        let settings = Settings::read(variables.clone())?;
        let virtual_host = settings.virtual_host(name)?;
        let is_virtual = virtual_host.is_some();
        let endpoint = virtual_host.map_or_else(|| settings.endpoint("s3"), Ok)?;
        if endpoint.as_str().len() + name.len() + prefix.len() > MAX_URL_PART_BYTES {
            return Err(invalid("the backup URL or AWS_ENDPOINT_URL is too long"));
        }

        let transport =
            Transport::new(settings.get("ca_bundle").unwrap_or_default(), &endpoint, stall_timeout)?;
        let backoff = BackoffConfig { max_backoff: Duration::from_secs(2), ..Default::default() };
        let store = with_encryption(AmazonS3Builder::new(), &settings)?
            .with_bucket_name(name)
            .with_region(settings.region()?)
            .with_endpoint(endpoint.as_str().trim_end_matches('/'))
            .with_virtual_hosted_style_request(is_virtual)
            .with_credentials(Arc::new(Credentials::new(variables, transport.clone())?))
            .with_http_connector(transport.clone())
            .with_retry(RetryConfig { backoff, max_retries: 15, retry_timeout: stall_timeout * 3 })
            // Not every compatible server has it.
            .with_disable_bulk_delete(true)
            .build()
            .map_err(io::Error::other)?;

        // Callers block on their requests, but only a running runtime drives sockets and timers.
        let driver = Builder::new_current_thread().enable_all().build()?;
        let runtime = driver.handle().clone();
        let (running, dropped) = oneshot::channel();
        std::thread::Builder::new().name("s3".into()).spawn(move || driver.block_on(dropped))?;

        let prefix = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
        Ok(Bucket { store, transport, name: name.to_owned(), prefix, runtime, _running: Arc::new(running) })
    }

    fn run<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        self.runtime.block_on(request).map_err(|error| cause(&error))
    }

    fn failed(&self, verb: &str, name: &str, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("cannot {verb} {self:?}{}: {error}", name.escape_debug()))
    }

    /// Runs an operation on the key of a name, and adds the URL to its error.
    fn at<T>(&self, verb: &str, name: &str, run: impl FnOnce(Path) -> io::Result<T>) -> io::Result<T> {
        let key =
            Path::parse(format!("{}{name}", self.prefix)).map_err(|_| invalid("the name is not a valid key"));
        check_name(name).and(key).and_then(run).map_err(|error| self.failed(verb, name, &error))
    }

    fn put_parts(
        &self,
        key: &Path,
        id: &MultipartId,
        mut chunk: Vec<u8>,
        rest: &mut dyn Read,
    ) -> io::Result<()> {
        let (mut parts, part_bytes) = (Vec::new(), chunk.len() as u64);
        while !chunk.is_empty() {
            if parts.len() == MAX_PARTS {
                return Err(io::Error::new(
                    ErrorKind::FileTooLarge,
                    "the object needs more than 10,000 parts",
                ));
            }
            parts.push(self.run(self.store.put_part(key, id, parts.len(), chunk.into()))?);
            chunk = read_chunk(rest, part_bytes)?;
        }
        self.run(self.store.complete_multipart(key, id, parts)).map(drop)
    }

    fn list_pages(&self, prefix: &str) -> io::Result<Listing> {
        // Consoles mark a folder with an object that has the folder's own key.
        let name = |key: &Path| {
            key.as_ref().strip_prefix(prefix).filter(|name| check_name(name).is_ok()).map(str::to_owned)
        };
        let (mut folders, mut sizes) = (BTreeSet::new(), BTreeMap::new());
        let mut options = PaginatedListOptions { delimiter: Some("/".into()), ..Default::default() };
        for _ in 0..MAX_PAGES {
            let page = self.run(self.store.list_paginated(Some(prefix), options.clone()))?;
            folders.extend(page.result.common_prefixes.iter().filter_map(name));
            sizes.extend(
                page.result.objects.iter().filter_map(|found| Some((name(&found.location)?, found.size))),
            );

            let Some(token) = page.page_token.filter(|token| !token.is_empty()) else {
                let objects = sizes.into_iter().map(|(name, bytes)| Object { name, bytes }).collect();
                return Ok(Listing { folders: folders.into_iter().collect(), objects });
            };
            if token.len() > MAX_URL_PART_BYTES || options.page_token.as_ref() == Some(&token) {
                return Err(malformed());
            }
            options.page_token = Some(token);
        }
        Err(io::Error::other("the listing is too long; give the backup a prefix of its own"))
    }
}

impl BackupTarget for Bucket {
    fn put(&self, name: &str, content: &mut dyn BufRead) -> io::Result<()> {
        self.put_bounded(name, content, 0)
    }

    fn put_bounded(&self, name: &str, content: &mut dyn BufRead, max_bytes: u64) -> io::Result<()> {
        self.at("write", name, |key| {
            // An object that is smaller than one part needs only one request.
            let first = read_chunk(content, part_bytes(max_bytes))?;
            if (first.len() as u64) < part_bytes(max_bytes) {
                return self.run(self.store.put(&key, first.into())).map(drop);
            }

            let id = self.run(self.store.create_multipart(&key))?;
            if id.len() > MAX_URL_PART_BYTES {
                return Err(malformed());
            }
            self.put_parts(&key, &id, first, content).inspect_err(|_| {
                // If this fails too, the parts stay until the bucket's lifecycle rule removes them.
                let _ = self.run(self.store.abort_multipart(&key, &id));
            })
        })
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        match self.at("read", name, |key| self.run(self.store.head(&key))) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            found => found.map(|_| true),
        }
    }

    fn get(&self, name: &str) -> io::Result<Box<dyn Read + Send>> {
        let found = self.at("read", name, |key| self.run(self.store.get(&key)))?;
        Ok(Box::new(Download {
            name: name.to_owned(),
            meta: found.meta.clone(),
            chunks: found.into_stream().fuse().boxed(),
            chunk: Bytes::new(),
            received: 0,
            bucket: self.clone(),
        }))
    }

    fn list(&self, folder: &str) -> io::Result<Listing> {
        match folder.trim_end_matches('/') {
            "" => self.list_pages(&self.prefix).map_err(|error| self.failed("list", "", &error)),
            folder => self.at("list", folder, |key| self.list_pages(&format!("{key}/"))),
        }
    }

    fn delete(&self, names: &[String]) -> io::Result<()> {
        let keys = names.iter().map(|name| self.at("delete", name, Ok)).collect::<io::Result<Vec<_>>>()?;
        // The requests run concurrently, and their results come in order.
        let mut results = self.store.delete_stream(stream::iter(keys).map(Ok).boxed());
        names.iter().try_for_each(|name| match self.run(results.try_next()) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(self.failed("delete", name, &error)),
            _ => Ok(()),
        })
    }

    fn is_sending(&self) -> bool {
        self.transport.is_sending()
    }
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s3://{}/{}", self.name, self.prefix)
    }
}

/// Streams one version of an object. An interruption never looks like its end.
struct Download {
    name: String,
    meta: ObjectMeta,
    chunks: BoxStream<'static, object_store::Result<Bytes>>,
    /// Received, but not yet read.
    chunk: Bytes,
    received: u64,
    bucket: Bucket,
}

impl Download {
    fn next_chunk(&mut self) -> io::Result<Bytes> {
        if let Ok(Some(chunk)) = self.bucket.run(self.chunks.try_next()) {
            return Ok(chunk);
        }
        // object_store resumes only within the retry timeout of the first request, which a large object outlasts.
        let rest = GetOptions {
            range: Some((self.received..).into()),
            if_match: self.meta.e_tag.clone(),
            ..Default::default()
        };
        let found = self.bucket.run(self.bucket.store.get_opts(&self.meta.location, rest))?;
        self.chunks = found.into_stream().fuse().boxed();
        self.bucket.run(self.chunks.try_next())?.ok_or_else(malformed)
    }
}

impl Read for Download {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() && self.received < self.meta.size {
            self.chunk = self.next_chunk().map_err(|error| self.bucket.failed("read", &self.name, &error))?;
            self.received += self.chunk.len() as u64;
        }
        (&mut self.chunk).reader().read(buf)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_one_upload_hold_two_tebibytes() {
        for bytes in [0, 100 << 30, 2 << 40] {
            assert!(part_bytes(bytes) * MAX_PARTS as u64 >= bytes);
        }
        assert_eq!([0, 78 << 30, 2 << 40, u64::MAX].map(|bytes| part_bytes(bytes) >> 20), [8, 8, 209, 220]);
    }
}
