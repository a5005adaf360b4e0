//! The rustls verifiers for server and client certificates.

use crate::unsupported::{Signs, check_key};
use crate::{Authorities, Usage};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerMisbehaved,
    SignatureScheme,
};
use std::sync::Arc;
use webpki::{EndEntityCert, RawPublicKeyEntity, anchor_from_trusted_cert};
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::{Encode, Tag};

/// Whether a server's certificate must match the host name that was connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostNames {
    /// Names are not checked. Used between nodes, whose addresses can change.
    Ignored,
    /// Names are checked unless the certificate has none, as is common for Redis and Valkey
    /// certificates.
    ComparedIfAny,
    Required,
}

/// Verifies server or client certificates against a set of trusted CAs.
#[derive(Debug)]
pub struct Peers {
    authorities: Arc<Authorities>,
    names: Vec<DistinguishedName>,
    mandatory: bool,
    hosts: HostNames,
}

impl Peers {
    /// Creates a verifier for client certificates. If `mandatory` is set, clients without one are
    /// rejected.
    pub fn clients(authorities: Arc<Authorities>, mandatory: bool) -> Peers {
        Peers {
            names: authorities.names(),
            authorities,
            mandatory,
            hosts: HostNames::Ignored,
        }
    }

    pub fn servers(authorities: Arc<Authorities>, hosts: HostNames) -> Peers {
        Peers {
            names: Vec::new(),
            authorities,
            mandatory: true,
            hosts,
        }
    }

    fn check_host(&self, leaf: &CertificateDer<'_>, host: &ServerName<'_>) -> Result<(), Error> {
        if self.hosts == HostNames::Ignored {
            return Ok(());
        }
        let known = EndEntityCert::try_from(leaf)
            .and_then(|certificate| certificate.verify_is_valid_for_subject_name(host));
        let presented = match known {
            Ok(()) => return Ok(()),
            Err(webpki::Error::CertNotValidForName(names)) => names.presented,
            // Certificates before version 3 cannot have subject alternative names.
            Err(webpki::Error::UnsupportedCertVersion) => Vec::new(),
            Err(_) => return Err(CertificateError::BadEncoding.into()),
        };
        match !presented.is_empty() || self.hosts == HostNames::Required {
            true => Err(CertificateError::NotValidForNameContext {
                expected: host.to_owned(),
                presented,
            }
            .into()),
            false => Ok(()),
        }
    }
}

/// Returns the DER-encoded public key of a certificate of any X.509 version.
pub(crate) fn public_key(
    certificate: &CertificateDer<'_>,
) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    let parts = anchor_from_trusted_cert(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let key = AnyRef::new(Tag::Sequence, &parts.subject_public_key_info);
    let key = key.and_then(|key| key.to_der());
    Ok(key.map_err(|_| CertificateError::BadEncoding)?.into())
}

/// Verifies a TLS 1.2 handshake signature against the key in the peer's certificate. In TLS 1.2 a
/// scheme does not fix the curve, so all of its algorithms are tried.
///
/// # Errors
/// Fails if the signature is invalid or uses an unknown scheme.
pub fn verify_tls12(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let mut known = algorithms.mapping.iter();
    let Some((_, candidates)) = known.find(|(scheme, _)| *scheme == signed.scheme) else {
        return Err(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme.into());
    };
    let key = public_key(certificate)?;
    check_key(&key, Signs::Handshakes, algorithms)?;
    let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
    let mut candidates = candidates.iter();
    match candidates.any(|a| {
        key.verify_signature(*a, message, signed.signature())
            .is_ok()
    }) {
        true => Ok(HandshakeSignatureValid::assertion()),
        false => Err(CertificateError::BadSignature.into()),
    }
}

/// Verifies a TLS 1.3 handshake signature against the key in the peer's certificate.
///
/// # Errors
/// See [`verify_tls12`].
pub fn verify_tls13(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let key = public_key(certificate)?;
    check_key(&key, Signs::Handshakes, algorithms)?;
    verify_tls13_signature_with_raw_key(message, &key, signed, algorithms)
}

impl ServerCertVerifier for Peers {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let usage = Usage::Server;
        self.authorities
            .verify(end_entity, intermediates, now, usage)?;
        self.check_host(end_entity, server_name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12(message, certificate, signed, self.authorities.algorithms())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13(message, certificate, signed, self.authorities.algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.authorities.algorithms().supported_schemes()
    }
}

impl ClientCertVerifier for Peers {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.names
    }

    fn client_auth_mandatory(&self) -> bool {
        self.mandatory
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let usage = Usage::Client;
        self.authorities
            .verify(end_entity, intermediates, now, usage)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12(message, certificate, signed, self.authorities.algorithms())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13(message, certificate, signed, self.authorities.algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.authorities.algorithms().supported_schemes()
    }
}
