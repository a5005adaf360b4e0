//! Signing with private keys that ring cannot load: P-521, other RSA sizes, and RSASSA-PSS keys.

use crate::rsa_keys::{self, PSS, PSS_KEY, PSS_SCHEMES, RSA};
use p521::ecdsa::signature::Signer as _;
use rsa::rand_core::{TryCryptoRng, TryRng};
use rsa::sha2::{Digest, Sha256, Sha384, Sha512};
use rsa::{PrivateKey, Pss};
use rustls::crypto::{KeyProvider, SecureRandom};
use rustls::pki_types::alg_id::{ECDSA_P521, RSA_ENCRYPTION};
use rustls::pki_types::{PrivateKeyDer, SubjectPublicKeyInfoDer};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};
use std::fmt;
use std::sync::Arc;
use x509_cert::der::asn1::UintRef;
use x509_cert::der::{Decode, Encode};

const P521_SCHEME: SignatureScheme = SignatureScheme::ECDSA_NISTP521_SHA512;
/// The TLS schemes for ordinary RSA keys, and their digest lengths.
const RSA_SCHEMES: [(SignatureScheme, usize); 3] = [
    (SignatureScheme::RSA_PSS_SHA256, 32),
    (SignatureScheme::RSA_PSS_SHA384, 48),
    (SignatureScheme::RSA_PSS_SHA512, 64),
];

/// A key provider that prefers ring, which signs faster, and falls back to this module's
/// implementations.
#[derive(Debug)]
pub(crate) struct Signers;

impl KeyProvider for Signers {
    fn load_private_key(&self, der: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        rustls::crypto::ring::sign::any_supported_type(&der).or_else(|refused| {
            let key = p521_key(&der).or_else(|| rsa_key(&der)).ok_or(refused)?;
            Ok(Arc::new(key) as Arc<dyn SigningKey>)
        })
    }
}

#[derive(Clone)]
enum Secret {
    P521(Arc<p521::ecdsa::SigningKey>),
    Rsa(Arc<PrivateKey>),
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

#[derive(Debug)]
struct Key {
    secret: Secret,
    public: SubjectPublicKeyInfoDer<'static>,
    /// The supported schemes with their digest lengths, in order of preference.
    schemes: &'static [(SignatureScheme, usize)],
}

fn p521_key(der: &PrivateKeyDer<'_>) -> Option<Key> {
    let secret = p521::SecretKey::from_der(der.secret_der()).ok()?;
    let secret = p521::ecdsa::SigningKey::from(secret);
    let point = secret.verifying_key().to_sec1_point(false);
    Some(Key {
        public: public_key_to_spki(&ECDSA_P521, point.as_bytes()),
        secret: Secret::P521(Arc::new(secret)),
        schemes: &[(P521_SCHEME, 64)],
    })
}

fn rsa_key(der: &PrivateKeyDer<'_>) -> Option<Key> {
    let (kind, pkcs1) = match der {
        PrivateKeyDer::Pkcs1(key) => (RSA, key.secret_pkcs1_der()),
        other => {
            let info = pkcs8::PrivateKeyInfoRef::from_der(other.secret_der()).ok()?;
            (info.algorithm.oid, info.private_key.as_bytes())
        }
    };
    let (algorithm, schemes) = match kind {
        RSA => (RSA_ENCRYPTION, &RSA_SCHEMES),
        PSS => (PSS_KEY, &PSS_SCHEMES),
        _ => return None,
    };
    // RFC 8017, A.1.2: version, n, e, d, p, q and three precomputed values.
    let [_, n, e, d, p, q, ..] = <[_; 9]>::try_from(rsa_keys::integers(pkcs1)?).ok()?;
    let secret = PrivateKey::from_components(n, e, d, vec![p, q]).ok()?;
    let integers = Vec::<UintRef<'_>>::from_der(pkcs1).ok()?;
    let public = integers.get(1..3)?.to_vec().to_der().ok()?;
    Some(Key {
        secret: Secret::Rsa(Arc::new(secret)),
        public: public_key_to_spki(&algorithm, public),
        schemes,
    })
}

impl SigningKey for Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let mut schemes = self.schemes.iter().copied();
        let (scheme, digest_len) = schemes.find(|(scheme, _)| offered.contains(scheme))?;
        Some(Box::new(KeySigner {
            secret: self.secret.clone(),
            scheme,
            digest_len,
        }))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(self.public.clone())
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        match self.secret {
            Secret::P521(_) => SignatureAlgorithm::ECDSA,
            Secret::Rsa(_) => SignatureAlgorithm::RSA,
        }
    }
}

#[derive(Debug)]
struct KeySigner {
    secret: Secret,
    scheme: SignatureScheme,
    digest_len: usize,
}

impl Signer for KeySigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signed = match &self.secret {
            Secret::P521(key) => {
                let signed: Result<p521::ecdsa::Signature, _> = key.try_sign(message);
                signed.ok().map(|it| it.to_der().as_bytes().to_vec())
            }
            Secret::Rsa(key) => {
                let random = &mut Random(crate::ring_provider().secure_random);
                macro_rules! with {
                    ($hash:ty) => {
                        key.sign_with_rng(random, Pss::<$hash>::new(), &<$hash>::digest(message))
                    };
                }
                match self.digest_len {
                    32 => with!(Sha256).ok(),
                    48 => with!(Sha384).ok(),
                    _ => with!(Sha512).ok(),
                }
            }
        };
        signed.ok_or_else(|| Error::General("signing failed".into()))
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }
}

/// The operating system's random source, for salts and blinding.
struct Random(&'static dyn SecureRandom);

impl TryRng for Random {
    type Error = Error;

    fn try_next_u32(&mut self) -> Result<u32, Error> {
        self.try_next_u64().map(|number| number as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Error> {
        let mut bytes = [0; 8];
        self.try_fill_bytes(&mut bytes)?;
        Ok(u64::from_le_bytes(bytes))
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Error> {
        Ok(self.0.fill(bytes)?)
    }
}

impl TryCryptoRng for Random {}
