//! Encryption of pieces and snapshots in the age format. All cryptography is the `age` crate's.
//!
//! A member has only recipients, which are public keys. So it cannot read what it has written, and relies on the
//! [`Summary`] in each piece's header instead.

mod keys;
mod piece;
mod recipient_files;
mod stream;
mod summary;
#[cfg(test)]
mod tests;

pub use self::keys::{Identities, Recipients, is_encrypted};
pub use self::piece::Decrypting;
pub(crate) use self::piece::{encrypt_piece, read_summary};
pub use self::stream::{DecryptError, Encrypter};
pub(crate) use self::summary::{KeyCount, RequestId, Summary};
