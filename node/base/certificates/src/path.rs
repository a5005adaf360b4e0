//! Certificate path validation under OpenSSL's rules, for certificates that webpki rejects.

use crate::Usage;
use crate::authorities::{Authorities, encoded};
use crate::rsa_keys::{PSS, PssParameters};
use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer, TrustAnchor, UnixTime};
use webpki::{
    Error, RawPublicKeyEntity, RequiredEkuNotFoundContext, UnsupportedSignatureAlgorithmContext,
};
use x509_cert::der::asn1::{AnyRef, ObjectIdentifier};
use x509_cert::der::oid::AssociatedOid;
use x509_cert::der::{Decode, Encode, Reader, SliceReader, Tag};
use x509_cert::ext::pkix::{
    BasicConstraints, CertificatePolicies, ExtendedKeyUsage, InhibitAnyPolicy, KeyUsage,
    NameConstraints, PolicyConstraints, PolicyMappings, SubjectAltName,
};
use x509_cert::{Certificate, Version};

/// The maximum number of peer-supplied intermediates considered, which bounds the work.
const INTERMEDIATES_MAX: usize = 8;

const SERVER_AUTH: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.1");
const CLIENT_AUTH: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.2");
const CRL_DISTRIBUTION_POINTS: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.31");
const OCSP_NO_CHECK: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.48.1.5");

/// Verifies a chain that webpki cannot handle: a version 1 or 2 leaf, a leaf that is itself a CA,
/// or an unsupported extension or signature algorithm.
pub(crate) fn verify(
    authorities: &Authorities,
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    now: UnixTime,
    usage: Usage,
) -> Result<(), Error> {
    let (mut head_der, mut head) = (leaf, parsed(leaf)?);
    check_leaf(&head, now, usage)?;
    let sent = intermediates.iter().take(INTERMEDIATES_MAX);
    let sent: Vec<_> = sent
        .filter_map(|der| Some((der, parsed(der).ok()?)))
        .collect();
    let mut reason = Error::UnknownIssuer;
    for below in 0..=sent.len() {
        let name = encoded(head.tbs_certificate().issuer())?;
        for anchor in authorities.named(&name) {
            let signed = check_signature(authorities, head_der, &head, &key_of(anchor)?)
                // Name constraints are too rare to implement here, so reject them. webpki enforces
                // them on the paths it validates.
                .and_then(|()| match anchor.name_constraints {
                    Some(_) => Err(Error::NameConstraintViolation),
                    None => authorities.may_sign(anchor, below, now),
                });
            match signed {
                Ok(()) => return Ok(()),
                Err(e) => reason = e,
            }
        }
        let issuer = sent.iter().find(|(_, issuer)| {
            if issuer.tbs_certificate().subject() != head.tbs_certificate().issuer() {
                return false;
            }
            let signed = check_intermediate(issuer, below, now, usage)
                .and_then(|()| encoded(issuer.tbs_certificate().subject_public_key_info()))
                .and_then(|key| check_signature(authorities, head_der, &head, &key));
            if let (Err(cause), Error::UnknownIssuer) = (&signed, &reason) {
                reason = cause.clone();
            }
            signed.is_ok()
        });
        match issuer {
            Some(issuer) => (head_der, head) = issuer.clone(),
            None => break,
        }
    }
    Err(reason)
}

fn parsed(der: &CertificateDer<'_>) -> Result<Certificate, Error> {
    let certificate = Certificate::from_der(der).map_err(|_| Error::BadDer)?;
    let body = certificate.tbs_certificate();
    if body.extensions().is_some() && body.version() != Version::V3 {
        return Err(Error::UnsupportedCertVersion);
    }
    if body.signature() != certificate.signature_algorithm() {
        return Err(Error::SignatureAlgorithmMismatch);
    }
    Ok(certificate)
}

/// Returns the decoded value of extension `T`, if present.
fn extension<'a, T: Decode<'a> + AssociatedOid>(
    certificate: &'a Certificate,
) -> Result<Option<T>, Error> {
    let found = certificate.tbs_certificate().get_extension::<T>();
    Ok(found.map_err(|_| Error::BadDer)?.map(|(_, value)| value))
}

/// Checks the validity period and critical extensions, as required for every certificate in a path.
fn check_any(certificate: &Certificate, now: UnixTime) -> Result<(), Error> {
    let validity = certificate.tbs_certificate().validity();
    let time = |t: x509_cert::time::Time| UnixTime::since_unix_epoch(t.to_unix_duration());
    let (not_before, not_after) = (time(validity.not_before), time(validity.not_after));
    if now < not_before {
        return Err(Error::CertNotValidYet {
            time: now,
            not_before,
        });
    }
    if now > not_after {
        return Err(Error::CertExpired {
            time: now,
            not_after,
        });
    }
    const KNOWN: [ObjectIdentifier; 10] = [
        BasicConstraints::OID,
        KeyUsage::OID,
        ExtendedKeyUsage::OID,
        SubjectAltName::OID,
        // OpenSSL evaluates these only on request, and Valkey does not request it.
        CertificatePolicies::OID,
        PolicyMappings::OID,
        PolicyConstraints::OID,
        InhibitAnyPolicy::OID,
        CRL_DISTRIBUTION_POINTS,
        OCSP_NO_CHECK,
    ];
    let extensions = certificate
        .tbs_certificate()
        .extensions()
        .into_iter()
        .flatten();
    match extensions
        .filter(|e| e.critical)
        .all(|e| KNOWN.contains(&e.extn_id))
    {
        true => Ok(()),
        false => Err(Error::UnsupportedCriticalExtension),
    }
}

