//! What a node or a client shows of itself.

use crate::peers::public_key;
use crate::unsupported::{Signs, check_key};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{Error, InconsistentKeys};
use std::sync::Arc;

/// A certificate of any version, followed by its intermediate ones, with its key. For servers and clients.
///
/// # Errors
/// One of them cannot be used, or they do not belong together.
pub fn identity(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    provider: &CryptoProvider,
) -> Result<Arc<SingleCertAndKey>, Error> {
    let leaf = chain.first().ok_or(Error::NoCertificatesPresented)?;
    let of_certificate = public_key(leaf)?;
    let algorithms = &provider.signature_verification_algorithms;
    check_key(&of_certificate, Signs::Handshakes, algorithms)
        .map_err(|unsupported| Error::General(unsupported.to_string()))?;
    let key = provider.key_provider.load_private_key(key)?;
    if key.public_key().is_some_and(|own| own != of_certificate) {
        return Err(InconsistentKeys::KeyMismatch.into());
    }
    Ok(Arc::new(CertifiedKey::new(chain, key).into()))
}
