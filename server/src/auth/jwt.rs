//! JSON Web Tokens: signed tokens that contain the user's name and their own expiry.
//!
//! All signing methods of etcd are supported. No member stores tokens, so a single token cannot be revoked. It ends
//! when it expires. Since it contains the auth revision at which it was issued, it also ends with the next change of
//! users, roles or permissions. A cache of verified tokens avoids checking the signature in each call.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::alphabet::URL_SAFE;
use base64::engine::general_purpose::NO_PAD;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use serde::Serialize;
use trilith_rpc::status::{self, Status};
use trilith_state::auth::{Identity, SignedTokens};

use super::claims::{Claims, signing_method};
use super::keys::Key;

/// The size of the cache of verified tokens. A token of another issuer may list hundreds of groups.
const CACHE_BYTES_MAX: usize = 4 << 20;
/// What a cached token takes beside its strings, with the table's spare room.
const ENTRY_BYTES: usize = 256;

const BASE64: GeneralPurpose = GeneralPurpose::new(&URL_SAFE, LENIENT);
/// Some implementations set the unused bits of the last character.
const LENIENT: GeneralPurposeConfig = NO_PAD.with_decode_allow_trailing_bits(true);

/// Signs and verifies tokens.
pub(super) struct Jwt {
    method: String,
    key: Key,
    ttl: Duration,
    cache: Mutex<Cache>,
}

/// The tokens whose signature is valid.
#[derive(Default)]
struct Cache {
    claims: HashMap<Box<str>, Claims>,
    bytes: usize,
}

impl Cache {
    /// A full cache starts afresh.
    fn insert(&mut self, token: &str, user: &str, claims: Claims) {
        let bytes = ENTRY_BYTES + token.len() + user.len();
        if self.bytes + bytes > CACHE_BYTES_MAX {
            self.claims.clear();
            self.bytes = 0;
        }
        self.claims.insert(token.into(), claims);
        self.bytes += bytes;
    }
}

impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jwt").field("method", &self.method).field("ttl", &self.ttl).finish_non_exhaustive()
    }
}

#[derive(Serialize)]
struct Header<'h> {
    alg: &'h str,
    typ: &'h str,
}

/// The claims of a new token, in Go's order and with whole numbers.
#[derive(Serialize)]
struct NewClaims<'m> {
    exp: u64,
    revision: u64,
    username: &'m str,
}

/// Unix time in seconds.
fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

impl Jwt {
    /// Creates a signer whose tokens are valid for `ttl`.
    pub(super) fn new(method: String, key: Key, ttl: Duration) -> Arc<Jwt> {
        Arc::new(Jwt { method, key, ttl, cache: Mutex::default() })
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().expect("no holder of this lock panics")
    }

    fn sign_at(&self, user: &str, revision: u64, now: u64) -> Result<String, Status> {
        let claims = NewClaims { exp: now + self.ttl.as_secs(), revision, username: user };
        let json =
            |value: serde_json::Result<Vec<u8>>| BASE64.encode(value.expect("plain structs always encode"));
        let header = json(serde_json::to_vec(&Header { alg: &self.method, typ: "JWT" }));
        let mut token = format!("{header}.{}", json(serde_json::to_vec(&claims)));

        let signature = self.key.sign(token.as_bytes())?.ok_or(status::VERIFY_ONLY)?;
        token.push('.');
        BASE64.encode_string(signature, &mut token);
        Ok(token)
    }

    /// Returns the claims of a token that has a valid signature.
    fn signed_claims(&self, token: &str) -> Result<Claims, &'static str> {
        const MALFORMED: &str = "the token is not a JWT";
        let decode = |part: &str| BASE64.decode(part).map_err(|_| MALFORMED);
        let (signed, signature) = token.rsplit_once('.').ok_or(MALFORMED)?;
        let (header, claims) = signed.split_once('.').ok_or(MALFORMED)?;

        // The flags choose the method, never the token.
        if signing_method(&decode(header)?).ok_or(MALFORMED)? != self.method {
            return Err("the token's signing method is not the sign-method of --auth-token");
        }
        if !self.key.verify(signed.as_bytes(), &decode(signature)?) {
            return Err("the token's signature does not match the key of --auth-token");
        }
        Claims::parse(&decode(claims)?)
    }
}

impl SignedTokens for Jwt {
    fn sign(&self, user: &str, revision: u64) -> Result<String, Status> {
        self.sign_at(user, revision, now())
    }

    fn identity(&self, token: &str) -> Option<Identity> {
        self.verify(token).ok()
    }

    fn verify(&self, token: &str) -> Result<Identity, &'static str> {
        let now = now() as i64;
        if let Some(claims) = self.cache().claims.get(token) {
            return claims.identity_at(now);
        }

        let claims = self.signed_claims(token)?;
        let identity = claims.identity_at(now)?;
        self.cache().insert(token, &identity.user, claims);
        Ok(identity)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_holds_fewer_tokens_if_they_are_large() {
        let claims = Claims::parse(br#"{"username":"u","revision":1}"#).unwrap();
        for (token_bytes, expected) in [(500, 5540), (60_000, 69)] {
            let mut cache = Cache::default();
            let sizes = (0..6000).map(|number| {
                cache.insert(&format!("{number:0token_bytes$}"), "u", claims.clone());
                cache.claims.len()
            });
            assert_eq!(sizes.max(), Some(expected));
        }
    }
}
