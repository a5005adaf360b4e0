//! RSA features that ring lacks: PSS signatures with any salt length, and RSASSA-PSS keys (RFC
//! 4055).

use rsa::sha2::{Digest, Sha224, Sha256, Sha384, Sha512};
use rsa::{BoxedUint, Pss, PublicKey};
use rustls::SignatureScheme;
use rustls::pki_types::AlgorithmIdentifier;
use std::ops::RangeInclusive;
use x509_cert::der::asn1::{AnyRef, ObjectIdentifier, UintRef};
use x509_cert::der::{self, Decode, Reader, TagMode, TagNumber};
use x509_cert::spki::{AlgorithmIdentifierRef, SubjectPublicKeyInfoRef};

pub(crate) const RSA: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.1");
pub(crate) const PSS: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.10");
const MGF1: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.8");

/// The algorithm identifier of a [`PSS`] key without parameter restrictions.
pub(crate) const PSS_KEY: AlgorithmIdentifier =
    AlgorithmIdentifier::from_slice(b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0a");

/// The TLS schemes for RSASSA-PSS keys (`rsa_pss_pss_*`, RFC 8446, 4.2.3), with their digest
/// lengths.
pub(crate) const PSS_SCHEMES: [(SignatureScheme, usize); 3] = [
    (SignatureScheme::Unknown(0x0809), 32),
    (SignatureScheme::Unknown(0x080a), 48),
    (SignatureScheme::Unknown(0x080b), 64),
];

/// Supported modulus sizes, the same as in ring.
pub(crate) const BITS: RangeInclusive<u32> = 2048..=8192;

/// Parses the integers of a PKCS #1 key: the modulus and exponent of a public key, or all
/// components of a private key.
pub(crate) fn integers(key: &[u8]) -> Option<Vec<BoxedUint>> {
    let integers = Vec::<UintRef<'_>>::from_der(key).ok()?.into_iter();
    let converted = integers.map(|integer| {
        let bits = u32::try_from(integer.as_bytes().len() * 8).ok()?;
        BoxedUint::from_be_slice(integer.as_bytes(), bits).ok()
    });
    converted.collect()
}

/// Returns the modulus size of a public key, in bits.
pub(crate) fn bits(key: &[u8]) -> Option<u32> {
    let integers = Vec::<UintRef<'_>>::from_der(key).ok()?;
    let modulus = integers.first()?.as_bytes();
    Some(u32::try_from(modulus.len() * 8).ok()? - modulus.first()?.leading_zeros())
}

/// Parses a public key. Returns `None` if it is malformed or has an unsupported size.
pub(crate) fn public_key(key: &[u8]) -> Option<PublicKey> {
    bits(key).filter(|bits| BITS.contains(bits))?;
    let [modulus, exponent] = <[BoxedUint; 2]>::try_from(integers(key)?).ok()?;
    PublicKey::new(modulus, exponent).ok()
}

/// Verifies a PSS signature that uses the SHA-2 function with a digest of `digest_len` bytes.
pub(crate) fn verify_pss(
    digest_len: usize,
    salt_len: usize,
    key: &[u8],
    message: &[u8],
    signature: &[u8],
) -> Option<()> {
    let key = public_key(key)?;
    macro_rules! with {
        ($hash:ty) => {{
            let scheme = Pss::<$hash>::new_with_salt(salt_len);
            key.verify(scheme, &<$hash>::digest(message), signature)
                .ok()
        }};
    }
    match digest_len {
        28 => with!(Sha224),
        32 => with!(Sha256),
        48 => with!(Sha384),
        64 => with!(Sha512),
        _ => None,
    }
}

/// `RSASSA-PSS-params` that use the same SHA-2 function for the digest and for MGF1.
#[derive(Clone, Copy)]
pub(crate) struct PssParameters {
    digest_len: usize,
    salt_len: u16,
}

impl PssParameters {
    /// Parses the parameters. Returns `None` if they are malformed or unsupported.
    pub fn parse(parameters: AnyRef<'_>) -> Option<PssParameters> {
        fn field<'a, T>(reader: &mut impl Reader<'a>, number: u32) -> der::Result<Option<T>>
        where
            T: der::DecodeValue<'a, Error = der::Error> + der::FixedTag + 'a,
        {
            reader.context_specific(TagNumber(number), TagMode::Explicit)
        }
        let fields = parameters.sequence(|reader| {
            let hash = field::<AlgorithmIdentifierRef<'_>>(reader, 0)?;
            let mask = field::<AlgorithmIdentifierRef<'_>>(reader, 1)?;
            der::Result::Ok((
                hash,
                mask,
                field::<u16>(reader, 2)?,
                field::<u8>(reader, 3)?,
            ))
        });
        // Both functions must be present, because they default to the unsupported SHA-1.
        let (Some(hash), Some(mask), salt_len, None | Some(1)) = fields.ok()? else {
            return None;
        };
        let mask_hash: AlgorithmIdentifierRef<'_> = mask.parameters?.decode_as().ok()?;
        let digest_len = match hash.oid.to_string().as_str() {
            "2.16.840.1.101.3.4.2.1" => 32,
            "2.16.840.1.101.3.4.2.2" => 48,
            "2.16.840.1.101.3.4.2.3" => 64,
            "2.16.840.1.101.3.4.2.4" => 28,
            _ => return None,
        };
        (mask.oid == MGF1 && mask_hash.oid == hash.oid).then_some(PssParameters {
            digest_len,
            salt_len: salt_len.unwrap_or(20),
        })
    }

    /// Verifies a signature with these parameters. `key` is a `SubjectPublicKeyInfo`.
    pub fn verify(self, key: &[u8], message: &[u8], signature: &[u8]) -> Option<()> {
        let key = SubjectPublicKeyInfoRef::from_der(key).ok()?;
        let is_allowed = match (key.algorithm.oid, key.algorithm.parameters) {
            (RSA, _) | (PSS, None) => true,
            // A restricted key fixes the hash function and a minimum salt length.
            (PSS, Some(fixed)) => PssParameters::parse(fixed).is_some_and(|fixed| {
                fixed.digest_len == self.digest_len && fixed.salt_len <= self.salt_len
            }),
            _ => false,
        };
        let key = key.subject_public_key.as_bytes().filter(|_| is_allowed)?;
        let salt_len = usize::from(self.salt_len);
        verify_pss(self.digest_len, salt_len, key, message, signature)
    }
}
