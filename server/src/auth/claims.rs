//! Reads the header and the claims of a JSON Web Token as etcd's library does.
//!
//! Other services issue such tokens too. So unknown fields may hold anything, the last of two equal names counts, and
//! bytes that are not UTF-8 are replaced.

use std::fmt;

use serde::Deserializer;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde_json::Value;
use trilith_state::auth::Identity;

/// What a token says about its bearer.
#[derive(Debug, Clone)]
pub(super) struct Claims {
    identity: Identity,
    /// Unix times in whole seconds.
    not_before: Option<i64>,
    expiry: Option<i64>,
}

impl Claims {
    /// The error is the reason to log.
    pub(super) fn parse(json: &[u8]) -> Result<Claims, &'static str> {
        let [user, revision, not_before, expiry] = fields(json, ["username", "revision", "nbf", "exp"])
            .ok_or("the token's claims are not a JSON object")?;
        let Some(Value::String(user)) = user else {
            return Err("the claim `username` is missing, or not a string");
        };
        let revision = revision
            .and_then(|value| value.as_f64())
            .ok_or("the claim `revision` is missing, or not a number")?;

        Ok(Claims {
            identity: Identity { user, revision: revision as u64 },
            not_before: unix_time(not_before)?,
            expiry: unix_time(expiry)?,
        })
    }

    /// The bearer, if the token is valid at this Unix time.
    pub(super) fn identity_at(&self, now: i64) -> Result<Identity, &'static str> {
        if self.expiry.is_some_and(|expiry| now >= expiry) {
            return Err("the token has expired");
        }
        if self.not_before.is_some_and(|not_before| now < not_before) {
            return Err("the token is not valid yet; compare the clocks of its issuer and of this member");
        }
        Ok(self.identity.clone())
    }
}

/// The signing method that a header names.
pub(super) fn signing_method(json: &[u8]) -> Option<String> {
    let [Some(Value::String(method))] = fields(json, ["alg"])? else { return None };
    Some(method)
}

/// As in etcd, a time of zero counts as missing, and a fraction of a second is dropped.
fn unix_time(claim: Option<Value>) -> Result<Option<i64>, &'static str> {
    let Some(claim) = claim else { return Ok(None) };
    let seconds = claim.as_f64().ok_or("the claim `exp` or `nbf` is not a number")?;
    Ok((seconds != 0.0).then_some(seconds as i64))
}

/// The values of some fields of a JSON object.
fn fields<const N: usize>(json: &[u8], names: [&'static str; N]) -> Option<[Option<Value>; N]> {
    let json = String::from_utf8_lossy(json);
    let mut parser = serde_json::Deserializer::from_str(&json);
    let values = parser.deserialize_map(FieldVisitor(names)).ok()?;
    parser.end().ok()?;
    Some(values)
}

struct FieldVisitor<const N: usize>([&'static str; N]);

impl<'de, const N: usize> Visitor<'de> for FieldVisitor<N> {
    type Value = [Option<Value>; N];

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self::Value, A::Error> {
        let mut values = [const { None }; N];
        while let Some(name) = object.next_key::<String>()? {
            if let Some(position) = self.0.iter().position(|wanted| *wanted == name) {
                values[position] = Some(object.next_value()?);
            } else {
                object.next_value::<IgnoredAny>()?;
            }
        }
        Ok(values)
    }
}
