//! Simple tokens: random strings that all members learn from the log, and that expire if unused.
//!
//! The entry of a login contains the random part. The index of the entry before it makes the token unique, as in etcd
//! 3.7.4. Older builds of this server, which report themselves as version 3.7.1, use the index of the login's own
//! entry instead. This build accepts both formats. While a member runs an older build, logins return the older format,
//! which all members accept. The number of tokens is bounded: if there are too many, the user who logs in loses all
//! earlier tokens.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use trilith_rpc::status::Status;

use super::passwords::random;

const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
const RANDOM_LETTERS: usize = 16;
/// The maximum number of tokens.
const TOKENS_MAX: usize = 1 << 20;

/// The simple tokens that this member accepts, each with its user and expiry.
pub struct Tokens {
    ttl: Duration,
    table: Mutex<Table>,
    /// Members that run an older build.
    older_builds: Mutex<BTreeSet<u64>>,
}

#[derive(Default)]
struct Table {
    by_token: HashMap<Arc<str>, Token>,
    /// When to check each token for its expiry; one entry per token, in order.
    expiry_checks: VecDeque<(Duration, Arc<str>)>,
}

struct Token {
    user: Arc<str>,
    expiry: Duration,
}

impl fmt::Debug for Tokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tokens").field("count", &self.table().by_token.len()).finish_non_exhaustive()
    }
}

/// Generates the random part of a new token.
pub fn random_prefix() -> Result<String, Status> {
    let mut text = String::with_capacity(RANDOM_LETTERS);
    while text.len() < RANDOM_LETTERS {
        // Larger bytes are dropped, because they would make some letters more likely than others.
        let unbiased = |byte: &u8| usize::from(*byte) < 256 / LETTERS.len() * LETTERS.len();
        let drawn = random::<{ 2 * RANDOM_LETTERS }>()?;
        let drawn = drawn
            .iter()
            .filter(|byte| unbiased(byte))
            .map(|byte| LETTERS[usize::from(*byte) % LETTERS.len()]);
        text.extend(drawn.take(RANDOM_LETTERS - text.len()).map(char::from));
    }
    Ok(text)
}

/// The token of a login, from its random part and the index of its entry.
pub fn token(prefix: &str, login: u64) -> String {
    format!("{prefix}.{}", login.saturating_sub(1))
}

/// The same token in the format of older builds.
pub fn token_of_older_builds(prefix: &str, login: u64) -> String {
    format!("{prefix}.{login}")
}

/// Converts a token from the format of older builds.
fn from_older_build(text: &str) -> Option<String> {
    let (prefix, _) = text.split_once('.')?;
    Some(token(prefix, index_of(text)?))
}

/// The raft index at the end of a token.
pub fn index_of(token: &str) -> Option<u64> {
    let (_, index) = token.split_once('.')?;
    index.parse().ok()
}

impl Tokens {
    /// Creates an empty table. Tokens expire `ttl` after their last use.
    pub fn new(ttl: Duration) -> Tokens {
        Tokens { ttl, table: Mutex::default(), older_builds: Mutex::default() }
    }

    /// Records whether a member runs an older build.
    pub fn set_older_build(&self, member: u64, older: bool) {
        let mut builds = self.older_builds();
        if older {
            builds.insert(member);
        } else {
            builds.remove(&member);
        }
    }

    /// The members that run an older build. Some may have left the cluster.
    pub fn older_builds(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.older_builds.lock().expect("no holder of this lock panics")
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().expect("no holder of this lock panics")
    }

    /// Adds the token of a login.
    pub fn assign(&self, token: &str, user: &str, now: Duration) {
        let mut table = self.table();
        table.remove_expired(now, self.ttl);
        if table.by_token.len() >= TOKENS_MAX {
            table.forget(user);
        }

        let (token, expiry): (Arc<str>, _) = (token.into(), now + self.ttl);
        table.by_token.insert(Arc::clone(&token), Token { user: user.into(), expiry });
        table.expiry_checks.push_back((expiry, token));
    }

