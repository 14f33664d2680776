//! Parses `--auth-token`: the kind of token, and options for signed ones.
//!
//! Example: `jwt,sign-method=RS256,priv-key=FILE,pub-key=FILE,ttl=5m`. As in etcd, unknown options are logged and
//! ignored.

use std::time::Duration;

use trilith_gocompat::parse_duration;
use trilith_state::auth::{BCRYPT_COSTS, BCRYPT_DEFAULT_COST, Options, Provider};

use super::jwt::Jwt;
use super::keys::{Files, Key};

const INVALID: &str = "auth: invalid auth options";
/// The default lifetime of a signed token, and of a simple one if --auth-token-ttl is 0.
const TTL_DEFAULT: Duration = Duration::from_secs(300);

/// Parses the flags, and reads the files that they name.
pub fn open(auth_token: &str, token_ttl: Duration, bcrypt_cost: u32) -> Result<Options, String> {
    let mut parts = auth_token.split(',');
    let kind = parts.next().unwrap_or_default();
    let mut options = Vec::new();
    for part in parts {
        let (name, value) = part.split_once('=').filter(|(_, value)| !value.contains('=')).ok_or(INVALID)?;
        if options.iter().any(|(other, _)| *other == name) {
            return Err(INVALID.to_owned());
        }
        options.push((name, value));
    }

    let provider = match kind {
        "simple" => {
            log::warn!("simple token is not cryptographically signed");
            Provider::Simple
        }
        "jwt" => Provider::Jwt(open_jwt(&options)?),
        "" => Provider::Disabled,
        _ => return Err(INVALID.to_owned()),
    };

    if !BCRYPT_COSTS.contains(&bcrypt_cost) {
        log::warn!("given-cost" = bcrypt_cost, "default-cost" = BCRYPT_DEFAULT_COST;
            "use default bcrypt cost instead of the invalid given cost");
    }
    let token_ttl = if token_ttl.is_zero() { TTL_DEFAULT } else { token_ttl };
    Ok(Options { provider, token_ttl, bcrypt_cost })
}

fn open_jwt(options: &[(&str, &str)]) -> Result<std::sync::Arc<Jwt>, String> {
    let option = |wanted: &str| {
        let found = options.iter().find(|(name, _)| *name == wanted);
        found.map(|(_, value)| *value).filter(|value| !value.is_empty())
    };
    let file = |name: &str| match option(name) {
        None => Ok(Vec::new()),
        Some(path) => std::fs::read(path).map_err(|error| format!("{INVALID}: {name}: {path}: {error}")),
    };

    for (name, _) in options {
        if !["sign-method", "pub-key", "priv-key", "ttl"].contains(name) {
            log::warn!(key = *name; "unknown JWT options");
        }
    }

    let ttl = match option("ttl") {
        None => TTL_DEFAULT,
        Some(text) => parse_duration(text).map_err(|_| format!("{INVALID}: ttl: {text}"))?.clamped(),
    };
    let private_path = option("priv-key").unwrap_or_default().into();
    let public_path = option("pub-key").unwrap_or_default().into();
    let files = Files { private: file("priv-key")?, private_path, public: file("pub-key")?, public_path };

    let method = option("sign-method").unwrap_or_default();
    let key = Key::open(method, &files).ok_or_else(|| format!("{INVALID}: sign-method: {method:?}"))??;
    // A secret is the whole content of its file.
    if !matches!(key, Key::Secret(_)) {
        files.warn_of_ignored_parts();
    }
    Ok(Jwt::new(method.to_owned(), key, ttl))
}
