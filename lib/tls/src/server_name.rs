//! Lets a server accept any server name (SNI), as Go does. Load balancers send names such as `host:2379`.
//!
//! rustls refuses a name that is neither a DNS name nor an IP address, and has no option for it. A listener has one
//! certificate and needs no name. So the caller hides such a name, by giving its extension a type that rustls ignores.
//!
//! Both sides authenticate the handshake's messages, so the transcript must have the client's own bytes. A separate
//! configuration restores the type wherever rustls uses the transcript: in the hash of each cipher suite, and in the
//! signature of a TLS 1.2 client. Connections with a valid name, or without one, use none of this.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::LazyLock;

use rustls::crypto::hash::{Context, Hash, HashAlgorithm, Output};
use rustls::crypto::{CipherSuiteCommon, CryptoProvider, ring};
use rustls::pki_types::ServerName;
use rustls::{SupportedCipherSuite, Tls12CipherSuite, Tls13CipherSuite};

/// The type of the ClientHello message.
const CLIENT_HELLO: u8 = 1;
/// The protocol version and the random number, with which a ClientHello begins.
const FIXED_BYTES: usize = 2 + 32;
/// The type of the server name's extension, and the type that hides it, which is reserved for private use.
const SERVER_NAME: [u8; 2] = [0, 0];
const HIDDEN: [u8; 2] = [0xff, 0];

/// The server name in a ClientHello message.
pub fn of(hello: &[u8]) -> Option<&[u8]> {
    let (_, names) = find_extension(hello, SERVER_NAME)?;
    // The list's length and the type of its first name come before that name.
    names.get(vector(names, 3, 2)?)
}

/// Hides the server name in a ClientHello message if rustls would refuse it, and returns whether it did. The
/// connection then needs [`Configs::server_for_hidden_name`](crate::Configs::server_for_hidden_name).
pub fn hide_if_invalid(hello: &mut [u8]) -> bool {
    let is_invalid = of(hello).is_some_and(|name| ServerName::try_from(name).is_err());
    let Some((at, _)) = find_extension(hello, SERVER_NAME).filter(|_| is_invalid) else { return false };
    hello[at..at + 2].copy_from_slice(&HIDDEN);
    true
}

/// Undoes [`hide_if_invalid`] in handshake messages that begin with a ClientHello.
pub(crate) fn restore(messages: &[u8]) -> Cow<'_, [u8]> {
    let mut restored = Cow::Borrowed(messages);
    if let Some((at, _)) = find_extension(messages, HIDDEN) {
        restored.to_mut()[at..at + 2].copy_from_slice(&SERVER_NAME);
    }
    restored
}

/// Returns the offset and the content of an extension, if the first message is a ClientHello that has it.
fn find_extension(messages: &[u8], kind: [u8; 2]) -> Option<(usize, &[u8])> {
    let body = vector(messages, 1, 3).filter(|_| messages[0] == CLIENT_HELLO)?;
    let hello = &messages[..body.end];

    // Skips the session id, the cipher suites and the compression methods.
    let mut at = body.start + FIXED_BYTES;
    for len_bytes in [1, 2, 1] {
        at = vector(hello, at, len_bytes)?.end;
    }

    at = vector(hello, at, 2)?.start;
    loop {
        let content = vector(hello, at + 2, 2)?;
        if hello[at..at + 2] == kind {
            return Some((at, &hello[content]));
        }
        at = content.end;
    }
}

/// Locates the bytes that follow a length of `len_bytes` at `at`. None if they are incomplete.
fn vector(bytes: &[u8], at: usize, len_bytes: usize) -> Option<Range<usize>> {
    let start = at + len_bytes;
    let len = bytes.get(at..start)?.iter().fold(0, |len, byte| (len << 8) | usize::from(*byte));
    (start + len <= bytes.len()).then_some(start..start + len)
}

