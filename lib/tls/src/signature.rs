//! Verifies the signatures of certificates and handshakes.
//!
//! ring verifies most of them. The RustCrypto crates verify the rest that Go's library accepts: the curve P-521, ECDSA
//! with a hash that is longer or shorter than the curve, and RSA keys of 1024 to 2047 bits.

use ring::digest;
use ring::signature::{self as ring_method, UnparsedPublicKey, VerificationAlgorithm};
use rsa::pkcs1::DecodeRsaPublicKey;
use rsa::pss;
use rsa::signature::Verifier;
use rsa::signature::hazmat::PrehashVerifier;
use rustls::SignatureScheme;
use sha2::{Sha256, Sha384, Sha512};
use x509_parser::asn1_rs::FromDer;
use x509_parser::der_parser::Oid;
use x509_parser::oid_registry::{
    OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_NIST_EC_P384, OID_NIST_EC_P521, OID_NIST_HASH_SHA256,
    OID_NIST_HASH_SHA384, OID_NIST_HASH_SHA512, OID_PKCS1_RSAENCRYPTION, OID_PKCS1_RSASSAPSS,
    OID_PKCS1_SHA256WITHRSA, OID_PKCS1_SHA384WITHRSA, OID_PKCS1_SHA512WITHRSA, OID_SIG_ECDSA_WITH_SHA256,
    OID_SIG_ECDSA_WITH_SHA384, OID_SIG_ECDSA_WITH_SHA512, OID_SIG_ED25519,
};
use x509_parser::public_key::RSAPublicKey;
use x509_parser::signature_algorithm::RsaSsaPssParams;
use x509_parser::x509::{AlgorithmIdentifier, SubjectPublicKeyInfo};

use crate::certificate::strip_leading_zeros;

/// The signature schemes that are offered to the other side of a handshake.
pub(crate) const TLS_SCHEMES: [SignatureScheme; 10] = [
    SignatureScheme::ECDSA_NISTP256_SHA256,
    SignatureScheme::ECDSA_NISTP384_SHA384,
    SignatureScheme::ECDSA_NISTP521_SHA512,
    SignatureScheme::ED25519,
    SignatureScheme::RSA_PSS_SHA256,
    SignatureScheme::RSA_PSS_SHA384,
    SignatureScheme::RSA_PSS_SHA512,
    SignatureScheme::RSA_PKCS1_SHA256,
    SignatureScheme::RSA_PKCS1_SHA384,
    SignatureScheme::RSA_PKCS1_SHA512,
];

/// The shortest RSA modulus that ring supports, in bytes.
const RING_RSA_BYTES_MIN: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

impl Hash {
    pub(crate) fn of(self, message: &[u8]) -> digest::Digest {
        let algorithm = match self {
            Hash::Sha256 => &digest::SHA256,
            Hash::Sha384 => &digest::SHA384,
            Hash::Sha512 => &digest::SHA512,
        };
        digest::digest(algorithm, message)
    }
}

/// A signature algorithm with its hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Method {
    Pkcs1(Hash),
    Pss(Hash),
    Ecdsa(Hash),
    Ed25519,
}

impl Method {
    pub(crate) fn from_scheme(scheme: SignatureScheme) -> Option<Method> {
        Some(match scheme {
            SignatureScheme::ECDSA_NISTP256_SHA256 => Method::Ecdsa(Hash::Sha256),
            SignatureScheme::ECDSA_NISTP384_SHA384 => Method::Ecdsa(Hash::Sha384),
            SignatureScheme::ECDSA_NISTP521_SHA512 => Method::Ecdsa(Hash::Sha512),
            SignatureScheme::ED25519 => Method::Ed25519,
            SignatureScheme::RSA_PSS_SHA256 => Method::Pss(Hash::Sha256),
            SignatureScheme::RSA_PSS_SHA384 => Method::Pss(Hash::Sha384),
            SignatureScheme::RSA_PSS_SHA512 => Method::Pss(Hash::Sha512),
            SignatureScheme::RSA_PKCS1_SHA256 => Method::Pkcs1(Hash::Sha256),
            SignatureScheme::RSA_PKCS1_SHA384 => Method::Pkcs1(Hash::Sha384),
            SignatureScheme::RSA_PKCS1_SHA512 => Method::Pkcs1(Hash::Sha512),
            _ => return None,
        })
    }

