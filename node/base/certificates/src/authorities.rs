//! The set of trusted certificate authorities (CAs).

use crate::path;
use crate::unsupported::{Signs, Unsupported, check_key};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use rustls::{CertificateError, DistinguishedName, Error, OtherError};
use std::sync::Arc;
use webpki::{EndEntityCert, KeyUsage, VerifiedPath, anchor_from_trusted_cert};
use x509_cert::Certificate;
use x509_cert::der::{Decode, Encode};

/// The role in which a certificate is presented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// Presented by the side that accepted the connection.
    Server,
    /// Presented by the side that initiated the connection.
    Client,
}

impl Usage {
    pub(crate) fn purpose(self) -> KeyUsage {
        match self {
            Usage::Server => KeyUsage::server_auth(),
            Usage::Client => KeyUsage::client_auth(),
        }
    }
}

/// The certificates of the trusted CAs.
#[derive(Debug)]
pub struct Authorities {
    /// Parallel to `anchors`.
    certificates: Vec<Authority>,
    anchors: Vec<TrustAnchor<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

#[derive(Debug)]
struct Authority {
    der: CertificateDer<'static>,
    /// `None` if only webpki can parse the certificate. Its validity period and constraints then go
    /// unchecked, since webpki ignores them for trust anchors.
    parsed: Option<Certificate>,
}

impl Authorities {
    /// Creates the set from `certificates`, skipping any that cannot be parsed.
    pub fn new(certificates: &[CertificateDer<'static>], provider: &CryptoProvider) -> Authorities {
        let usable = certificates.iter().filter_map(|der| {
            let anchor = anchor_from_trusted_cert(der).ok()?.to_owned();
            let parsed = Certificate::from_der(der).ok();
            let der = der.clone();
            Some((Authority { der, parsed }, anchor))
        });
        let (certificates, anchors) = usable.unzip();
        Authorities {
            certificates,
            anchors,
            algorithms: provider.signature_verification_algorithms,
        }
    }

    /// Returns the number of usable CAs.
    pub fn count(&self) -> usize {
        self.anchors.len()
    }

    /// Returns the name of each CA whose key type is unsupported, with the reason.
    pub fn unsupported(&self) -> Vec<(String, Unsupported)> {
        let all = self.anchors.iter().zip(&self.certificates);
        all.filter_map(|(anchor, authority)| {
            let key = path::key_of(anchor).ok()?;
            let reason = check_key(&key, Signs::Certificates, &self.algorithms).err()?;
            let parsed = authority.parsed.as_ref();
            let name = parsed.map(|it| it.tbs_certificate().subject().to_string());
            Some((name.unwrap_or_default(), reason))
        })
        .collect()
    }

    /// Returns the CAs' subject names, which a client uses to choose its certificate.
    pub(crate) fn names(&self) -> Vec<DistinguishedName> {
        let names = self.anchors.iter();
        names
            .map(|anchor| DistinguishedName::in_sequence(&anchor.subject))
            .collect()
    }

    pub(crate) fn algorithms(&self) -> &WebPkiSupportedAlgorithms {
        &self.algorithms
    }

    /// Verifies that `leaf` is either a configured self-signed certificate or chains to a trusted
    /// CA, directly or through `intermediates`.
    ///
    /// # Errors
    /// Returns the reason why the certificate is not trusted.
    pub fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        usage: Usage,
    ) -> Result<(), Error> {
        if let Some(own) = self.self_signed(leaf) {
            return path::check_leaf(own, now, usage).map_err(error);
        }
        let verified = EndEntityCert::try_from(leaf).and_then(|certificate| {
            let is_current = |path: &VerifiedPath<'_>| {
                let intermediates = path.intermediate_certificates().count();
                self.may_sign(path.anchor(), intermediates, now)
            };
            certificate.verify_for_usage(
                self.algorithms.all,
                &self.anchors,
                intermediates,
                now,
                usage.purpose(),
                None,
                Some(&is_current),
            )?;
            Ok(())
        });
        match verified {
            Err(
                webpki::Error::UnsupportedCertVersion
                | webpki::Error::CaUsedAsEndEntity
                | webpki::Error::UnsupportedCriticalExtension
                | webpki::Error::UnsupportedSignatureAlgorithmContext(_)
                | webpki::Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_),
            ) => path::verify(self, leaf, intermediates, now, usage),
            other => other,
        }
        .map_err(error)
    }

    /// Returns the configured certificate that is identical to `leaf`, provided that it is
    /// self-signed. As in OpenSSL, a configured certificate that is not self-signed is trusted only
    /// if its issuer is.
    fn self_signed(&self, leaf: &CertificateDer<'_>) -> Option<&Certificate> {
        let same = self.certificates.iter().find(|a| a.der == *leaf)?;
        let parsed = same.parsed.as_ref()?;
        let body = parsed.tbs_certificate();
        (body.issuer() == body.subject()).then_some(parsed)
    }

    /// Returns the CAs whose subject equals the DER-encoded `name`.
    pub(crate) fn named<'a>(&'a self, name: &'a [u8]) -> impl Iterator<Item = &'a TrustAnchor<'a>> {
        let anchors = self.anchors.iter();
        anchors
            .filter(move |anchor| DistinguishedName::in_sequence(&anchor.subject).as_ref() == name)
    }

    /// Checks that some configured certificate for `anchor` is currently valid and permits
    /// `intermediates` intermediate certificates.
    pub(crate) fn may_sign(
        &self,
        anchor: &TrustAnchor<'_>,
        intermediates: usize,
        now: UnixTime,
    ) -> Result<(), webpki::Error> {
        let mut reason = webpki::Error::UnknownIssuer;
        for (own, authority) in self.anchors.iter().zip(&self.certificates) {
            if own != anchor {
                continue;
            }
            let checked = match &authority.parsed {
                Some(certificate) => path::check_authority(certificate, intermediates, now),
                None => Ok(()),
            };
            match checked {
                Ok(()) => return Ok(()),
                Err(e) => reason = e,
            }
        }
        Err(reason)
    }
}

/// Converts a webpki error to a rustls error, which determines the TLS alert and the log message.
fn error(error: webpki::Error) -> Error {
    match error {
        webpki::Error::CertExpired { time, not_after } => {
            CertificateError::ExpiredContext { time, not_after }
        }
        webpki::Error::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer,
        webpki::Error::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        webpki::Error::BadDer | webpki::Error::BadDerTime | webpki::Error::TrailingData(_) => {
            CertificateError::BadEncoding
        }
        webpki::Error::UnsupportedSignatureAlgorithmContext(context) => {
            return Unsupported::signature(&context.signature_algorithm_id).into();
        }
        webpki::Error::UnsupportedSignatureAlgorithmForPublicKeyContext(context) => {
            return Unsupported::key(&context.public_key_algorithm_id).into();
        }
        other => CertificateError::Other(OtherError(Arc::new(other))),
    }
    .into()
}

/// Re-encodes a parsed structure as DER.
pub(crate) fn encoded(part: &impl Encode) -> Result<Vec<u8>, webpki::Error> {
    part.to_der().map_err(|_| webpki::Error::BadDer)
}
