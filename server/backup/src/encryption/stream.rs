//! Encrypts and decrypts streams in bounded memory.
//!
//! A reader returns only authenticated bytes, and a cut file never looks complete. The errors of its source are
//! passed on unchanged. All others wrap a [`DecryptError`], so a failing disk or link is not mistaken for damage.

use std::io::{self, Cursor, Read, Write};
use std::sync::{Arc, Mutex};

use age::armor::ArmoredReader;
use age::stream::{StreamReader, StreamWriter};
use age::{Decryptor, Encryptor, Recipient};

use super::keys::{Identities, Recipients};

/// The longest header that is read. age itself has no limit, and takes quadratic time.
const HEADER_BYTES_MAX: u64 = 128 << 10;

/// Why a file cannot be decrypted. The text follows the file's name and "cannot be decrypted".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecryptError {
    /// There are no identities.
    #[error("it needs a key; give the file with the secret key as --identity")]
    NoIdentity,
    /// No identity fits.
    #[error("no key in --identity is among its recipients; give the key that it was encrypted to")]
    WrongIdentity,
    /// The file is not what was written.
    #[error("{0}")]
    Damaged(String),
}

impl DecryptError {
    /// The cause of a failed read, unless that is an error of the source.
    pub fn of(error: &io::Error) -> Option<&DecryptError> {
        error.get_ref()?.downcast_ref()
    }
}

impl From<DecryptError> for io::Error {
    fn from(error: DecryptError) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

pub(super) fn damaged(problem: impl ToString) -> io::Error {
    DecryptError::Damaged(problem.to_string()).into()
}

/// Encrypts one file. The results of its calls, in order, form that file.
pub struct Encrypter {
    writer: StreamWriter<Output>,
    output: Output,
}

impl Encrypter {
    /// Begins a file with a new random key.
    pub fn new(recipients: &Recipients) -> Encrypter {
        Encrypter::with(recipients.iter())
    }

    pub(super) fn with<'a>(recipients: impl Iterator<Item = &'a dyn Recipient>) -> Encrypter {
        let output = Output::default();
        let header = Encryptor::with_recipients(recipients)
            .expect("the recipients were checked when they were parsed");
        Encrypter { writer: header.wrap_output(output.clone()).expect(IN_MEMORY), output }
    }

    /// Adds content, and returns the next bytes of the file. There may be none yet.
    pub fn push(&mut self, content: &[u8]) -> Vec<u8> {
        self.writer.write_all(content).expect(IN_MEMORY);
        self.output.take()
    }

    /// Returns the last bytes of the file.
    pub fn finish(self) -> Vec<u8> {
        self.writer.finish().expect(IN_MEMORY).take()
    }
}

const IN_MEMORY: &str = "writing to memory does not fail";

/// Collects what age writes. Its writer gives no access to its output before the end.
#[derive(Clone, Default)]
struct Output(Arc<Mutex<Vec<u8>>>);

impl Output {
    fn take(&self) -> Vec<u8> {
        std::mem::take(&mut self.0.lock().expect("no holder of this lock panics"))
    }
}

impl Write for Output {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.0.lock().expect("no holder of this lock panics").write(buf)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Identities {
    /// Reads the header of a binary or armored file, and returns the reader of its content.
    pub fn decrypt<R: Read>(&self, source: R) -> io::Result<impl Read + use<R>> {
        Encrypted::open(source)?.decrypt(self)
    }
}

/// A file whose header has been read, but not authenticated.
pub(super) struct Encrypted<R> {
    /// The header, and the first bytes after it.
    start: Vec<u8>,
    rest: ArmoredReader<io::BufReader<Source<R>>>,
}

impl<R: Read> Encrypted<R> {
    pub(super) fn open(source: R) -> io::Result<Encrypted<R>> {
        let (mut rest, mut start) = (ArmoredReader::new(Source(source)), Vec::new());
        let read = rest.by_ref().take(HEADER_BYTES_MAX).read_to_end(&mut start);
        read.map_err(|error| source_error_or(error, "it is cut off or changed near its start"))?;
        Ok(Encrypted { start, rest })
    }

    pub(super) fn header(&self) -> io::Result<Decryptor<&[u8]>> {
        Decryptor::new_buffered(&self.start[..]).map_err(header_error)
    }

    pub(super) fn decrypt(self, identities: &Identities) -> io::Result<impl Read + use<R>> {
        self.header()?;
        if identities.is_empty() {
            return Err(DecryptError::NoIdentity.into());
        }

        let whole = io::BufReader::new(Cursor::new(self.start).chain(self.rest));
        let content = Decryptor::new_buffered(whole).and_then(|header| header.decrypt(identities.iter()));
        Ok(Decrypted { content: content.map_err(header_error)?, offset: 0 })
    }
}

fn header_error(error: age::DecryptError) -> io::Error {
    match error {
        age::DecryptError::NoMatchingKeys => DecryptError::WrongIdentity.into(),
        age::DecryptError::Io(_) => damaged("it is cut off in its age header"),
        age::DecryptError::InvalidMac => damaged("its age header was changed"),
        _ => damaged("it has no valid age header"),
    }
}

/// Marks the errors of a source, which age returns mixed with its own.
struct Source<R>(R);

#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct SourceError(io::Error);

impl<R: Read> Read for Source<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.0.read(buf).map_err(|error| io::Error::new(error.kind(), SourceError(error)))
    }
}

fn source_error_or(error: io::Error, problem: impl ToString) -> io::Error {
    error.downcast().map_or_else(|_| damaged(problem), |SourceError(error)| error)
}

struct Decrypted<R> {
    content: StreamReader<R>,
    offset: u64,
}

impl<R: Read> Read for Decrypted<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let offset = self.offset;
        let read = self.content.read(buf).map_err(|error| {
            source_error_or(
                error,
                format_args!("it is cut off or changed after {offset} bytes of its content"),
            )
        })?;
        self.offset += read as u64;
        Ok(read)
    }
}
