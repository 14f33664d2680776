//! Large keys and values in memory, which no checkpoint has written yet.
//!
//! A value that is only being moved within the file stays compressed, and keeps the checksum of its content. So a move
//! takes little memory and CPU, and never vouches for a wrong result of a decompression.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::written_at::WrittenAt;
use crate::error::StoreError;
use crate::file::memory::{Memory, Reservation};
use crate::file::source::Source;
use crate::page::compress::{Compressor, decompress};
use crate::page::dictionary::Dictionary;
use crate::page::extent::{CellPart, Extent, LargeRef, stored_checksum};
use crate::page::value::Value;

/// A large key or value in memory.
#[derive(Debug)]
pub(crate) struct Blob {
    /// Compressed if `compressed` is set.
    bytes: Bytes,
    compressed: Option<Box<Compression>>,
    /// Where the running checkpoint put it.
    pub(crate) written_at: WrittenAt<LargeRef>,
    /// CRC-32C of the content, computed on first use.
    crc: OnceLock<u32>,
    reservation: Reservation,
}

/// How a moved value is compressed.
#[derive(Debug, Clone)]
struct Compression {
    /// The reference by which it was read.
    large: LargeRef,
    /// Keeps the dictionary in memory, and its number taken, even if a usage scan frees it in the file.
    dictionary: Option<Arc<Dictionary>>,
}

impl Blob {
    pub(crate) fn new(bytes: Bytes, memory: &Memory) -> Arc<Blob> {
        Blob::build(bytes, None, OnceLock::new(), memory)
    }

    /// A key or value that is being moved, from its verified bytes in the file.
    pub(crate) fn moved(
        stored: &[u8],
        large: LargeRef,
        dictionary: Option<Arc<Dictionary>>,
        memory: &Memory,
    ) -> Arc<Blob> {
        let compressed = large.is_compressed().then(|| Box::new(Compression { large, dictionary }));
        Blob::build(Bytes::copy_from_slice(stored), compressed, large.crc.into(), memory)
    }

    /// A blob with the same content that no checkpoint has written.
    pub(crate) fn unwritten_copy(&self) -> Arc<Blob> {
        Blob::build(self.bytes.clone(), self.compressed.clone(), self.crc.clone(), self.reservation.memory())
    }

    fn build(
        bytes: Bytes,
        compressed: Option<Box<Compression>>,
        crc: OnceLock<u32>,
        memory: &Memory,
    ) -> Arc<Blob> {
        let overhead = size_of::<Blob>() + compressed.as_deref().map_or(0, size_of_val);
        let reservation = memory.reserve(bytes.len() + overhead);
        Arc::new(Blob { bytes, compressed, written_at: WrittenAt::default(), crc, reservation })
    }

    /// The length of the content.
    pub(crate) fn len(&self) -> usize {
        self.compressed.as_ref().map_or(self.bytes.len(), |compressed| compressed.large.len as usize)
    }

    /// The number of the dictionary of a moved value; 0 for none.
    pub(crate) fn dictionary(&self) -> u8 {
        self.compressed.as_ref().map_or(0, |compressed| compressed.large.dictionary)
    }

    /// The bytes that it holds in memory.
    pub(crate) fn held_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// CRC-32C of the content.
    pub(crate) fn crc(&self) -> u32 {
        // Avoids `get_or_init`, which would make one thread wait for another.
        self.crc.get().copied().unwrap_or_else(|| {
            let crc = crc32c::crc32c(&self.bytes);
            let _ = self.crc.set(crc);
            crc
        })
    }

    /// The key or value itself. Errors: Corrupt.
    pub(crate) fn content(&self, source: &Source) -> Result<Value<'static>, StoreError> {
        match &self.compressed {
            Some(compressed) => source.decompress(&compressed.large, &self.bytes),
            None => Ok(Value::Shared(self.bytes.clone())),
        }
    }

    /// Returns the bytes that the file stores, and their reference without a valid location.
    pub(crate) fn stored_form(&self, part: CellPart, compressor: &mut Compressor) -> (Bytes, LargeRef) {
        let content = match self.compressed.as_deref() {
            None => self.bytes.clone(),
            Some(Compression { large, dictionary })
                if compressor.would_use(dictionary.as_ref(), self.len()) =>
            {
                return (self.bytes.clone(), *large);
            }
            Some(Compression { large, dictionary }) => {
                match decompress(&self.bytes, self.len(), dictionary.as_deref()) {
                    Some(content) if crc32c::crc32c(&content) == large.crc => content.into(),
                    // The value stays as damaged as it was, so that the scrub finds it and a peer repairs it.
                    _ => return (self.bytes.clone(), *large),
                }
            }
        };

        let dictionary = compressor.dictionary_for(content.len());
        let compressed = if part == CellPart::Value { compressor.compress(&content) } else { None };
        let stored = compressed.map_or(content, Bytes::copy_from_slice);
        let bytes = |len| u32::try_from(len).expect("the store bounds the length of keys and values");
        let large = LargeRef {
            extent: Extent::run(0, 0),
            at: 0,
            dictionary: compressed.map_or(0, |_| dictionary),
            stored: bytes(stored.len()),
            stored_crc: stored_checksum(&stored, compressed.map_or_else(|| self.crc(), crc32c::crc32c)),
            len: bytes(self.len()),
            crc: self.crc(),
        };
        (stored, large)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value() -> Vec<u8> {
        b"the same again and again, ".repeat(100)
    }

    /// Both have the same number, so that only their identity tells them apart.
    fn dictionaries() -> [Arc<Dictionary>; 2] {
        [value(), vec![2; 100]].map(|bytes| Arc::new(Dictionary::new(1, bytes, 0).unwrap()))
    }

    fn stored(blob: &Blob, enabled: bool, dictionary: &Arc<Dictionary>) -> (Bytes, LargeRef) {
        let mut compressor = Compressor::new(enabled);
        compressor.set_dictionary(Some(dictionary.clone()));
        blob.stored_form(CellPart::Value, &mut compressor)
    }

    #[test]
    fn a_moved_value_is_compressed_again_only_for_another_dictionary() {
        let ([first, second], memory) = (dictionaries(), Memory::default());
        let (bytes, large) = stored(&Blob::new(value().into(), &memory), true, &first);
        let blob = Blob::moved(&bytes, large, Some(first.clone()), &memory).unwritten_copy();
        assert_eq!((blob.len(), blob.crc()), (value().len(), crc32c::crc32c(&value())));
        assert!(memory.bytes() < value().len() / 4, "it stays compressed");

        assert_eq!(stored(&blob, true, &first).0.as_ptr(), blob.bytes.as_ptr());
        assert_eq!(decompress(&stored(&blob, true, &second).0, blob.len(), Some(&second)), Some(value()));
        assert_eq!(stored(&blob, false, &first).0, value());
    }

    #[test]
    fn a_moved_value_that_decompresses_wrongly_gets_no_new_checksums() {
        let ([first, second], memory) = (dictionaries(), Memory::default());
        let (bytes, large) = stored(&Blob::new(value().into(), &memory), true, &first);
        for wrong in [LargeRef { crc: !large.crc, ..large }, LargeRef { len: large.len + 1, ..large }] {
            let blob = Blob::moved(&bytes, wrong, Some(first.clone()), &memory);
            for enabled in [true, false] {
                assert_eq!(stored(&blob, enabled, &second), (bytes.clone(), wrong));
            }
        }
    }
}
