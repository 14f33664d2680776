//! The simple tokens of a member, within a bounded memory.
//!
//! Every member learns every token from the log, so none can refuse one. Instead, the user with the most tokens loses
//! those that were not used for the longest time. That is an early expiry, after which a client logs in again.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use trilith_rpc::pool::{Pool, Reservation};

/// The memory of a token, measured as the growth of the resident set.
const TOKEN_BYTES: usize = 256;
/// The number of tokens if memory is plentiful.
const TOKENS_MAX: usize = 1 << 20;
/// The time between two searches for expired tokens.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The most unexpired tokens that one sweep removes, which takes a few milliseconds.
const SWEEP_TOKENS_MAX: usize = 20_000;

/// The tokens of one user, each with its expiry when it was queued. A use changes only [`Token::expiry`], and the
/// entry moves when it has reached the front.
type Queue = BTreeSet<(Duration, Arc<str>)>;

#[derive(Default)]
pub(super) struct TokenTable {
    /// Hashed, so that the time of a lookup does not tell how much of a guessed token is right.
    by_token: HashMap<Arc<str>, Token>,
    /// Has each token once.
    by_user: BTreeMap<Arc<str>, Queue>,
    memory: Option<(Arc<Pool>, Reservation)>,
    next_sweep: Duration,
    /// Whether tokens have expired early since the table was last half empty. Only the first time is logged.
    has_overflowed: bool,
}

pub(super) struct Token {
    pub(super) user: Arc<str>,
    pub(super) expiry: Duration,
}

impl TokenTable {
    pub(super) fn charge_to(&mut self, pool: &Arc<Pool>) {
        self.memory = Some((Arc::clone(pool), pool.charge(self.len() * TOKEN_BYTES)));
    }

    pub(super) fn len(&self) -> usize {
        self.by_token.len()
    }

    pub(super) fn get_mut(&mut self, token: &str) -> Option<&mut Token> {
        self.by_token.get_mut(token)
    }

    pub(super) fn insert(&mut self, token: &str, user: &str, expiry: Duration) {
        // An entry is applied again after a rollback.
        if self.by_token.contains_key(token) {
            return;
        }

        if self.len() >= self.capacity() {
            self.remove_from_largest_user(1);
        }

        let token: Arc<str> = token.into();
        let user =
            self.by_user.get_key_value(user).map_or_else(|| user.into(), |(known, _)| Arc::clone(known));
        self.by_user.entry(Arc::clone(&user)).or_default().insert((expiry, Arc::clone(&token)));
        self.by_token.insert(token, Token { user, expiry });
        self.update_charge();
    }

    /// Tokens may take half as much as is free, and a small part of the pool however much other holders have.
    fn capacity(&self) -> usize {
        let Some((pool, _)) = &self.memory else { return TOKENS_MAX };
        let bytes = (pool.headroom() / 2).max(pool.limit() / 32);
        TOKENS_MAX.min(bytes / TOKEN_BYTES)
    }

    fn remove_from_largest_user(&mut self, count: usize) {
        let Some((user, queue)) = self.by_user.iter_mut().max_by_key(|(_, queue)| queue.len()) else {
            return;
        };
        if !std::mem::replace(&mut self.has_overflowed, true) {
            log::warn!(user = &**user, tokens = queue.len();
                "a user has too many tokens, so its unused ones expire early; make its clients reuse their tokens");
        }
        // After half of them, another user may have more.
        for _ in 0..count.min(queue.len().div_ceil(2)) {
            remove_first(&mut self.by_token, queue, Duration::MAX);
        }
    }

    pub(super) fn remove_expired(&mut self, now: Duration) {
        if now < self.next_sweep {
            return;
        }
        self.next_sweep = now + SWEEP_INTERVAL;

        self.by_user.retain(|_, queue| {
            while remove_first(&mut self.by_token, queue, now) {}
            !queue.is_empty()
        });
        self.update_charge();

        // Other holders may have grown.
        if self.len() > self.capacity() {
            self.remove_from_largest_user(SWEEP_TOKENS_MAX.min(self.len() - self.capacity()));
            self.update_charge();
        }
        self.has_overflowed &= self.len() > self.capacity() / 2;
    }

    pub(super) fn remove_user(&mut self, user: &str) {
        for (_, token) in self.by_user.remove(user).unwrap_or_default() {
            self.by_token.remove(&token);
        }
        self.update_charge();
    }

    pub(super) fn clear(&mut self) {
        self.by_token.clear();
        self.by_user.clear();
        self.update_charge();
    }

    fn update_charge(&mut self) {
        if self.len() < self.by_token.capacity() / 8 {
            self.by_token.shrink_to(2 * self.len());
        }
        if let Some((_, memory)) = &mut self.memory {
            memory.resize(self.by_token.len() * TOKEN_BYTES);
        }
    }
}

/// Removes the token of a queue that expires first, if it does so by `deadline`. Returns whether there was one.
fn remove_first(tokens: &mut HashMap<Arc<str>, Token>, queue: &mut Queue, deadline: Duration) -> bool {
    while queue.first().is_some_and(|(queued, _)| *queued <= deadline)
        && let Some((queued, token)) = queue.pop_first()
    {
        let expiry = tokens[&token].expiry;
        if expiry <= queued {
            tokens.remove(&token);
            return true;
        }
        queue.insert((expiry, token));
    }
    false
}
