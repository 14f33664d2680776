//! Simple tokens: random strings that all members learn from the log, and that expire if unused.
//!
//! The entry of a login contains the random part. The index of the entry before it makes the token unique, as in etcd
//! 3.7.4. Older builds of this server, which report themselves as version 3.7.1, use the index of the login's own
//! entry instead. This build accepts both formats. While a member runs an older build, logins return the older format,
//! which all members accept.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use trilith_rpc::pool::Pool;
use trilith_rpc::status::Status;

use super::passwords::random;
use super::token_table::TokenTable;

const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
const RANDOM_LETTERS: usize = 16;

/// The simple tokens that this member accepts, each with its user and expiry.
pub struct Tokens {
    ttl: Duration,
    table: Mutex<TokenTable>,
    /// Members that run an older build.
    older_builds: Mutex<BTreeSet<u64>>,
}

impl fmt::Debug for Tokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tokens").field("count", &self.table().len()).finish_non_exhaustive()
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

    fn table(&self) -> MutexGuard<'_, TokenTable> {
        self.table.lock().expect("no holder of this lock panics")
    }

    /// Adds the token of a login.
    pub fn assign(&self, token: &str, user: &str, now: Duration) {
        let mut table = self.table();
        table.remove_expired(now);
        table.insert(token, user, now + self.ttl);
    }

    /// Counts the tokens as lasting memory of this pool, which then bounds their number.
    pub fn charge_to(&self, pool: &Arc<Pool>) {
        self.table().charge_to(pool);
    }

    /// Frees the memory of expired tokens.
    pub fn remove_expired(&self, now: Duration) {
        self.table().remove_expired(now);
    }

    /// The user of a token. Extends the token's lifetime.
    pub fn user(&self, token: &str, now: Duration) -> Option<Arc<str>> {
        let mut table = self.table();
        let from_older = if table.get_mut(token).is_some() { None } else { from_older_build(token) };
        let entry = table.get_mut(from_older.as_deref().unwrap_or(token));
        let entry = entry.filter(|entry| now < entry.expiry)?;
        entry.expiry = now + self.ttl;
        Some(Arc::clone(&entry.user))
    }

    /// Invalidates all tokens of a user.
    pub fn forget(&self, user: &str) {
        self.table().remove_user(user);
    }

    /// Invalidates all tokens.
    pub fn clear(&self) {
        self.table().clear();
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
        assert_eq!(tokens.table().len(), 2, "expired tokens are removed");
        tokens.forget("u");
        assert_eq!(
            (tokens.user("b.2", at(1000)), tokens.user("c.3", at(1000)).as_deref()),
            (None, Some("v"))
        );
        for n in 0..10_000 {
            tokens.assign(&format!("d.{n}"), "v", at(2000 + n));
        }
        assert_eq!(tokens.table().len(), 300);
    }

    #[test]
    fn the_user_with_the_most_tokens_loses_the_unused_ones() {
        let pool = Pool::new(1 << 20);
        let tokens = Tokens::new(at(300));
        tokens.charge_to(&pool);
        tokens.assign("idle.1", "modest", at(0));
        tokens.assign("busy.2", "greedy", at(0));

        for n in 0..10_000 {
            let now = Duration::from_millis(n);
            tokens.assign(&format!("t{n}.3"), "greedy", now);
            assert!(n % 1000 != 0 || tokens.user("busy.2", now).is_some(), "after {n} logins");
        }
        assert_eq!(pool.used(), pool.limit() / 8 * 3);
        let is_valid = |token| tokens.user(token, at(10)).is_some();
        assert_eq!(["idle.1", "t0.3", "t9999.3"].map(is_valid), [true, false, true]);

        tokens.remove_expired(at(310));
        assert_eq!(pool.used(), 0);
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
