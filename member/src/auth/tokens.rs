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

use super::passwords::random;
use crate::status::Status;

const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
const RANDOM_LETTERS: usize = 16;
/// The maximum number of tokens.
const TOKENS_MAX: usize = 1 << 20;

/// The valid tokens.
pub struct Tokens {
    ttl: Duration,
    held: Mutex<Held>,
    /// Members that run an older build.
    older_builds: Mutex<BTreeSet<u64>>,
}

#[derive(Default)]
struct Held {
    of: HashMap<Arc<str>, Token>,
    /// When to check each token for its expiry; one entry per token, in order.
    looks: VecDeque<(Duration, Arc<str>)>,
}

struct Token {
    user: Arc<str>,
    until: Duration,
}

impl fmt::Debug for Tokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tokens").field("held", &self.held().of.len()).finish_non_exhaustive()
    }
}

/// Generates the random part of a new token.
pub fn letters() -> Result<String, Status> {
    let mut text = String::with_capacity(RANDOM_LETTERS);
    while text.len() < RANDOM_LETTERS {
        // Larger bytes are dropped, because they would make some letters more likely than others.
        let fair = |byte: &u8| usize::from(*byte) < 256 / LETTERS.len() * LETTERS.len();
        let drawn = random::<{ 2 * RANDOM_LETTERS }>()?;
        let drawn =
            drawn.iter().filter(|byte| fair(byte)).map(|byte| LETTERS[usize::from(*byte) % LETTERS.len()]);
        text.extend(drawn.take(RANDOM_LETTERS - text.len()).map(char::from));
    }
    Ok(text)
}

/// The token of a login, from its random part and the index of its entry.
pub fn token(letters: &str, login: u64) -> String {
    format!("{letters}.{}", login.saturating_sub(1))
}

/// The same token in the format of older builds.
pub fn token_of_older_builds(letters: &str, login: u64) -> String {
    format!("{letters}.{login}")
}

/// Converts a token from the format of older builds.
fn from_older_build(text: &str) -> Option<String> {
    let (letters, _) = text.split_once('.')?;
    Some(token(letters, index_of(text)?))
}

/// The raft index at the end of a token.
pub fn index_of(token: &str) -> Option<u64> {
    let (_, index) = token.split_once('.')?;
    index.parse().ok()
}

impl Tokens {
    /// Creates an empty table. Tokens expire `ttl` after their last use.
    pub fn new(ttl: Duration) -> Tokens {
        Tokens { ttl, held: Mutex::default(), older_builds: Mutex::default() }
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

    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().expect("no holder of this lock panics")
    }

    /// Adds the token of a login.
    pub fn assign(&self, token: &str, user: &str, now: Duration) {
        let mut held = self.held();
        held.forget_old(now, self.ttl);
        if held.of.len() >= TOKENS_MAX {
            held.forget(user);
        }
        let (token, until): (Arc<str>, _) = (token.into(), now + self.ttl);
        held.of.insert(Arc::clone(&token), Token { user: user.into(), until });
        held.looks.push_back((until, token));
    }

    /// The user of a token. Extends the token's lifetime.
    pub fn user(&self, token: &str, now: Duration) -> Option<Arc<str>> {
        let mut held = self.held();
        let from_older = if held.of.contains_key(token) { None } else { from_older_build(token) };
        let known = held.of.get_mut(from_older.as_deref().unwrap_or(token));
        let known = known.filter(|known| now < known.until)?;
        known.until = now + self.ttl;
        Some(Arc::clone(&known.user))
    }

    /// Invalidates all tokens of a user.
    pub fn forget(&self, user: &str) {
        self.held().forget(user);
    }

    /// Invalidates all tokens.
    pub fn clear(&self) {
        *self.held() = Held::default();
    }
}

impl Held {
    fn forget(&mut self, user: &str) {
        self.of.retain(|_, known| *known.user != *user);
    }

    /// Removes expired tokens. Each token is checked once per lifetime, so the cost per login is constant on average.
    fn forget_old(&mut self, now: Duration, ttl: Duration) {
        while let Some((look, _)) = self.looks.front()
            && *look <= now
        {
            let Some((_, token)) = self.looks.pop_front() else { return };
            match self.of.get(&token) {
                Some(known) if now < known.until => self.looks.push_back((now + ttl, token)),
                _ => drop(self.of.remove(&token)),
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
    fn a6_a_token_lives_on_while_it_is_used() {
        let tokens = Tokens::new(at(300));
        tokens.assign("a.1", "u", at(0));
        assert_eq!(tokens.user("a.1", at(299)).as_deref(), Some("u"));
        assert_eq!(tokens.user("a.1", at(598)).as_deref(), Some("u"));
        assert_eq!(tokens.user("a.1", at(898)), None);
        assert_eq!(tokens.user("a.3", at(0)), None);
        tokens.assign("b.2", "u", at(1000));
        tokens.assign("c.3", "v", at(1000));
        assert_eq!(tokens.held().of.len(), 2, "what is over is forgotten");
        tokens.forget("u");
        assert_eq!(
            (tokens.user("b.2", at(1000)), tokens.user("c.3", at(1000)).as_deref()),
            (None, Some("v"))
        );
        for n in 0..10_000 {
            tokens.assign(&format!("d.{n}"), "v", at(2000 + n));
        }
        let held = tokens.held();
        assert!(held.of.len() < 700 && held.looks.len() < 700, "{} {}", held.of.len(), held.looks.len());
    }

    #[test]
    fn a6_tokens_of_older_builds_are_known_too() {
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
    fn a6_the_random_part_has_sixteen_letters() {
        let mut seen = [false; 256];
        for _ in 0..200 {
            let text = letters().unwrap();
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