    /// None for algorithms that are unknown or unsafe, such as those with SHA-1.
    pub(crate) fn from_algorithm(algorithm: &AlgorithmIdentifier<'_>) -> Option<Method> {
        let known = [
            (OID_PKCS1_SHA256WITHRSA, Method::Pkcs1(Hash::Sha256)),
            (OID_PKCS1_SHA384WITHRSA, Method::Pkcs1(Hash::Sha384)),
            (OID_PKCS1_SHA512WITHRSA, Method::Pkcs1(Hash::Sha512)),
            (OID_SIG_ECDSA_WITH_SHA256, Method::Ecdsa(Hash::Sha256)),
            (OID_SIG_ECDSA_WITH_SHA384, Method::Ecdsa(Hash::Sha384)),
            (OID_SIG_ECDSA_WITH_SHA512, Method::Ecdsa(Hash::Sha512)),
            (OID_SIG_ED25519, Method::Ed25519),
        ];
        if algorithm.algorithm == OID_PKCS1_RSASSAPSS {
            return Method::from_pss(&RsaSsaPssParams::try_from(algorithm.parameters.as_ref()?).ok()?);
        }
        known.into_iter().find(|(oid, _)| *oid == algorithm.algorithm).map(|(_, method)| method)
    }

    /// Accepts only the parameters that TLS uses: the same hash for message and mask, and a salt as long as the hash.
    fn from_pss(parameters: &RsaSsaPssParams<'_>) -> Option<Method> {
        let known = [
            (OID_NIST_HASH_SHA256, Hash::Sha256, 32),
            (OID_NIST_HASH_SHA384, Hash::Sha384, 48),
            (OID_NIST_HASH_SHA512, Hash::Sha512, 64),
        ];
        let (oid, hash, salt) = known.into_iter().find(|(oid, ..)| oid == parameters.hash_algorithm_oid())?;
        let mask = parameters.mask_gen_algorithm().ok()?;
        let usual = mask.hash == oid && parameters.salt_length() == salt && parameters.trailer_field() == 1;
        usual.then_some(Method::Pss(hash))
    }
}

/// Whether a signature of a message is valid for a public key.
pub(crate) fn verify(
    key: &SubjectPublicKeyInfo<'_>,
    method: Method,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let kind = &key.algorithm.algorithm;
    match method {
        Method::Ecdsa(hash) if *kind == OID_KEY_TYPE_EC_PUBLIC_KEY => {
            verify_ecdsa(key, hash, message, signature)
        }
        Method::Ed25519 if *kind == OID_SIG_ED25519 => {
            verify_ring(&ring_method::ED25519, &key.subject_public_key.data, message, signature)
        }
        Method::Pkcs1(_) | Method::Pss(_) if *kind == OID_PKCS1_RSAENCRYPTION => {
            verify_rsa(&key.subject_public_key.data, method, message, signature)
        }
        _ => false,
    }
}

/// The curve of an elliptic-curve key.
fn curve_of<'k>(key: &SubjectPublicKeyInfo<'k>) -> Option<Oid<'k>> {
    key.algorithm.parameters.clone().and_then(|parameters| Oid::try_from(parameters).ok())
}

/// Whether TLS 1.3 allows a signature scheme for a key. Each ECDSA scheme is bound to one curve, and RSA must use PSS.
pub(crate) fn is_tls13_scheme(scheme: SignatureScheme, key: &SubjectPublicKeyInfo<'_>) -> bool {
    match scheme {
        SignatureScheme::ECDSA_NISTP256_SHA256 => curve_of(key) == Some(OID_EC_P256),
        SignatureScheme::ECDSA_NISTP384_SHA384 => curve_of(key) == Some(OID_NIST_EC_P384),
        SignatureScheme::ECDSA_NISTP521_SHA512 => curve_of(key) == Some(OID_NIST_EC_P521),
        SignatureScheme::RSA_PKCS1_SHA256
        | SignatureScheme::RSA_PKCS1_SHA384
        | SignatureScheme::RSA_PKCS1_SHA512 => false,
        _ => true,
    }
}

fn verify_ring(
    algorithm: &'static dyn VerificationAlgorithm,
    key: &[u8],
    message: &[u8],
    signature: &[u8],
) -> bool {
    UnparsedPublicKey::new(algorithm, key).verify(message, signature).is_ok()
}

