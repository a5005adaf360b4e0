//! Errors for unsupported algorithms that include the algorithm's name.

use crate::rsa_keys::{self, PSS, RSA};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::{CertificateError, Error, OtherError};
use std::fmt;
use std::sync::Arc;
use x509_cert::der::asn1::{AnyRef, ObjectIdentifier};
use x509_cert::der::{Decode, Encode, Reader, SliceReader};
use x509_cert::spki::SubjectPublicKeyInfoRef;

/// OpenSSL's names for algorithms and curves. Others are shown only by their object identifier.
const NAMES: [(&str, &str); 27] = [
    ("1.2.840.113549.1.1.1", "RSA"),
    ("1.2.840.113549.1.1.4", "md5WithRSAEncryption"),
    ("1.2.840.113549.1.1.5", "sha1WithRSAEncryption"),
    ("1.2.840.113549.1.1.10", "RSA-PSS with these parameters"),
    ("1.2.840.113549.1.1.15", "sha512-224WithRSAEncryption"),
    ("1.2.840.113549.1.1.16", "sha512-256WithRSAEncryption"),
    ("1.2.840.10040.4.1", "DSA"),
    ("1.2.840.10045.2.1", "ECDSA with explicit curve parameters"),
    ("1.2.840.10045.4.1", "ecdsa-with-SHA1"),
    ("1.2.156.10197.1.301", "SM2"),
    ("1.2.156.10197.1.501", "SM2-with-SM3"),
    ("1.3.101.113", "Ed448"),
    ("1.3.132.0.10", "secp256k1"),
    ("1.3.132.0.33", "secp224r1"),
    ("1.3.36.3.3.2.8.1.1.7", "brainpoolP256r1"),
    ("1.3.36.3.3.2.8.1.1.11", "brainpoolP384r1"),
    ("1.3.36.3.3.2.8.1.1.13", "brainpoolP512r1"),
    ("2.16.840.1.101.3.4.3.2", "dsa_with_SHA256"),
    ("2.16.840.1.101.3.4.3.10", "ecdsa_with_SHA3-256"),
    ("2.16.840.1.101.3.4.3.11", "ecdsa_with_SHA3-384"),
    ("2.16.840.1.101.3.4.3.12", "ecdsa_with_SHA3-512"),
    ("2.16.840.1.101.3.4.3.14", "RSA-SHA3-256"),
    ("2.16.840.1.101.3.4.3.15", "RSA-SHA3-384"),
    ("2.16.840.1.101.3.4.3.16", "RSA-SHA3-512"),
    ("2.16.840.1.101.3.4.3.17", "ML-DSA-44"),
    ("2.16.840.1.101.3.4.3.18", "ML-DSA-65"),
    ("2.16.840.1.101.3.4.3.19", "ML-DSA-87"),
];

/// A key type or signature algorithm that is not supported.
#[derive(Clone, PartialEq, Eq)]
pub struct Unsupported(String);

impl Unsupported {
    /// Creates the error for a signature algorithm, given the content of its `AlgorithmIdentifier`.
    pub(crate) fn signature(algorithm: &[u8]) -> Unsupported {
        Unsupported(format!("signature algorithm {}", name(algorithm)))
    }

    /// Creates the error for a key type, given the content of its `AlgorithmIdentifier`.
    pub(crate) fn key(algorithm: &[u8]) -> Unsupported {
        Unsupported(format!("key type {}", name(algorithm)))
    }
}

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the {} is not supported", self.0)
    }
}

/// Same as `Display`, because rustls formats certificate errors with `Debug`.
impl fmt::Debug for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Unsupported {}

impl From<Unsupported> for Error {
    fn from(unsupported: Unsupported) -> Error {
        CertificateError::Other(OtherError(Arc::new(unsupported))).into()
    }
}

fn name(algorithm: &[u8]) -> String {
    let oid = SliceReader::new(algorithm).and_then(|mut reader| {
        let oid: ObjectIdentifier = reader.decode()?;
        // For an elliptic curve key, report the curve, which is in the parameter.
        Ok(reader.decode().unwrap_or(oid))
    });
    let Ok(oid) = oid.map(|oid| oid.to_string()) else {
        return "with a malformed identifier".into();
    };
    match NAMES.iter().find(|(known, _)| *known == oid) {
        Some((_, name)) => format!("{name} ({oid})"),
        None => oid,
    }
}

/// What a key is used to sign.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Signs {
    Certificates,
    Handshakes,
}

/// Checks that the type and size of a `SubjectPublicKeyInfo` are supported. A malformed key passes
/// here and fails when it is used.
pub(crate) fn check_key(
    key: &[u8],
    signs: Signs,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<(), Unsupported> {
    let Ok(key) = SubjectPublicKeyInfoRef::from_der(key) else {
        return Ok(());
    };
    if matches!(key.algorithm.oid, RSA | PSS)
        && let Some(bits) = rsa_keys::bits(key.subject_public_key.raw_bytes())
        && !rsa_keys::BITS.contains(&bits)
    {
        return Err(Unsupported(format!("key type RSA with {bits} bits")));
    }
    let algorithm = key.algorithm.to_der().unwrap_or_default();
    let algorithm = AnyRef::from_der(&algorithm).map_or(&[][..], AnyRef::value);
    let mut known = algorithms.all.iter().map(|it| it.public_key_alg_id());
    // Parameter restrictions on PSS keys are implemented only for certificate signatures.
    let is_supported = known.any(|known| known.as_ref() == algorithm)
        || key.algorithm.oid == PSS && signs == Signs::Certificates;
    match is_supported {
        true => Ok(()),
        false => Err(Unsupported::key(algorithm)),
    }
}
