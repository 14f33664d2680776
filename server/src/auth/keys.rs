//! Keys for signing and verifying tokens, with the methods of RFC 7518 and RFC 8037.
//!
//! Keys come from PEM files. A private key signs and verifies, a public one only verifies. For HMAC methods the secret
//! is the whole content of the private key's file.

use std::path::PathBuf;

use p521::ecdsa::signature::{Signer, Verifier};
use ring::rand::SystemRandom;
use ring::rsa::KeyPair as RsaKeyPair;
use ring::signature::{self, KeyPair, UnparsedPublicKey, VerificationAlgorithm};
use ring::{hmac, signature as scheme};
use rsa::pkcs1::{DecodeRsaPrivateKey, DecodeRsaPublicKey, EncodeRsaPublicKey};
use rsa::traits::PublicKeyParts;
use sha2::{Sha256, Sha384, Sha512};
use trilith_rpc::status::Status;
use trilith_tls::pem;

use super::key_formats;

/// A key with its method.
pub(super) enum Key {
    Secret(hmac::Key),
    Pair {
        private: Option<Private>,
        public: UnparsedPublicKey<Vec<u8>>,
    },
    /// An RSA key that `ring` does not support, for example with 1024 bits.
    Rsa {
        padding: Padding,
        private: Option<Box<rsa::PrivateKey>>,
        public: rsa::PublicKey,
    },
    /// An elliptic-curve key on P-521, which `ring` does not support.
    P521 {
        private: Option<p521::ecdsa::SigningKey>,
        public: p521::ecdsa::VerifyingKey,
    },
}

/// The two formats of RSA signatures, with the size of the hash in bits.
#[derive(Clone, Copy)]
pub(super) enum Padding {
    Pkcs1(u16),
    Pss(u16),
}

pub(super) enum Private {
    Rsa(Box<RsaKeyPair>, &'static dyn signature::RsaEncoding),
    Ecdsa(signature::EcdsaKeyPair),
    Ed25519(signature::Ed25519KeyPair),
}

/// The contents of the key files. Empty if a file was not given.
pub(super) struct Files {
    pub(super) private: Vec<u8>,
    /// The path of the private key, for error messages.
    pub(super) private_path: PathBuf,
    pub(super) public: Vec<u8>,
}

/// The shortest modulus with which `ring` verifies signatures.
const RING_RSA_BYTES_MIN: usize = 256;
const MISSING: &str = "auth: missing key data";
const MISMATCH: &str = "auth: public and private keys don't match";

impl Files {
    /// The private key without PEM and PKCS #8 around it.
    fn private(&self) -> Result<Option<Vec<u8>>, String> {
        if self.private.is_empty() {
            return Ok(None);
        }
        let der = pem::private_key(&self.private, &self.private_path)
            .map_err(|error| format!("auth: {}: {error}", self.private_path.display()))?;
        Ok(Some(key_formats::pkcs8(&der).map(<[u8]>::to_vec).unwrap_or(der)))
    }

    /// The public key from its file, or else that of the private key. If both exist, they must match.
    fn public(&self, derived_public: Option<Vec<u8>>) -> Result<Vec<u8>, String> {
        if self.public.is_empty() {
            return derived_public.ok_or_else(|| MISSING.to_owned());
        }

        let blocks = pem::blocks(&self.public).map_err(|error| format!("auth: the public key: {error}"))?;
        let public = blocks.first().and_then(|block| key_formats::public_key(&block.der));
        let public = public.ok_or("auth: the public key cannot be read")?;
        match derived_public {
            Some(other) if other != public => Err(MISMATCH.to_owned()),
            _ => Ok(public),
        }
    }

    fn pair(
        &self,
        method: &'static dyn VerificationAlgorithm,
        read: impl FnOnce(&[u8]) -> Result<(Private, Vec<u8>), String>,
    ) -> Result<Key, String> {
        let (private, public) = self.private()?.map(|key| read(&key)).transpose()?.unzip();
        let public = self.public(public)?;
        Ok(Key::Pair { private, public: UnparsedPublicKey::new(method, public) })
    }