fn verify_ecdsa(key: &SubjectPublicKeyInfo<'_>, hash: Hash, message: &[u8], signature: &[u8]) -> bool {
    let Some(curve) = curve_of(key) else { return false };
    let (is_p256, is_p384) = (curve == OID_EC_P256, curve == OID_NIST_EC_P384);
    let ring: Option<&'static dyn VerificationAlgorithm> = match hash {
        Hash::Sha256 if is_p256 => Some(&ring_method::ECDSA_P256_SHA256_ASN1),
        Hash::Sha384 if is_p256 => Some(&ring_method::ECDSA_P256_SHA384_ASN1),
        Hash::Sha256 if is_p384 => Some(&ring_method::ECDSA_P384_SHA256_ASN1),
        Hash::Sha384 if is_p384 => Some(&ring_method::ECDSA_P384_SHA384_ASN1),
        _ => None,
    };
    if let Some(algorithm) = ring {
        return verify_ring(algorithm, &key.subject_public_key.data, message, signature);
    }

    let (point, hash) = (&key.subject_public_key.data, hash.of(message));
    if is_p256 {
        use p256::ecdsa::{Signature, VerifyingKey};
        verify_hash(VerifyingKey::from_sec1_bytes(point), Signature::from_der(signature), hash.as_ref())
    } else if is_p384 {
        use p384::ecdsa::{Signature, VerifyingKey};
        verify_hash(VerifyingKey::from_sec1_bytes(point), Signature::from_der(signature), hash.as_ref())
    } else if curve == OID_NIST_EC_P521 {
        use p521::ecdsa::{Signature, VerifyingKey};
        verify_hash(VerifyingKey::from_sec1_bytes(point), Signature::from_der(signature), hash.as_ref())
    } else {
        false
    }
}

/// Verifies the signature of a hash, for any curve. False if the key or the signature is malformed.
fn verify_hash<K: PrehashVerifier<S>, S, E>(key: Result<K, E>, signature: Result<S, E>, hash: &[u8]) -> bool {
    key.is_ok_and(|key| signature.is_ok_and(|signature| key.verify_prehash(hash, &signature).is_ok()))
}

/// Whether a signature of a message is valid for an RSA public key in PKCS #1.
pub fn is_rsa_signature(key: &[u8], scheme: SignatureScheme, message: &[u8], signature: &[u8]) -> bool {
    Method::from_scheme(scheme).is_some_and(|method| verify_rsa(key, method, message, signature))
}

/// Like [`is_rsa_signature`] for the PSS schemes, with a salt of any length. TLS allows only the length of the hash.
pub fn is_pss_signature_with_any_salt(
    key: &[u8],
    scheme: SignatureScheme,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let Some(Method::Pss(hash)) = Method::from_scheme(scheme) else { return false };
    let Ok(key) = rsa::PublicKey::from_pkcs1_der(key) else { return false };
    let Ok(signature) = pss::Signature::try_from(signature) else { return false };

    let verified = match hash {
        Hash::Sha256 => pss::VerifyingKey::<Sha256>::new_with_auto_salt_len(key).verify(message, &signature),
        Hash::Sha384 => pss::VerifyingKey::<Sha384>::new_with_auto_salt_len(key).verify(message, &signature),
        Hash::Sha512 => pss::VerifyingKey::<Sha512>::new_with_auto_salt_len(key).verify(message, &signature),
    };
    verified.is_ok()
}

fn verify_rsa(key: &[u8], method: Method, message: &[u8], signature: &[u8]) -> bool {
    let Ok((_, numbers)) = RSAPublicKey::from_der(key) else { return false };
    if strip_leading_zeros(numbers.modulus).len() >= RING_RSA_BYTES_MIN {
        let algorithm = match method {
            Method::Pkcs1(Hash::Sha256) => &ring_method::RSA_PKCS1_2048_8192_SHA256,
            Method::Pkcs1(Hash::Sha384) => &ring_method::RSA_PKCS1_2048_8192_SHA384,
            Method::Pkcs1(Hash::Sha512) => &ring_method::RSA_PKCS1_2048_8192_SHA512,
            Method::Pss(Hash::Sha256) => &ring_method::RSA_PSS_2048_8192_SHA256,
            Method::Pss(Hash::Sha384) => &ring_method::RSA_PSS_2048_8192_SHA384,
            Method::Pss(Hash::Sha512) => &ring_method::RSA_PSS_2048_8192_SHA512,
            Method::Ecdsa(_) | Method::Ed25519 => return false,
        };
        return verify_ring(algorithm, key, message, signature);
    }

    // Refuses keys below 1024 bits, as Go's library does.
    let Ok(key) = rsa::PublicKey::from_pkcs1_der(key) else { return false };
    let verified = match method {
        Method::Pkcs1(Hash::Sha256) => key.pkcs1v15_verify::<Sha256>(message, signature),
        Method::Pkcs1(Hash::Sha384) => key.pkcs1v15_verify::<Sha384>(message, signature),
        Method::Pkcs1(Hash::Sha512) => key.pkcs1v15_verify::<Sha512>(message, signature),
        Method::Pss(Hash::Sha256) => key.pss_verify::<Sha256>(message, signature),
        Method::Pss(Hash::Sha384) => key.pss_verify::<Sha384>(message, signature),
        Method::Pss(Hash::Sha512) => key.pss_verify::<Sha512>(message, signature),
        Method::Ecdsa(_) | Method::Ed25519 => return false,
    };
    verified.is_ok()
}
