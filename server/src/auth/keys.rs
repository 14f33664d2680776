//! Keys for signing and verifying tokens, with the methods of RFC 7518 and RFC 8037.
//!
//! Keys come from PEM files. A private key signs and verifies, a public one only verifies. For HMAC methods the secret
//! is the whole content of the private key's file.

use std::path::PathBuf;

use p521::ecdsa::signature::{Signer, Verifier};
use ring::rand::SystemRandom;
use ring::signature::{self, KeyPair, UnparsedPublicKey, VerificationAlgorithm};
use ring::{hmac, signature as scheme};
use rsa::pkcs1::{DecodeRsaPrivateKey, DecodeRsaPublicKey, EncodeRsaPublicKey};
use tokio_rustls::rustls::{self, SignatureScheme};
use trilith_rpc::status::Status;
use trilith_tls::ignored::Usage;
use trilith_tls::pem;

use super::key_formats;

/// A key with its method.
pub(super) enum Key {
    Secret(hmac::Key),
    Pair {
        private: Option<Private>,
        public: UnparsedPublicKey<Vec<u8>>,
    },
    /// An RSA key, which signs and verifies as in TLS. The public key is in PKCS #1.
    Rsa {
        scheme: SignatureScheme,
        private: Option<Box<dyn rustls::sign::Signer>>,
        public: Vec<u8>,
    },
    /// An elliptic-curve key on P-521, which `ring` does not support.
    P521 {
        private: Option<p521::ecdsa::SigningKey>,
        public: p521::ecdsa::VerifyingKey,
    },
}

pub(super) enum Private {
    Ecdsa(signature::EcdsaKeyPair),
    Ed25519(signature::Ed25519KeyPair),
}

/// The contents of the key files. Empty if a file was not given.
pub(super) struct Files {
    pub(super) private: Vec<u8>,
    /// The path of the private key, for error messages.
    pub(super) private_path: PathBuf,
    pub(super) public: Vec<u8>,
    /// The path of the public key, for warnings.
    pub(super) public_path: PathBuf,
}

const MISSING: &str = "auth: missing key data";
const MISMATCH: &str = "auth: public and private keys don't match";

impl Files {
    /// Warns of all that the PEM files contain besides the two keys.
    pub(super) fn warn_of_ignored_parts(&self) {
        let mut usage = Usage::default();
        usage.add_file(&self.private_path, &self.private);
        usage.add_file(&self.public_path, &self.public);

        if let Ok(der) = pem::private_key(&self.private, &self.private_path) {
            usage.mark_used(&der);
        }
        if let Some(block) = pem::blocks(&self.public).unwrap_or_default().first() {
            usage.mark_used(&block.der);
        }
        usage.warn();
    }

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

    /// Opens an RSA key of 1024 to 8192 bits.
    fn rsa(&self, scheme: SignatureScheme) -> Result<Key, String> {
        let refused = |error: &dyn std::fmt::Display| format!("auth: the RSA key is refused: {error}");
        let (mut private, mut derived_public) = (None, None);
        if let Some(der) = self.private()? {
            let key = rsa::PrivateKey::from_pkcs1_der(&der).map_err(|error| refused(&error))?;
            let public = key.to_public_key().to_pkcs1_der().map_err(|error| refused(&error))?;
            derived_public = Some(public.into_vec());
            private = Some(trilith_tls::signer(&der, scheme).ok_or_else(|| refused(&"it is too short"))?);
        }

        let public = self.public(derived_public)?;
        rsa::PublicKey::from_pkcs1_der(&public).map_err(|error| refused(&error))?;
        Ok(Key::Rsa { scheme, private, public })
    }

