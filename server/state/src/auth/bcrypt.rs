//! bcrypt hashes in their text format, `$2a$COST$SALTHASH`.

use base64::Engine;
use base64::alphabet::BCRYPT;
use base64::engine::general_purpose::NO_PAD;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};

/// The valid costs.
pub const COSTS: std::ops::RangeInclusive<u32> = 4..=31;
/// The cost if --bcrypt-cost is invalid.
pub const DEFAULT_COST: u32 = 10;
/// bcrypt uses only this many bytes of a password. Longer ones are rejected when they are set.
pub(super) const PASSWORD_BYTES_MAX: usize = 72;

const SALT_BYTES: usize = 16;
/// The format omits the last byte of the hash.
const HASH_BYTES: usize = 23;
const BASE64: GeneralPurpose = GeneralPurpose::new(&BCRYPT, LENIENT);
/// Some implementations set the unused bits of the last character.
const LENIENT: GeneralPurposeConfig = NO_PAD.with_decode_allow_trailing_bits(true);

/// Hashes a password into the text format, with the prefix `$2a$`.
pub(super) fn hash(password: &[u8], cost: u32, salt: [u8; SALT_BYTES]) -> String {
    let hash = digest(password, cost, salt);
    format!("$2a${cost:02}${}{}", BASE64.encode(salt), BASE64.encode(hash))
}

/// Whether a password matches a hash. False if the hash is malformed.
pub(super) fn verify(password: &[u8], hash: &[u8]) -> bool {
    let Some((cost, salt, expected)) = parse(hash) else { return false };
    let found = digest(password, cost, salt);
    // Compares all bytes, so that the time does not reveal where the hashes differ.
    found.iter().zip(expected).fold(0, |differs, (a, b)| differs | (a ^ b)) == 0
}

/// Computes the hash. The password is followed by a zero byte if there is room for it.
fn digest(password: &[u8], cost: u32, salt: [u8; SALT_BYTES]) -> [u8; HASH_BYTES] {
    let mut terminated = password.to_vec();
    terminated.push(0);
    terminated.truncate(PASSWORD_BYTES_MAX);
    let hash = bcrypt::bcrypt(cost, salt, &terminated);
    std::array::from_fn(|i| hash[i])
}

fn parse(hash: &[u8]) -> Option<(u32, [u8; SALT_BYTES], [u8; HASH_BYTES])> {
    let rest = hash.strip_prefix(b"$2")?;
    let rest = rest.strip_prefix(b"$").or_else(|| rest.get(1..)?.strip_prefix(b"$"))?;
    let (cost, rest) = (rest.get(..2)?, rest.get(2..)?.strip_prefix(b"$")?);
    let cost = std::str::from_utf8(cost).ok()?.parse().ok().filter(|cost| COSTS.contains(cost))?;
    let (salt, hash) = (rest.get(..22)?, rest.get(22..53)?);
    Some((cost, BASE64.decode(salt).ok()?.try_into().ok()?, BASE64.decode(hash).ok()?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Test vectors of other bcrypt implementations.
    #[test]
    fn a10_verifies_hashes_of_other_implementations() {
        for (password, hash) in [
            ("U*U", "$2a$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW"),
            ("", "$2a$05$CCCCCCCCCCCCCCCCCCCCC.7uG0VCzI2bS7j6ymqJi9CdcdxiRTWNy"),
        ] {
            assert!(verify(password.as_bytes(), hash.as_bytes()), "{password}");
            assert!(!verify(b"U*", hash.as_bytes()));
            let (cost, salt, _) = parse(hash.as_bytes()).unwrap();
            assert_eq!(self::hash(password.as_bytes(), cost, salt), hash);
        }
    }

    #[test]
    fn malformed_hashes_match_no_password() {
        let good = hash(b"secret", 4, [7; 16]);
        assert!(verify(b"secret", good.as_bytes()));
        for end in 0..good.len() {
            assert!(!verify(b"secret", &good.as_bytes()[..end]));
        }
        for bad in ["$2a$99$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW", "$1$x", "\u{ff}"] {
            assert!(!verify(b"U*U", bad.as_bytes()), "{bad}");
        }
    }
}
