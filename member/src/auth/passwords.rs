//! Verifies passwords and hashes new ones with bcrypt, without delaying other requests.
//!
//! bcrypt takes tens of milliseconds by design. So only a few hashes are computed at a time, to leave processors to
//! the core; further requests wait in a queue. Passwords that were verified recently are cached, so frequent logins of
//! the same user are cheap.
//!
//! The cache holds a keyed hash (HMAC) over the stored hash and the password. Its key is random and never leaves this
//! process. An entry expires after a few minutes, and is valid only for the same stored hash, so a changed password
//! takes effect at once. A wrong password always costs a full bcrypt computation.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA256, digest};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use tokio::sync::Semaphore;

use super::bcrypt;
use crate::blocking;
use crate::runtime::Runtime;
use crate::status::{Code, Status};

/// How long a verified password stays in the cache.
const KNOWN_FOR: Duration = Duration::from_secs(300);
/// The number of users in the cache.
const KNOWN_MAX: usize = 4096;

const TOO_LONG: Status = Status::new(Code::Unknown, "bcrypt: password length exceeds 72 bytes");

/// Verifies and hashes passwords.
pub struct Passwords {
    runtime: &'static dyn Runtime,
    cost: u32,
    turns: Semaphore,
    key: hmac::Key,
    known: Mutex<HashMap<String, Known>>,
}

struct Known {
    code: hmac::Tag,
    until: Duration,
}

impl fmt::Debug for Passwords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Passwords").field("cost", &self.cost).finish_non_exhaustive()
    }
}

/// Cryptographically secure random bytes.
pub(super) fn random<const N: usize>() -> Result<[u8; N], Status> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| Status::internal("the system has no random numbers"))?;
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
            turns: Semaphore::new((cores / 2).max(1)),
            key: key.expect("a process that cannot get random numbers from the system cannot start"),
            known: Mutex::default(),
        }
    }

    fn known(&self) -> MutexGuard<'_, HashMap<String, Known>> {
        self.known.lock().expect("no holder of this lock panics")
    }

    /// Runs a bcrypt computation on a thread that may block, once a slot is free.
    async fn in_turn<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let _turn = self.turns.acquire().await.map_err(Status::internal)?;
        blocking::run(self.runtime, move || Ok(work())).await
    }

    /// Hashes a new password, in the format that entries of the log have.
    pub async fn hash(&self, password: String) -> Result<String, Status> {
        if password.len() > bcrypt::PASSWORD_BYTES_MAX {
            return Err(TOO_LONG);
        }
        let (cost, salt) = (self.cost, random()?);
        self.in_turn(move || STANDARD.encode(bcrypt::hash(password.as_bytes(), cost, salt))).await
    }

    /// Whether a user's password matches the stored `hash`.
    pub async fn is_right(
        &self,
        user: &str,
        password: &str,
        hash: &[u8],
        now: Duration,
    ) -> Result<bool, Status> {
        let said = [&hash.len().to_be_bytes(), hash, password.as_bytes()].concat();
        let known = self.known().get(user).filter(|known| now < known.until).map(|known| known.code);
        if known.is_some_and(|code| hmac::verify(&self.key, &said, code.as_ref()).is_ok()) {
            return Ok(true);
        }
        let (password, hash) = (password.to_owned(), hash.to_owned());
        let right = self.in_turn(move || bcrypt::is_of(password.as_bytes(), &hash)).await?;
        if right {
            let code = hmac::sign(&self.key, &said);
            let mut known = self.known();
            if known.len() >= KNOWN_MAX {
                known.clear();
            }
            known.insert(user.to_owned(), Known { code, until: now + KNOWN_FOR });
        }
        Ok(right)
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
    use super::*;
    use crate::runtime::Inline;

    fn run<F: Future>(call: F) -> F::Output {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(call)
    }

    #[test]
    fn a_right_password_is_known_for_a_while_and_for_one_hash() {
        let passwords = Passwords::new(4, &Inline);
        let hash = |password: &str| {
            let hashed = run(passwords.hash(password.to_owned())).unwrap();
            stored("", &hashed, 0).unwrap()
        };
        let (old, new) = (hash("old"), hash("new"));
        let right = |password: &str, hash: &[u8], secs| {
            run(passwords.is_right("u", password, hash, Duration::from_secs(secs))).unwrap()
        };
        assert!(!right("new", &old, 0) && passwords.known().is_empty(), "only what is right is remembered");
        assert!(right("old", &old, 0));
        let code = passwords.known()["u"].code;
        // A changed hash would show up here if bcrypt were asked again.
        assert!(right("old", &old, 299) && passwords.known()["u"].until == KNOWN_FOR);
        assert!(!right("old", &new, 1), "the password was changed");
        assert!(!right("ol", &old, 1) && !right("", &old, 1));
        assert!(right("old", &old, 300) && passwords.known()["u"].until == 2 * KNOWN_FOR);
        assert!(right("new", &new, 301) && passwords.known()["u"].code.as_ref() != code.as_ref());
    }

    #[test]
    fn a10_entries_of_old_versions_are_hashed_alike_everywhere() {
        let first = stored("plain", "", 7).unwrap();
        assert_eq!(stored("plain", "", 7), Some(first.clone()));
        assert_ne!(stored("plain", "", 8), Some(first.clone()));
        assert!(bcrypt::is_of(b"plain", &first));
        assert_eq!(stored("", "no base64!", 7), None);
        let long = run(Passwords::new(4, &Inline).hash("x".repeat(73)));
        assert_eq!(long, Err(TOO_LONG));
    }
}