    fn ecdsa(
        &self,
        signing: &'static signature::EcdsaSigningAlgorithm,
        method: &'static dyn VerificationAlgorithm,
        derive: fn(&[u8]) -> Option<EcParts>,
    ) -> Result<Key, String> {
        self.pair(method, |key| {
            let refused = |error: &dyn std::fmt::Display| format!("auth: the EC key is refused: {error}");
            let EcParts { secret, public } = ec_parts(key, derive)?;
            let random = SystemRandom::new();
            let pair =
                signature::EcdsaKeyPair::from_private_key_and_public_key(signing, &secret, &public, &random);
            let pair = pair.map_err(|error| refused(&error))?;
            Ok((Private::Ecdsa(pair), public))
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
            let EcParts { secret, public } = ec_parts(&key, p521_parts)?;
            private = Some(p521::ecdsa::SigningKey::from_slice(&secret).map_err(refused)?);
            derived_public = Some(public);
        }
        let public =
            p521::ecdsa::VerifyingKey::from_sec1_bytes(&self.public(derived_public)?).map_err(refused)?;
        Ok(Key::P521 { private, public })
    }
}

/// An elliptic-curve key as `ring` needs it: the secret at its full length, and the uncompressed point.
struct EcParts {
    secret: Vec<u8>,
    public: Vec<u8>,
}

/// Reads a key in SEC 1 format. `derive` completes a secret on the curve of the method.
fn ec_parts(der: &[u8], derive: fn(&[u8]) -> Option<EcParts>) -> Result<EcParts, String> {
    let (secret, public) =
        key_formats::sec1(der).ok_or("auth: the EC key is refused: it is not in SEC 1 or PKCS #8")?;
    let parts = derive(secret).filter(|parts| public.is_none_or(|public| has_same_x(public, &parts.public)));
    Ok(parts.ok_or("auth: the EC key is refused: its curve does not fit sign-method")?)
}

/// Compares a point in any form with an uncompressed one. Each form begins with a tag byte and the x coordinate.
fn has_same_x(point: &[u8], uncompressed: &[u8]) -> bool {
    let x = 1..=uncompressed.len() / 2;
    point.get(x.clone()) == uncompressed.get(x)
}

fn p256_parts(secret: &[u8]) -> Option<EcParts> {
    let key = p256::ecdsa::SigningKey::from_slice(secret).ok()?;
    let public = key.verifying_key().to_sec1_point(false).as_bytes().to_vec();
    Some(EcParts { secret: key.to_bytes().to_vec(), public })
}

fn p384_parts(secret: &[u8]) -> Option<EcParts> {
    let key = p384::ecdsa::SigningKey::from_slice(secret).ok()?;
    let public = key.verifying_key().to_sec1_point(false).as_bytes().to_vec();
    Some(EcParts { secret: key.to_bytes().to_vec(), public })
}

fn p521_parts(secret: &[u8]) -> Option<EcParts> {
    let key = p521::ecdsa::SigningKey::from_slice(secret).ok()?;
    let public = key.verifying_key().to_sec1_point(false).as_bytes().to_vec();
    Some(EcParts { secret: key.to_bytes().to_vec(), public })
}

impl Key {
    /// Opens the key for a method. None if the method is unknown.
    pub(super) fn open(method: &str, files: &Files) -> Option<Result<Key, String>> {
        let secret = |kind| match files.private.is_empty() {
            true => Err(MISSING.to_owned()),
            false => Ok(Key::Secret(hmac::Key::new(kind, &files.private))),
        };
        Some(match method {
            "HS256" => secret(hmac::HMAC_SHA256),
            "HS384" => secret(hmac::HMAC_SHA384),
            "HS512" => secret(hmac::HMAC_SHA512),
            "RS256" => files.rsa(SignatureScheme::RSA_PKCS1_SHA256),
            "RS384" => files.rsa(SignatureScheme::RSA_PKCS1_SHA384),
            "RS512" => files.rsa(SignatureScheme::RSA_PKCS1_SHA512),
            "PS256" => files.rsa(SignatureScheme::RSA_PSS_SHA256),
            "PS384" => files.rsa(SignatureScheme::RSA_PSS_SHA384),
            "PS512" => files.rsa(SignatureScheme::RSA_PSS_SHA512),
            "ES256" => files.ecdsa(
                &scheme::ECDSA_P256_SHA256_FIXED_SIGNING,
                &scheme::ECDSA_P256_SHA256_FIXED,
                p256_parts,
            ),
            "ES384" => files.ecdsa(
                &scheme::ECDSA_P384_SHA384_FIXED_SIGNING,
                &scheme::ECDSA_P384_SHA384_FIXED,
                p384_parts,
            ),
            "ES512" => files.p521(),
            "EdDSA" => files.ed25519(),
            _ => return None,
        })
    }

    /// Signs a message. None if there is no private key.
    pub(super) fn sign(&self, message: &[u8]) -> Result<Option<Vec<u8>>, Status> {
        let failed = || Status::internal("failed to sign a token");
        let random = SystemRandom::new();
        Ok(match self {
            Key::Secret(key) => Some(hmac::sign(key, message).as_ref().to_vec()),
            Key::Rsa { private: Some(key), .. } => Some(key.sign(message).map_err(|_| failed())?),
            Key::Pair { private: Some(Private::Ecdsa(pair)), .. } => {
                Some(pair.sign(&random, message).map_err(|_| failed())?.as_ref().to_vec())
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
            Key::Rsa { scheme, public, .. } => {
                // etcd accepts any salt. The first check is faster, and covers the usual one.
                trilith_tls::is_rsa_signature(public, *scheme, message, signature)
                    || trilith_tls::is_pss_signature_with_any_salt(public, *scheme, message, signature)
            }
            Key::P521 { public, .. } => {
                let signature = p521::ecdsa::Signature::from_slice(signature);
                signature.is_ok_and(|signature| public.verify(message, &signature).is_ok())
            }
        }
    }
}
