//! Loads private keys. ring signs with most of them. This module adds the rest that Go's library accepts: P-521, and
//! RSA keys of 1024 to 2047 and of 4097 to 8192 bits.

use std::fmt;
use std::sync::Arc;

use p521::elliptic_curve::pkcs8::EncodePrivateKey;
use rsa::pkcs1::DecodeRsaPrivateKey;
use rsa::pkcs8::DecodePrivateKey;
use rsa::signature::hazmat::PrehashSigner;
use rsa::traits::PublicKeyParts;
use rustls::crypto::KeyProvider;
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::{Signer, SigningKey};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};
use sha2::{Sha256, Sha384, Sha512};
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::signature::{Hash, Method, TLS_SCHEMES, verify};

/// The signature schemes of RSA keys that ring does not support, in order of preference. RSA-PSS with SHA-512 is
/// last because a key of 1024 bits is too short for it.
const RSA_SCHEMES: [SignatureScheme; 6] = [
    SignatureScheme::RSA_PSS_SHA256,
    SignatureScheme::RSA_PSS_SHA384,
    SignatureScheme::RSA_PKCS1_SHA256,
    SignatureScheme::RSA_PKCS1_SHA384,
    SignatureScheme::RSA_PKCS1_SHA512,
    SignatureScheme::RSA_PSS_SHA512,
];

/// Loads a private key in PKCS #8, PKCS #1 or SEC 1.
///
/// # Errors
/// The key is in another format, or TLS has no signature scheme for it.
pub(crate) fn load(der: &[u8], provider: &dyn KeyProvider) -> Result<Arc<dyn SigningKey>, String> {
    // ring reads SEC 1 only if the public key is included, but openssl can omit it. Encoding the key again adds it.
    let p256 = p256::SecretKey::from_pkcs8_der(der).or_else(|_| p256::SecretKey::from_sec1_der(der));
    let p384 = p384::SecretKey::from_pkcs8_der(der).or_else(|_| p384::SecretKey::from_sec1_der(der));
    let encoded = match (p256, p384) {
        (Ok(key), _) => key.to_pkcs8_der().ok(),
        (_, Ok(key)) => key.to_pkcs8_der().ok(),
        _ => None,
    };
    let der = encoded.as_ref().map_or(der, |encoded| encoded.as_bytes());

    let form = match rsa::pkcs1::RsaPrivateKeyRef::try_from(der) {
        Ok(_) => PrivateKeyDer::Pkcs1(der.to_vec().into()),
        Err(_) => PrivateKeyDer::Pkcs8(der.to_vec().into()),
    };
    if let Ok(key) = provider.load_private_key(form) {
        return Ok(key);
    }

    // `SigningKey` refuses keys that are restricted to RSA-PSS, as Go's library does.
    let rsa = rsa::PrivateKey::from_pkcs1_der(der)
        .or_else(|_| rsa::pkcs1v15::SigningKey::<Sha256>::from_pkcs8_der(der).map(rsa::PrivateKey::from));
    if let Ok(key) = rsa
        && key.n().bit_width() as usize >= rsa::PublicKey::MIN_SIZE
    {
        return Ok(Arc::new(Key::Rsa(Arc::new(key))));
    }

    match p521::SecretKey::from_pkcs8_der(der).or_else(|_| p521::SecretKey::from_sec1_der(der)) {
        Ok(key) => Ok(Arc::new(Key::P521(Arc::new(key.into())))),
        Err(_) => Err(
            "it is not an RSA key of 1024 to 8192 bits, a key on P-256, P-384 or P-521, or an Ed25519 key, \
                       in PKCS #8, PKCS #1 or SEC 1"
                .to_owned(),
        ),
    }
}

/// Loads a private key in PKCS #8, PKCS #1 or SEC 1, for one scheme. None if the key cannot sign with that.
pub fn signer(der: &[u8], scheme: SignatureScheme) -> Option<Box<dyn Signer>> {
    load(der, crate::cryptography().key_provider).ok()?.choose_scheme(&[scheme])
}

/// Whether a private key matches a public key: signs a message and verifies the signature.
///
/// # Errors
/// The private key cannot sign.
pub(crate) fn is_key_pair(key: &dyn SigningKey, public: &SubjectPublicKeyInfo<'_>) -> Result<bool, Error> {
    let message = b"a message that only the owner of the key can sign";
    let Some(signer) = key.choose_scheme(&TLS_SCHEMES) else { return Ok(false) };
    let Some(method) = Method::from_scheme(signer.scheme()) else { return Ok(false) };
    Ok(verify(public, method, message, &signer.sign(message)?))
}

/// A private key that ring does not support.
#[derive(Clone)]
enum Key {
    Rsa(Arc<rsa::PrivateKey>),
    P521(Arc<p521::ecdsa::SigningKey>),
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Key::Rsa(_) => "Rsa",
            Key::P521(_) => "P521",
        })
    }
}

impl SigningKey for Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let own: &[_] = match self {
            Key::Rsa(_) => &RSA_SCHEMES,
            Key::P521(_) => &[SignatureScheme::ECDSA_NISTP521_SHA512],
        };
        let scheme = *own.iter().find(|scheme| offered.contains(scheme))?;
        Some(Box::new(KeyWithScheme { key: self.clone(), scheme }))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        match self {
            Key::Rsa(_) => SignatureAlgorithm::RSA,
            Key::P521(_) => SignatureAlgorithm::ECDSA,
        }
    }
}

#[derive(Debug)]
struct KeyWithScheme {
    key: Key,
    scheme: SignatureScheme,
}

impl Signer for KeyWithScheme {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signed = match (&self.key, Method::from_scheme(self.scheme)) {
            (Key::P521(key), Some(Method::Ecdsa(hash))) => {
                let signature: Result<p521::ecdsa::Signature, _> =
                    key.sign_prehash(hash.of(message).as_ref());
                return signature
                    .map(|signature| signature.to_der().as_bytes().to_vec())
                    .map_err(|error| Error::General(error.to_string()));
            }
            (Key::Rsa(key), Some(Method::Pss(Hash::Sha256))) => key.pss_sign::<Sha256>(message),
            (Key::Rsa(key), Some(Method::Pss(Hash::Sha384))) => key.pss_sign::<Sha384>(message),
            (Key::Rsa(key), Some(Method::Pss(Hash::Sha512))) => key.pss_sign::<Sha512>(message),
            (Key::Rsa(key), Some(Method::Pkcs1(Hash::Sha256))) => key.pkcs1v15_sign::<Sha256>(message),
            (Key::Rsa(key), Some(Method::Pkcs1(Hash::Sha384))) => key.pkcs1v15_sign::<Sha384>(message),
            (Key::Rsa(key), Some(Method::Pkcs1(Hash::Sha512))) => key.pkcs1v15_sign::<Sha512>(message),
            _ => return Err(Error::General("the key does not support the signature scheme".to_owned())),
        };
        signed.map_err(|error| Error::General(error.to_string()))
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }
}
