//! Verifies passwords and hashes new ones with bcrypt, without delaying other requests.
//!
//! bcrypt takes tens of milliseconds by design. So only a few hashes are computed at a time, to leave processors to
//! the core; further requests wait, and connections take turns. Passwords that were verified recently are cached, so
//! frequent logins of the same user are cheap.
//!
//! The cache holds a keyed hash (HMAC) over the stored hash and the password. Its key is random and never leaves this
//! process. An entry expires after a few minutes, and is valid only for the same stored hash, so a changed password
//! takes effect at once. A wrong password always costs a full bcrypt computation.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA256, digest};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use trilith_rpc::blocking;
use trilith_rpc::pool::Pool;
use trilith_rpc::runtime::Runtime;
use trilith_rpc::status::{Code, Status};

use super::bcrypt;

/// How long a verified password stays in the cache.
const CACHE_TTL: Duration = Duration::from_secs(300);
/// The number of users in the cache.
const CACHED_USERS_MAX: usize = 4096;

const TOO_LONG: Status = Status::new(Code::Unknown, "bcrypt: password length exceeds 72 bytes");

/// Verifies and hashes passwords.
pub struct Passwords {
    runtime: &'static dyn Runtime,
    cost: u32,
    slots: Arc<Pool>,
    key: hmac::Key,
    cache: Mutex<HashMap<String, CacheEntry>>,
}

struct CacheEntry {
    tag: hmac::Tag,
    expiry: Duration,
}

impl fmt::Debug for Passwords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Passwords").field("cost", &self.cost).finish_non_exhaustive()
    }
}

/// Cryptographically secure random bytes.
pub(super) fn random<const N: usize>() -> Result<[u8; N], Status> {
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| Status::internal("the system's random number generator failed"))?;
    Ok(bytes)
}

impl Passwords {
    /// Creates a verifier that hashes new passwords with this cost.
    pub fn new(cost: u32, runtime: &'static dyn Runtime) -> Passwords {
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get());
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new());
        Passwords {
            runtime,
            cost: if bcrypt::COSTS.contains(&cost) { cost } else { bcrypt::DEFAULT_COST },
            slots: Pool::new((cores / 2).max(1)),
            key: key.expect("the system's random number generator is available"),
            cache: Mutex::default(),
        }
    }

    fn cache(&self) -> MutexGuard<'_, HashMap<String, CacheEntry>> {
        self.cache.lock().expect("no holder of this lock panics")
    }

    /// Runs a bcrypt computation on a thread that may block, once a slot is free.
    async fn run_bcrypt<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let slot = self.slots.reserve(1).await;
        blocking::run(self.runtime, move || {
            // The computation keeps its slot even if the caller stops waiting.
            let _slot = slot;
            Ok(work())
        })
        .await
    }

    /// Hashes a new password, in the format that entries of the log have.
    pub async fn hash(&self, password: String) -> Result<String, Status> {
        if password.len() > bcrypt::PASSWORD_BYTES_MAX {
            return Err(TOO_LONG);
        }
        let (cost, salt) = (self.cost, random()?);
        self.run_bcrypt(move || STANDARD.encode(bcrypt::hash(password.as_bytes(), cost, salt))).await
    }

    /// Whether a user's password matches the stored `hash`.
    pub async fn verify(
        &self,
        user: &str,
        password: &str,
        hash: &[u8],
        now: Duration,
    ) -> Result<bool, Status> {
        // The length keeps two different pairs of hash and password from giving the same message.
        let message = [&hash.len().to_be_bytes(), hash, password.as_bytes()].concat();
        let cached = self.cache().get(user).filter(|entry| now < entry.expiry).map(|entry| entry.tag);
        if cached.is_some_and(|tag| hmac::verify(&self.key, &message, tag.as_ref()).is_ok()) {
            return Ok(true);
        }

        let (password, hash) = (password.to_owned(), hash.to_owned());
        let matches = self.run_bcrypt(move || bcrypt::verify(password.as_bytes(), &hash)).await?;

        if matches {
            let tag = hmac::sign(&self.key, &message);
            let mut cache = self.cache();
            if cache.len() >= CACHED_USERS_MAX {
                cache.clear();
            }
            cache.insert(user.to_owned(), CacheEntry { tag, expiry: now + CACHE_TTL });
        }
        Ok(matches)
    }
}

/// The password record to store for an entry. Entries have the hash of a password, except for those of etcd before
/// 3.5, which have the password itself. This function hashes those with a salt derived from the entry, so that all
/// members store the same. None if the hash is malformed.
pub fn stored(password: &str, hashed: &str, entry: u64) -> Option<Vec<u8>> {
    if !password.is_empty() && hashed.is_empty() {
        let digest = digest(&SHA256, &[&entry.to_be_bytes(), password.as_bytes()].concat());
        let salt = std::array::from_fn(|i| digest.as_ref()[i]);
        return Some(bcrypt::hash(password.as_bytes(), bcrypt::DEFAULT_COST, salt).into_bytes());
    }
    STANDARD.decode(hashed).ok()
}

#[cfg(test)]
mod tests {
    use trilith_rpc::runtime::Inline;

    use super::*;

    fn run<F: Future>(call: F) -> F::Output {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(call)
    }

    #[test]
    fn cached_passwords_expire_and_are_tied_to_one_hash() {
        let passwords = Passwords::new(4, &Inline);
        let hash = |password: &str| {
            let hashed = run(passwords.hash(password.to_owned())).unwrap();
            stored("", &hashed, 0).unwrap()
        };
        let (old, new) = (hash("old"), hash("new"));
        let matches = |password: &str, hash: &[u8], secs| {
            run(passwords.verify("u", password, hash, Duration::from_secs(secs))).unwrap()
        };
        assert!(!matches("new", &old, 0) && passwords.cache().is_empty(), "wrong passwords are not cached");
        assert!(matches("old", &old, 0));
        let tag = passwords.cache()["u"].tag;
        // A cache miss would have extended the expiry.
        assert!(matches("old", &old, 299) && passwords.cache()["u"].expiry == CACHE_TTL);
        assert!(!matches("old", &new, 1), "the password was changed");
        assert!(!matches("ol", &old, 1) && !matches("", &old, 1));
        assert!(matches("old", &old, 300) && passwords.cache()["u"].expiry == 2 * CACHE_TTL);
        assert!(matches("new", &new, 301) && passwords.cache()["u"].tag.as_ref() != tag.as_ref());
    }

    #[test]
    fn a10_plaintext_entries_are_hashed_deterministically() {
        let first = stored("plain", "", 7).unwrap();
        assert_eq!(stored("plain", "", 7), Some(first.clone()));
        assert_ne!(stored("plain", "", 8), Some(first.clone()));
        assert!(bcrypt::verify(b"plain", &first));
        assert_eq!(stored("", "no base64!", 7), None);
        let long = run(Passwords::new(4, &Inline).hash("x".repeat(73)));
        assert_eq!(long, Err(TOO_LONG));
    }
}
