//! Extends ring with signature algorithms that OpenSSL can verify but ring cannot.

use crate::rsa_keys::{self, PSS_KEY, PSS_SCHEMES};
use crate::signers::Signers;
use p521::ecdsa::signature::hazmat::PrehashVerifier;
use rsa::Pkcs1v15Sign;
use rsa::sha2::{Digest, Sha224, Sha256, Sha384, Sha512};
use rustls::SignatureScheme;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::alg_id::{
    ECDSA_P256, ECDSA_P384, ECDSA_P521, ECDSA_SHA256, ECDSA_SHA384, ECDSA_SHA512, RSA_ENCRYPTION,
    RSA_PSS_SHA256, RSA_PSS_SHA384, RSA_PSS_SHA512,
};
use rustls::pki_types::{AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm};
use std::sync::LazyLock;

/// `ecdsa-with-SHA224`, 1.2.840.10045.4.3.1.
const ECDSA_SHA224: AlgorithmIdentifier =
    AlgorithmIdentifier::from_slice(b"\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x01");
/// `sha224WithRSAEncryption`, 1.2.840.113549.1.1.14, with NULL parameters.
const RSA_PKCS1_SHA224: AlgorithmIdentifier =
    AlgorithmIdentifier::from_slice(b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0e\x05\x00");

/// Returns ring's own crypto provider, without the additions of [`provider`].
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but needs less CPU time than aws-lc-rs"
)]
pub fn ring_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Returns the crypto provider for all TLS connections: ring plus additional certificate
/// algorithms.
pub fn provider() -> CryptoProvider {
    CryptoProvider {
        signature_verification_algorithms: *ALGORITHMS,
        key_provider: &Signers,
        ..ring_provider()
    }
}

/// Verifies a signature. The arguments are the public key, the message and the signature.
type Verify = fn(&[u8], &[u8], &[u8]) -> Option<()>;

#[derive(Debug)]
struct Algorithm {
    key: AlgorithmIdentifier,
    signature: AlgorithmIdentifier,
    verify: Verify,
}

impl SignatureVerificationAlgorithm for Algorithm {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        (self.verify)(key, message, signature).ok_or(InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.key
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.signature
    }
}

const fn algorithm(
    key: AlgorithmIdentifier,
    signature: AlgorithmIdentifier,
    verify: Verify,
) -> Algorithm {
    Algorithm {
        key,
        signature,
        verify,
    }
}

macro_rules! ecdsa {
    ($curve:ident) => {
        fn $curve<D: Digest>(key: &[u8], message: &[u8], signature: &[u8]) -> Option<()> {
            let key = ::$curve::ecdsa::VerifyingKey::from_sec1_bytes(key).ok()?;
            let signature = ::$curve::ecdsa::Signature::from_der(signature).ok()?;
            key.verify_prehash(&D::digest(message), &signature).ok()
        }
    };
}

ecdsa!(p256);
ecdsa!(p384);
ecdsa!(p521);

fn pkcs1_sha224(key: &[u8], message: &[u8], signature: &[u8]) -> Option<()> {
    let (scheme, digest) = (Pkcs1v15Sign::new::<Sha224>(), Sha224::digest(message));
    let key = rsa_keys::public_key(key)?;
    key.verify(scheme, &digest, signature).ok()
}

/// Verifies RSA-PSS as used in a TLS handshake, where the salt is as long as the digest.
fn pss<const BYTES: usize>(key: &[u8], message: &[u8], signature: &[u8]) -> Option<()> {
    rsa_keys::verify_pss(BYTES, BYTES, key, message, signature)
}

static P256_SHA224: Algorithm = algorithm(ECDSA_P256, ECDSA_SHA224, p256::<Sha224>);
static P256_SHA512: Algorithm = algorithm(ECDSA_P256, ECDSA_SHA512, p256::<Sha512>);
static P384_SHA224: Algorithm = algorithm(ECDSA_P384, ECDSA_SHA224, p384::<Sha224>);
static P384_SHA512: Algorithm = algorithm(ECDSA_P384, ECDSA_SHA512, p384::<Sha512>);
static P521_SHA224: Algorithm = algorithm(ECDSA_P521, ECDSA_SHA224, p521::<Sha224>);
static P521_SHA256: Algorithm = algorithm(ECDSA_P521, ECDSA_SHA256, p521::<Sha256>);
static P521_SHA384: Algorithm = algorithm(ECDSA_P521, ECDSA_SHA384, p521::<Sha384>);
static P521_SHA512: Algorithm = algorithm(ECDSA_P521, ECDSA_SHA512, p521::<Sha512>);
static RSA_SHA224: Algorithm = algorithm(RSA_ENCRYPTION, RSA_PKCS1_SHA224, pkcs1_sha224);
/// In the order of [`PSS_SCHEMES`].
static PSS_KEYS: [Algorithm; 3] = [
    algorithm(PSS_KEY, RSA_PSS_SHA256, pss::<32>),
    algorithm(PSS_KEY, RSA_PSS_SHA384, pss::<48>),
    algorithm(PSS_KEY, RSA_PSS_SHA512, pss::<64>),
];

type Verifier = &'static dyn SignatureVerificationAlgorithm;

static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    let ring = ring_provider().signature_verification_algorithms;
    let mut all = ring.all.to_vec();
    all.extend::<[Verifier; 9]>([
        &P256_SHA224,
        &P256_SHA512,
        &P384_SHA224,
        &P384_SHA512,
        &P521_SHA224,
        &P521_SHA256,
        &P521_SHA384,
        &P521_SHA512,
        &RSA_SHA224,
    ]);
    // TLS 1.3 uses the first algorithm of a scheme. In TLS 1.2 a scheme does not fix the curve.
    let mut mapping: Vec<(SignatureScheme, Vec<Verifier>)> = Vec::new();
    for (scheme, algorithms) in ring.mapping {
        let mut algorithms = algorithms.to_vec();
        match scheme {
            SignatureScheme::ECDSA_NISTP256_SHA256 => algorithms.push(&P521_SHA256),
            SignatureScheme::ECDSA_NISTP384_SHA384 => algorithms.push(&P521_SHA384),
            _ => {}
        }
        mapping.push((*scheme, algorithms));
    }
    let sha512: [Verifier; 3] = [&P521_SHA512, &P384_SHA512, &P256_SHA512];
    mapping.push((SignatureScheme::ECDSA_NISTP521_SHA512, sha512.into()));
    for ((scheme, _), algorithm) in PSS_SCHEMES.iter().zip(&PSS_KEYS) {
        all.push(algorithm);
        mapping.push((*scheme, vec![algorithm]));
    }
    let mapping = mapping.into_iter().map(|(id, all)| (id, &*all.leak()));
    WebPkiSupportedAlgorithms {
        all: all.leak(),
        mapping: mapping.collect::<Vec<_>>().leak(),
    }
});
