//! Parses recipients and identities. Any string may be a secret key, so no error repeats one.
// age deprecates X25519 in favour of post-quantum keys, which the `age` of most distributions cannot read yet.
#![allow(deprecated)]

use std::fmt;
use std::sync::Arc;

use age::{Identity, IdentityFile, Recipient, pq, x25519};
use age_core::format::Stanza;
use age_core::primitives::bech32_decode;
use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;

/// Keeps the header of every piece well below what a reader accepts.
const RECIPIENTS_MAX: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PublicKey {
    Classic(x25519::Recipient),
    PostQuantum(Box<pq::Recipient>),
}

/// The public keys to which files are encrypted. There is at least one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recipients {
    keys: Arc<[PublicKey]>,
    id: u32,
}

impl Recipients {
    /// Parses public keys. Their order, case and repetitions do not matter.
    ///
    /// # Errors
    /// What is wrong, to follow the name of a flag.
    pub fn parse(strings: &[impl AsRef<str>]) -> Result<Recipients, String> {
        let mut strings: Vec<_> = strings.iter().map(|key| key.as_ref().trim().to_lowercase()).collect();
        strings.sort();
        strings.dedup();
        if !(1..=RECIPIENTS_MAX).contains(&strings.len()) {
            return Err(format!("it needs 1 to {RECIPIENTS_MAX} public keys, but has {}", strings.len()));
        }

        let keys = strings.iter().map(|key| parse_public_key(key)).collect::<Result<Arc<[_]>, _>>()?;
        let classic = keys.iter().filter(|key| matches!(key, PublicKey::Classic(_))).count();
        if classic != 0 && classic != keys.len() {
            return Err("age does not mix post-quantum keys (age1pq1...) with others".to_owned());
        }
        Ok(Recipients { keys, id: crc32c::crc32c(strings.join(",").as_bytes()) })
    }

    /// Tells this set from others. It is part of the name of each piece.
    pub fn id(&self) -> u32 {
        self.id
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &dyn Recipient> {
        self.keys.iter().map(|key| match key {
            PublicKey::Classic(key) => key as &dyn Recipient,
            PublicKey::PostQuantum(key) => &**key,
        })
    }
}

pub(super) fn parse_public_key(key: &str) -> Result<PublicKey, &'static str> {
    if key.starts_with("age-secret-key-") {
        return Err("that is a secret key; give its public key, which 'age-keygen -y FILE' prints");
    }
    let classic = key.parse().ok().filter(|_| !has_low_order(key)).map(PublicKey::Classic);
    classic
        .or_else(|| key.parse().ok().map(|key| PublicKey::PostQuantum(Box::new(key))))
        .ok_or("expected a public key like age1..., as 'age-keygen -y FILE' prints it; SSH keys do not work")
}

/// Whether an X25519 key is one of the few, such as all zeros, for which age panics when it encrypts. When it
/// decrypts, it returns an error for the same keys.
fn has_low_order(key: &str) -> bool {
    let bytes = bech32_decode(key, drop, |_| Ok(()), |_, bytes| Ok(bytes.collect::<Vec<u8>>()));
    let args = vec![STANDARD_NO_PAD.encode(bytes.unwrap_or_default())];
    let stanza = Stanza { tag: "X25519".to_owned(), args, body: vec![0; 32] };
    x25519::Identity::generate().unwrap_stanza(&stanza).is_some()
}

/// The secret keys with which files are decrypted. There may be none.
#[derive(Clone, Default)]
pub struct Identities(Vec<Arc<dyn Identity + Send + Sync>>);

impl Identities {
    /// Adds the keys of a file that `age-keygen` has written.
    ///
    /// # Errors
    /// What is wrong, to follow the name of the file.
    pub fn add(&mut self, file: &[u8]) -> Result<(), String> {
        if is_encrypted(file) {
            return Err("it is encrypted; decrypt it first, as in --identity <(age -d FILE)".to_owned());
        }

        let file = String::from_utf8_lossy(file);
        let lines: Vec<_> = file.trim_start_matches('\u{feff}').lines().map(str::trim).collect();
        let expected = "expected lines like AGE-SECRET-KEY-1..., as age-keygen writes them";
        let parsed = IdentityFile::from_buffer(lines.join("\n").as_bytes());
        let parsed = parsed.map_err(|error| format!("{error}; {expected}"))?;
        let keys = parsed.into_identities().map_err(|error| error.to_string())?;
        if keys.is_empty() {
            return Err(format!("it has no key; {expected}"));
        }

        self.0.extend(keys.into_iter().map(Arc::from));
        Ok(())
    }

    /// Whether there is no key.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &dyn Identity> {
        self.0.iter().map(|key| &**key as &dyn Identity)
    }
}

impl fmt::Debug for Identities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} identities", self.0.len())
    }
}

/// Whether a file that begins with these bytes is in the age format, binary or armored.
pub fn is_encrypted(start: &[u8]) -> bool {
    start.starts_with(b"age-encryption.org/") || start.starts_with(b"-----BEGIN AGE ENCRYPTED FILE-----")
}