    /// Opens an RSA key of 1024 to 8192 bits. `ring` is faster, so it gets every key that it supports.
    fn rsa(
        &self,
        encoding: &'static dyn signature::RsaEncoding,
        method: &'static dyn VerificationAlgorithm,
        padding: Padding,
    ) -> Result<Key, String> {
        let refused = |error: &dyn std::fmt::Display| format!("auth: the RSA key is refused: {error}");
        let (mut private, mut derived_public) = (None, None);
        if let Some(key) = self.private()? {
            let key = rsa::PrivateKey::from_pkcs1_der(&key).map_err(|error| refused(&error))?;
            let public = key.to_public_key().to_pkcs1_der().map_err(|error| refused(&error))?;
            derived_public = Some(public.into_vec());
            private = Some(Box::new(key));
        }

        let public = self.public(derived_public)?;
        let public = rsa::PublicKey::from_pkcs1_der(&public).map_err(|error| refused(&error))?;
        let is_short = public.size() < RING_RSA_BYTES_MIN;
        let key = Key::Rsa { padding, private, public };
        if is_short {
            return Ok(key);
        }

        // `ring` refuses some private keys that are long enough. The slower library keeps those.
        let ring_key = self.pair(method, |key| {
            let pair = RsaKeyPair::from_der(key).map_err(|error| refused(&error))?;
            let public = pair.public().as_ref().to_vec();
            Ok((Private::Rsa(Box::new(pair), encoding), public))
        });
        Ok(ring_key.unwrap_or(key))
    }

    fn ecdsa(
        &self,
        signing: &'static signature::EcdsaSigningAlgorithm,
        method: &'static dyn VerificationAlgorithm,
    ) -> Result<Key, String> {
        self.pair(method, |key| {
            let refused = |error: &dyn std::fmt::Display| format!("auth: the EC key is refused: {error}");
            let (private, public) =
                key_formats::sec1(key).ok_or_else(|| refused(&"it has no public part"))?;
            let random = SystemRandom::new();
            let pair =
                signature::EcdsaKeyPair::from_private_key_and_public_key(signing, private, public, &random);
            let pair = pair.map_err(|error| refused(&error))?;
            Ok((Private::Ecdsa(pair), public.to_vec()))
        })
    }

    fn ed25519(&self) -> Result<Key, String> {
        self.pair(&signature::ED25519, |key| {
            // Inside PKCS #8, the seed has its own tag and length.
            let pair = signature::Ed25519KeyPair::from_seed_unchecked(key.get(2..).unwrap_or_default());
            let pair = pair.map_err(|error| format!("auth: the Ed25519 key is refused: {error}"))?;
            let public = pair.public_key().as_ref().to_vec();
            Ok((Private::Ed25519(pair), public))
        })
    }

    fn p521(&self) -> Result<Key, String> {
        let refused = |error: p521::ecdsa::Error| format!("auth: the EC key is refused: {error}");
        let (mut private, mut derived_public) = (None, None);
        if let Some(key) = self.private()? {
            let (secret, public) =
                key_formats::sec1(&key).ok_or("auth: the EC key is refused: it has no public part")?;
            private = Some(p521::ecdsa::SigningKey::from_slice(secret).map_err(refused)?);
            derived_public = Some(public.to_vec());
        }
        let public =
            p521::ecdsa::VerifyingKey::from_sec1_bytes(&self.public(derived_public)?).map_err(refused)?;
        Ok(Key::P521 { private, public })
    }
}

impl Key {
    /// Opens the key for a method. Also returns the method's name as a constant. None if the method is unknown.
    pub(super) fn open(method: &str, files: &Files) -> Option<(&'static str, Result<Key, String>)> {
        let secret = |kind| match files.private.is_empty() {
            true => Err(MISSING.to_owned()),
            false => Ok(Key::Secret(hmac::Key::new(kind, &files.private))),
        };
        Some(match method {
            "HS256" => ("HS256", secret(hmac::HMAC_SHA256)),
            "HS384" => ("HS384", secret(hmac::HMAC_SHA384)),
            "HS512" => ("HS512", secret(hmac::HMAC_SHA512)),
            "RS256" => (
                "RS256",
                files.rsa(
                    &scheme::RSA_PKCS1_SHA256,
                    &scheme::RSA_PKCS1_2048_8192_SHA256,
                    Padding::Pkcs1(256),
                ),
            ),
            "RS384" => (
                "RS384",
                files.rsa(
                    &scheme::RSA_PKCS1_SHA384,
                    &scheme::RSA_PKCS1_2048_8192_SHA384,
                    Padding::Pkcs1(384),
                ),
            ),
            "RS512" => (
                "RS512",
                files.rsa(
                    &scheme::RSA_PKCS1_SHA512,
                    &scheme::RSA_PKCS1_2048_8192_SHA512,
                    Padding::Pkcs1(512),
                ),
            ),
            "PS256" => (
                "PS256",
                files.rsa(&scheme::RSA_PSS_SHA256, &scheme::RSA_PSS_2048_8192_SHA256, Padding::Pss(256)),
            ),
            "PS384" => (
                "PS384",
                files.rsa(&scheme::RSA_PSS_SHA384, &scheme::RSA_PSS_2048_8192_SHA384, Padding::Pss(384)),
            ),
            "PS512" => (
                "PS512",
                files.rsa(&scheme::RSA_PSS_SHA512, &scheme::RSA_PSS_2048_8192_SHA512, Padding::Pss(512)),
            ),
            "ES256" => (
                "ES256",
                files.ecdsa(&scheme::ECDSA_P256_SHA256_FIXED_SIGNING, &scheme::ECDSA_P256_SHA256_FIXED),
            ),
            "ES384" => (
                "ES384",
                files.ecdsa(&scheme::ECDSA_P384_SHA384_FIXED_SIGNING, &scheme::ECDSA_P384_SHA384_FIXED),
            ),
            "ES512" => ("ES512", files.p521()),
            "EdDSA" => ("EdDSA", files.ed25519()),
            _ => return None,
        })
    }