fn check_extended_usage(certificate: &Certificate, usage: Usage) -> Result<(), Error> {
    let wanted = match usage {
        Usage::Server => SERVER_AUTH,
        Usage::Client => CLIENT_AUTH,
    };
    match extension::<ExtendedKeyUsage>(certificate)? {
        Some(allowed) if !allowed.0.contains(&wanted) => Err(Error::RequiredEkuNotFoundContext(
            RequiredEkuNotFoundContext {
                required: usage.purpose(),
                present: Vec::new(),
            },
        )),
        _ => Ok(()),
    }
}

/// Checks that a certificate is valid as a leaf for `usage`, without verifying its signature.
pub(crate) fn check_leaf(
    certificate: &Certificate,
    now: UnixTime,
    usage: Usage,
) -> Result<(), Error> {
    check_any(certificate, now)?;
    check_extended_usage(certificate, usage)?;
    let allowed = extension::<KeyUsage>(certificate)?.is_none_or(|key| {
        let exchanges = usage == Usage::Server && key.key_encipherment();
        key.digital_signature() || key.key_agreement() || exchanges
    });
    match allowed {
        true => Ok(()),
        false => Err(Error::EndEntityUsedAsCa),
    }
}

fn check_intermediate(
    certificate: &Certificate,
    below: usize,
    now: UnixTime,
    usage: Usage,
) -> Result<(), Error> {
    check_any(certificate, now)?;
    check_extended_usage(certificate, usage)?;
    if certificate.tbs_certificate().version() != Version::V3 {
        return Err(Error::EndEntityUsedAsCa);
    }
    if extension::<NameConstraints>(certificate)?.is_some() {
        return Err(Error::NameConstraintViolation);
    }
    check_signer(certificate, below)
}

/// Checks that a configured CA may currently sign certificates, with `below` intermediates between
/// it and the leaf.
pub(crate) fn check_authority(
    certificate: &Certificate,
    below: usize,
    now: UnixTime,
) -> Result<(), Error> {
    match check_any(certificate, now) {
        // An administrator chose to trust this CA, so unknown critical extensions are ignored.
        Ok(()) | Err(Error::UnsupportedCriticalExtension) => {}
        Err(e) => return Err(e),
    }
    let body = certificate.tbs_certificate();
    match body.version() {
        Version::V3 => check_signer(certificate, below),
        // These versions have no CA flag. They count as a CA only if self-signed.
        Version::V1 | Version::V2 if body.issuer() == body.subject() => Ok(()),
        Version::V1 | Version::V2 => Err(Error::EndEntityUsedAsCa),
    }
}

fn check_signer(certificate: &Certificate, below: usize) -> Result<(), Error> {
    let signs = extension::<KeyUsage>(certificate)?.is_none_or(|key| key.key_cert_sign());
    match extension::<BasicConstraints>(certificate)? {
        Some(BasicConstraints { ca: true, .. }) if !signs => Err(Error::EndEntityUsedAsCa),
        Some(BasicConstraints {
            ca: true,
            path_len_constraint,
        }) => match path_len_constraint {
            Some(most) if below > usize::from(most) => Err(Error::PathLenConstraintViolated),
            _ => Ok(()),
        },
        _ => Err(Error::EndEntityUsedAsCa),
    }
}

/// Returns a CA's public key as a DER `SubjectPublicKeyInfo`.
pub(crate) fn key_of(anchor: &TrustAnchor<'_>) -> Result<Vec<u8>, Error> {
    let key = AnyRef::new(Tag::Sequence, &anchor.subject_public_key_info);
    key.and_then(|key| key.to_der()).map_err(|_| Error::BadDer)
}

/// Returns the part of a certificate that its signature covers. Encoding the parsed certificate
/// could give other bytes, because that changes the format of some dates.
fn signed_part(der: &[u8]) -> x509_cert::der::Result<&[u8]> {
    SliceReader::new(AnyRef::from_der(der)?.value())?.tlv_bytes()
}

/// Verifies the signature of `certificate`, which was parsed from `der`, with the public key `key`.
fn check_signature(
    authorities: &Authorities,
    der: &[u8],
    certificate: &Certificate,
    key: &[u8],
) -> Result<(), Error> {
    let body = signed_part(der).map_err(|_| Error::BadDer)?;
    let signature = certificate.signature().as_bytes().ok_or(Error::BadDer)?;
    let used = certificate.signature_algorithm();
    let parameters = used.parameters.as_ref().filter(|_| used.oid == PSS);
    if let Some(pss) = parameters.and_then(|it| PssParameters::parse(it.into())) {
        let verified = pss.verify(key, body, signature);
        return verified.ok_or(Error::InvalidSignatureForPublicKey);
    }
    let key = SubjectPublicKeyInfoDer::from(key);
    let key = RawPublicKeyEntity::try_from(&key)?;
    let algorithm = encoded(certificate.signature_algorithm())?;
    let algorithm = AnyRef::from_der(&algorithm).map_err(|_| Error::BadDer)?;
    let all = authorities.algorithms().all;
    let unknown = UnsupportedSignatureAlgorithmContext {
        signature_algorithm_id: algorithm.value().to_vec(),
        supported_algorithms: all.iter().map(|a| a.signature_alg_id()).collect(),
    };
    let mut result = Err(Error::UnsupportedSignatureAlgorithmContext(unknown));
    for known in all {
        if known.signature_alg_id().as_ref() != algorithm.value() {
            continue;
        }
        result = key.verify_signature(*known, body, signature);
        // One signature algorithm can be used with several curves, so try the next on a key
        // mismatch.
        if !matches!(
            result,
            Err(Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_))
        ) {
            break;
        }
    }
    result
}