/// Returns the provider with cipher suites whose hashes restore a hidden name.
pub(crate) fn restoring_provider(provider: &CryptoProvider) -> CryptoProvider {
    static SUITES: LazyLock<Vec<SupportedCipherSuite>> =
        LazyLock::new(|| ring::ALL_CIPHER_SUITES.iter().map(restoring_suite).collect());
    let twin = |suite: &SupportedCipherSuite| SUITES.iter().find(|twin| twin.suite() == suite.suite());
    let cipher_suites = provider.cipher_suites.iter().filter_map(twin).copied().collect();
    CryptoProvider { cipher_suites, ..provider.clone() }
}

/// Leaks the result, because rustls takes only static suites.
fn restoring_suite(suite: &SupportedCipherSuite) -> SupportedCipherSuite {
    let restoring = |common: &CipherSuiteCommon| CipherSuiteCommon {
        hash_provider: Box::leak(Box::new(RestoringHash(common.hash_provider))),
        ..*common
    };
    match *suite {
        SupportedCipherSuite::Tls12(suite) => {
            let twin = Tls12CipherSuite { common: restoring(&suite.common), ..*suite };
            SupportedCipherSuite::Tls12(Box::leak(Box::new(twin)))
        }
        SupportedCipherSuite::Tls13(suite) => {
            let twin = Tls13CipherSuite { common: restoring(&suite.common), ..*suite };
            SupportedCipherSuite::Tls13(Box::leak(Box::new(twin)))
        }
    }
}

struct RestoringHash(&'static dyn Hash);

impl Hash for RestoringHash {
    fn start(&self) -> Box<dyn Context> {
        Box::new(RestoringContext(self.0.start()))
    }

    fn hash(&self, data: &[u8]) -> Output {
        self.0.hash(data)
    }

    fn output_len(&self) -> usize {
        self.0.output_len()
    }

    fn algorithm(&self) -> HashAlgorithm {
        self.0.algorithm()
    }
}

/// Relies on rustls adding a ClientHello in one piece. Otherwise the transcripts differ, and the handshake fails.
struct RestoringContext(Box<dyn Context>);

impl Context for RestoringContext {
    fn fork_finish(&self) -> Output {
        self.0.fork_finish()
    }

    fn fork(&self) -> Box<dyn Context> {
        Box::new(RestoringContext(self.0.fork()))
    }

    fn finish(self: Box<Self>) -> Output {
        self.0.finish()
    }

    fn update(&mut self, data: &[u8]) {
        self.0.update(&restore(data));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(name: &str) -> Vec<u8> {
        let sized = |bytes: &[u8]| [&(bytes.len() as u16).to_be_bytes(), bytes].concat();
        let names = sized(&[&[0][..], &sized(name.as_bytes())].concat());
        let extensions = [&[0, 23, 0, 0, 0, 0][..], &sized(&names)].concat();
        let body = [&[3; FIXED_BYTES][..], &[0, 0, 2, 0x13, 1, 1, 0], &sized(&extensions)].concat();
        [&[CLIENT_HELLO, 0][..], &sized(&body)].concat()
    }

    #[test]
    fn only_invalid_names_are_hidden_and_restoring_gives_the_same_bytes() {
        for (name, is_invalid) in [("host", false), ("::1", false), ("host:2379", true), ("[::1]", true)] {
            let mut changed = hello(name);
            assert_eq!(of(&changed), Some(name.as_bytes()));
            assert_eq!(hide_if_invalid(&mut changed), is_invalid, "{name}");
            assert_eq!(of(&changed).is_none(), is_invalid, "{name}");
            assert_eq!(*restore(&changed), hello(name));
        }
    }

    #[test]
    fn damaged_messages_cause_no_panic() {
        let whole = hello("host:2379");
        for at in 0..whole.len() {
            assert!(!hide_if_invalid(&mut whole[..at].to_vec()));
            for byte in 0..=u8::MAX {
                let mut damaged = whole.clone();
                damaged[at] = byte;
                hide_if_invalid(&mut damaged);
                assert_eq!(restore(&damaged).len(), whole.len());
            }
        }
    }
}
