//! Authentication: identifies callers by tokens, passwords and client certificates.
//!
//! Users' permissions are part of the replicated store and live in `apply::auth`. This module holds what each member
//! keeps for itself: the tokens in use, the keys that sign tokens, and recently verified passwords. Applied entries
//! update this state but must never depend on it, because it differs between members.

mod bcrypt;
pub mod passwords;
mod token_table;
pub mod tokens;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use trilith_rpc::runtime::Runtime;
use trilith_rpc::status::Status;

use passwords::Passwords;
use tokens::Tokens;

pub use bcrypt::{COSTS as BCRYPT_COSTS, DEFAULT_COST as BCRYPT_DEFAULT_COST};
pub use trilith_rpc::credentials::Caller;

/// The user on whose behalf a request is made. The header of each entry contains it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Identity {
    /// The user's name; empty without authentication.
    pub user: String,
    /// The auth revision at which the user was authenticated; 0 without authentication.
    pub revision: u64,
}

/// The values of --auth-token, --auth-token-ttl and --bcrypt-cost.
#[derive(Debug, Clone)]
pub struct Options {
    /// The kind of tokens.
    pub provider: Provider,
    /// How long a simple token remains valid after its last use.
    pub token_ttl: Duration,
    /// The bcrypt cost for new passwords.
    pub bcrypt_cost: u32,
}

/// The kinds of tokens.
#[derive(Debug, Clone)]
pub enum Provider {
    /// Random tokens, which every member stores in memory.
    Simple,
    /// Signed JSON Web Tokens, which no member has to store.
    Jwt(Arc<dyn SignedTokens>),
    /// No tokens: only client certificates identify callers.
    Disabled,
}

/// Issues and verifies signed tokens. The embedding supplies it, because it needs key files and the wall clock.
pub trait SignedTokens: fmt::Debug + Send + Sync {
    /// Issues a token for a user whose password was correct at this auth revision. Signing can take several
    /// milliseconds.
    fn sign(&self, user: &str, revision: u64) -> Result<String, Status>;

    /// Verifies a token and returns its user. None if it is invalid or has expired.
    fn identity(&self, token: &str) -> Option<Identity>;

    /// Like [`SignedTokens::identity`], with the reason for a refusal.
    fn verify(&self, token: &str) -> Result<Identity, &'static str> {
        self.identity(token).ok_or("the token is invalid, or has expired")
    }
}

impl Default for Options {
    fn default() -> Options {
        Options {
            provider: Provider::Simple,
            token_ttl: Duration::from_secs(300),
            bcrypt_cost: bcrypt::DEFAULT_COST,
        }
    }
}

/// This member's state about users that have logged in.
#[derive(Debug)]
pub struct Logins {
    /// The kind of tokens.
    pub provider: Provider,
    /// The simple tokens in use.
    pub tokens: Tokens,
    /// Verifies passwords.
    pub passwords: Passwords,
}

impl Logins {
    /// Creates the state without any logins.
    pub fn new(options: Options, runtime: &'static dyn Runtime) -> Logins {
        Logins {
            provider: options.provider,
            tokens: Tokens::new(options.token_ttl),
            passwords: Passwords::new(options.bcrypt_cost, runtime),
        }
    }
}
