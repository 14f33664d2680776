//! An encrypted piece is an ordinary age file whose content is the unencrypted piece.
//!
//! Its header has one more stanza, the [`Summary`], which other programs ignore. age authenticates it for a reader
//! with a key. A checksum protects it for a reader without one.

use std::cell::RefCell;
use std::collections::HashSet;
use std::io::{self, BufRead, Read};
use std::sync::Arc;

use age::{EncryptError, Identity, Recipient};
use age_core::format::{FileKey, Stanza};
use prost::Message;
use trilith_objects::{BackupTarget, Listing};

use super::keys::{Identities, Recipients};
use super::stream::{Encrypted, Encrypter, damaged};
use super::summary::Summary;
use crate::name::ENCRYPTED_SUFFIX;

const STANZA_TAG: &str = "trilith-piece";

/// Returns a reader that encrypts a piece, one block at a time.
pub(crate) fn encrypt_piece<R: BufRead>(
    recipients: &Recipients,
    summary: &Summary,
    content: R,
) -> impl BufRead + use<R> {
    let mut keys = recipients.iter();
    let first = WithSummary(keys.next().expect("there is at least one recipient"), summary);
    let mut all: Vec<&dyn Recipient> = vec![&first];
    for key in keys {
        all.push(key);
    }

    Encrypting {
        content,
        encrypter: Some(Encrypter::with(all.into_iter())),
        encrypted: Vec::new(),
        consumed: 0,
    }
}

/// Adds the summary to the stanzas of a recipient. As a recipient of its own, it would have to match their labels.
struct WithSummary<'a>(&'a dyn Recipient, &'a Summary);

impl Recipient for WithSummary<'_> {
    fn wrap_file_key(&self, file_key: &FileKey) -> Result<(Vec<Stanza>, HashSet<String>), EncryptError> {
        let (mut stanzas, labels) = self.0.wrap_file_key(file_key)?;
        let body = self.1.encode_to_vec();
        stanzas.push(Stanza { tag: STANZA_TAG.to_owned(), args: vec![checksum(&body)], body });
        Ok((stanzas, labels))
    }
}

fn checksum(body: &[u8]) -> String {
    format!("{:08x}", crc32c::crc32c(body))
}

struct Encrypting<R> {
    content: R,
    /// None after the end of the content.
    encrypter: Option<Encrypter>,
    encrypted: Vec<u8>,
    /// How much of `encrypted` has been read.
    consumed: usize,
}

impl<R: BufRead> BufRead for Encrypting<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.consumed == self.encrypted.len()
            && let Some(encrypter) = &mut self.encrypter
        {
            let block = self.content.fill_buf()?;
            let len = block.len();
            (self.encrypted, self.consumed) = (encrypter.push(block), 0);
            self.content.consume(len);
            if let Some(encrypter) = self.encrypter.take_if(|_| len == 0) {
                self.encrypted.extend(encrypter.finish());
            }
        }
        Ok(&self.encrypted[self.consumed..])
    }

    fn consume(&mut self, bytes: usize) {
        self.consumed += bytes;
    }
}

impl<R: BufRead> Read for Encrypting<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let read = self.fill_buf()?.read(buf)?;
        self.consume(read);
        Ok(read)
    }
}

/// Downloads the start of an encrypted piece, and returns its summary. Needs no key.
pub(crate) fn read_summary(target: &dyn BackupTarget, name: &str) -> io::Result<Summary> {
    summary_of(&Encrypted::open(target.get(name)?)?, name)
}

fn summary_of(piece: &Encrypted<impl Read>, name: &str) -> io::Result<Summary> {
    // age shows its stanzas only to identities. This one decrypts nothing, so the call always fails.
    let finder = SummaryFinder::default();
    let _ = piece.header()?.decrypt([&finder as &dyn Identity].into_iter());

    match finder.0.into_inner() {
        None => Err(damaged("its age header has no intact summary of a piece")),
        Some(summary) if summary.name != name => {
            Err(damaged(format_args!("it was swapped or renamed: it was written as {:?}", summary.name)))
        }
        Some(summary) => Ok(summary),
    }
}

#[derive(Default)]
struct SummaryFinder(RefCell<Option<Summary>>);

impl Identity for SummaryFinder {
    fn unwrap_stanza(&self, stanza: &Stanza) -> Option<Result<FileKey, age::DecryptError>> {
        if stanza.tag == STANZA_TAG && stanza.args == [checksum(&stanza.body)] {
            self.0.replace(Summary::decode(&stanza.body[..]).ok());
        }
        None
    }
}

/// A target that decrypts the pieces that are read from it. Unencrypted pieces pass unchanged.
#[derive(Debug)]
pub struct Decrypting {
    /// The folder or bucket that holds the pieces as they were written.
    pub target: Arc<dyn BackupTarget>,
    /// The keys to try for each piece.
    pub identities: Identities,
}

impl BackupTarget for Decrypting {
    fn get(&self, name: &str) -> io::Result<Box<dyn Read + Send>> {
        let stored = self.target.get(name)?;
        if !name.ends_with(ENCRYPTED_SUFFIX) {
            return Ok(stored);
        }
        let piece = Encrypted::open(stored)?;
        summary_of(&piece, name)?;
        Ok(Box::new(piece.decrypt(&self.identities)?))
    }

    fn list(&self, folder: &str) -> io::Result<Listing> {
        self.target.list(folder)
    }

    fn put(&self, _: &str, _: &mut dyn BufRead) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn delete(&self, _: &[String]) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
}