    /// The user of a token. Extends the token's lifetime.
    pub fn user(&self, token: &str, now: Duration) -> Option<Arc<str>> {
        let mut table = self.table();
        let from_older = if table.by_token.contains_key(token) { None } else { from_older_build(token) };
        let entry = table.by_token.get_mut(from_older.as_deref().unwrap_or(token));
        let entry = entry.filter(|entry| now < entry.expiry)?;
        entry.expiry = now + self.ttl;
        Some(Arc::clone(&entry.user))
    }

    /// Invalidates all tokens of a user.
    pub fn forget(&self, user: &str) {
        self.table().forget(user);
    }

    /// Invalidates all tokens.
    pub fn clear(&self) {
        *self.table() = Table::default();
    }
}

impl Table {
    fn forget(&mut self, user: &str) {
        self.by_token.retain(|_, entry| *entry.user != *user);
    }

    /// Removes expired tokens. Each token is checked once per lifetime, so the cost per login is constant on average.
    fn remove_expired(&mut self, now: Duration, ttl: Duration) {
        while let Some((check_at, _)) = self.expiry_checks.front()
            && *check_at <= now
        {
            let Some((_, token)) = self.expiry_checks.pop_front() else { return };
            match self.by_token.get(&token) {
                Some(entry) if now < entry.expiry => self.expiry_checks.push_back((now + ttl, token)),
                _ => drop(self.by_token.remove(&token)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(secs: u64) -> Duration {
        Duration::from_secs(secs)
    }

    #[test]
    fn a6_using_a_token_extends_its_lifetime() {
        let tokens = Tokens::new(at(300));
        tokens.assign("a.1", "u", at(0));
        assert_eq!(tokens.user("a.1", at(299)).as_deref(), Some("u"));
        assert_eq!(tokens.user("a.1", at(598)).as_deref(), Some("u"));
        assert_eq!(tokens.user("a.1", at(898)), None);
        assert_eq!(tokens.user("a.3", at(0)), None);
        tokens.assign("b.2", "u", at(1000));
        tokens.assign("c.3", "v", at(1000));
        assert_eq!(tokens.table().by_token.len(), 2, "expired tokens are removed");
        tokens.forget("u");
        assert_eq!(
            (tokens.user("b.2", at(1000)), tokens.user("c.3", at(1000)).as_deref()),
            (None, Some("v"))
        );
        for n in 0..10_000 {
            tokens.assign(&format!("d.{n}"), "v", at(2000 + n));
        }
        let table = tokens.table();
        assert!(
            table.by_token.len() < 700 && table.expiry_checks.len() < 700,
            "{} {}",
            table.by_token.len(),
            table.expiry_checks.len()
        );
    }

    #[test]
    fn a6_tokens_of_older_builds_are_accepted() {
        let tokens = Tokens::new(at(300));
        let (ours, theirs) = (token("a", 8), token_of_older_builds("a", 8));
        assert_eq!((&*ours, &*theirs), ("a.7", "a.8"));
        tokens.assign(&ours, "u", at(0));
        for (text, user) in
            [(&*ours, Some("u")), (&*theirs, Some("u")), ("a.9", None), ("a", None), ("a.x", None)]
        {
            assert_eq!(tokens.user(text, at(1)).as_deref(), user, "{text}");
        }
        assert_eq!(from_older_build("a.0").as_deref(), Some("a.0"), "no login is at index 0");
    }

    #[test]
    fn a6_the_random_part_has_sixteen_random_prefix() {
        let mut seen = [false; 256];
        for _ in 0..200 {
            let text = random_prefix().unwrap();
            assert!(
                text.len() == RANDOM_LETTERS && text.bytes().all(|byte| LETTERS.contains(&byte)),
                "{text}"
            );
            text.bytes().for_each(|byte| seen[usize::from(byte)] = true);
        }
        assert_eq!(seen.iter().filter(|seen| **seen).count(), LETTERS.len());
        assert_eq!(
            (index_of("abc.12"), index_of("abc"), index_of("a.b"), index_of("a.1.2")),
            (Some(12), None, None, None)
        );
    }
}
