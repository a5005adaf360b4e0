//! Extracts metadata from X.509 certificates.

use super::CertificateInfo;
use holdfast_certificate_info::CertificateNames;
use rustls::pki_types::CertificateDer;
use x509_cert::Certificate;
use x509_cert::der::Decode;
use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;

/// Returns a certificate's expiry time and its serial number in OpenSSL's format, or `None` if it
/// cannot be parsed.
pub(super) fn info(der: &CertificateDer<'_>) -> Option<CertificateInfo> {
    let certificate = Certificate::from_der(der).ok()?;
    let body = certificate.tbs_certificate();
    let expires = body.validity().not_after.to_unix_duration().as_secs();
    let mut serial = String::new();
    for byte in body.serial_number().as_bytes() {
        // Skip the leading zero that DER adds to keep the number positive.
        if !(serial.is_empty() && *byte == 0) {
            serial.push_str(&format!("{byte:02X}"));
        }
    }
    if serial.is_empty() {
        serial.push('0');
    }
    Some(CertificateInfo {
        expires_s: i64::try_from(expires).ok()?,
        serial,
    })
}

/// Returns the common name and URIs of a client certificate. Both are empty if it cannot be parsed.
pub(super) fn names(der: &CertificateDer<'_>) -> CertificateNames {
    let mut names = CertificateNames::default();
    let Ok(certificate) = Certificate::from_der(der) else {
        return names;
    };
    let body = certificate.tbs_certificate();
    let parts = body.subject().iter();
    let common = parts.filter(|part| part.oid == COMMON_NAME).last();
    names.common = common.map(|part| part.value.value().to_vec());
    if let Ok(Some((_, others))) = body.get_extension::<SubjectAltName>() {
        let uri = |name: &GeneralName| match name {
            GeneralName::UniformResourceIdentifier(uri) => Some(uri.as_bytes().to_vec()),
            _ => None,
        };
        names.uris = others.0.iter().filter_map(uri).collect();
    }
    names
}

const COMMON_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.3");

/// Returns the metadata of the certificate that expires first.
pub(super) fn first_to_expire(all: &[CertificateDer<'_>]) -> Option<CertificateInfo> {
    all.iter().filter_map(info).min_by_key(|c| c.expires_s)
}