    /// Signs a message. None if there is no private key.
    pub(super) fn sign(&self, message: &[u8]) -> Result<Option<Vec<u8>>, Status> {
        let failed = |_| Status::internal("failed to sign a token");
        let random = SystemRandom::new();
        Ok(match self {
            Key::Secret(key) => Some(hmac::sign(key, message).as_ref().to_vec()),
            Key::Pair { private: Some(Private::Rsa(pair, encoding)), .. } => {
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(*encoding, &random, message, &mut signature).map_err(failed)?;
                Some(signature)
            }
            Key::Rsa { padding, private: Some(key), .. } => {
                let signature = match padding {
                    Padding::Pkcs1(256) => key.pkcs1v15_sign::<Sha256>(message),
                    Padding::Pkcs1(384) => key.pkcs1v15_sign::<Sha384>(message),
                    Padding::Pkcs1(_) => key.pkcs1v15_sign::<Sha512>(message),
                    Padding::Pss(256) => key.pss_sign::<Sha256>(message),
                    Padding::Pss(384) => key.pss_sign::<Sha384>(message),
                    Padding::Pss(_) => key.pss_sign::<Sha512>(message),
                };
                Some(signature.map_err(|_| Status::internal("failed to sign a token"))?)
            }
            Key::Pair { private: Some(Private::Ecdsa(pair)), .. } => {
                Some(pair.sign(&random, message).map_err(failed)?.as_ref().to_vec())
            }
            Key::Pair { private: Some(Private::Ed25519(pair)), .. } => {
                Some(pair.sign(message).as_ref().to_vec())
            }
            Key::P521 { private: Some(key), .. } => {
                let signature: p521::ecdsa::Signature = key.sign(message);
                Some(signature.to_bytes().to_vec())
            }
            Key::Pair { private: None, .. }
            | Key::Rsa { private: None, .. }
            | Key::P521 { private: None, .. } => None,
        })
    }

    /// Whether the signature is valid for the message. A malformed signature is invalid.
    pub(super) fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        match self {
            Key::Secret(key) => hmac::verify(key, message, signature).is_ok(),
            Key::Pair { public, .. } => public.verify(message, signature).is_ok(),
            Key::Rsa { padding, public, .. } => match padding {
                Padding::Pkcs1(256) => public.pkcs1v15_verify::<Sha256>(message, signature),
                Padding::Pkcs1(384) => public.pkcs1v15_verify::<Sha384>(message, signature),
                Padding::Pkcs1(_) => public.pkcs1v15_verify::<Sha512>(message, signature),
                Padding::Pss(256) => public.pss_verify::<Sha256>(message, signature),
                Padding::Pss(384) => public.pss_verify::<Sha384>(message, signature),
                Padding::Pss(_) => public.pss_verify::<Sha512>(message, signature),
            }
            .is_ok(),
            Key::P521 { public, .. } => {
                let signature = p521::ecdsa::Signature::from_slice(signature);
                signature.is_ok_and(|signature| public.verify(message, &signature).is_ok())
            }
        }
    }
}
