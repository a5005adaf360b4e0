//! The certificate chain and private key that a node or client presents.

use crate::peers::public_key;
use crate::unsupported::{Signs, check_key};
use rustls::Error;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use std::sync::Arc;

/// Builds a server or client identity from a certificate chain (leaf first, of any X.509 version)
/// and its private key.
///
/// # Errors
/// Fails if the certificate or key is unusable, or if they do not match.
pub fn identity(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    provider: &CryptoProvider,
) -> Result<Arc<SingleCertAndKey>, Box<dyn std::error::Error>> {
    let leaf = chain.first().ok_or(Error::NoCertificatesPresented)?;
    let of_certificate = public_key(leaf)?;
    let algorithms = &provider.signature_verification_algorithms;
    check_key(&of_certificate, Signs::Handshakes, algorithms).map_err(|it| it.to_string())?;
    let key = provider.key_provider.load_private_key(key)?;
    if key.public_key().is_some_and(|own| own != of_certificate) {
        return Err("the private key does not belong to the certificate".into());
    }
    Ok(Arc::new(CertifiedKey::new(chain, key).into()))
}
