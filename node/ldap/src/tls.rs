//! The TLS configuration for connections to LDAP servers.

use holdfast_certificates::{Authorities, HostNames, Peers};
use holdfast_config::Config;
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::sync::Arc;
use tokio_rustls::TlsConnector;

const CA: &str = "ldap.tls_ca_cert_path";
const CERTIFICATE: &str = "ldap.tls_cert_path";
const KEY: &str = "ldap.tls_key_path";

fn certificates(config: &Config, name: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    CertificateDer::pem_file_iter(config.home_path(config.get(name)))
        .and_then(Iterator::collect)
        .map_err(|error| format!("{name}: {error}"))
}

pub fn connector(config: &Config) -> Result<TlsConnector, String> {
    let provider = Arc::new(holdfast_certificates::provider());
    let trusted = match config.get(CA) {
        "" => rustls_native_certs::load_native_certs().certs,
        _ => certificates(config, CA)?,
    };
    let trusted = Authorities::new(&trusted, &provider);
    if trusted.count() == 0 {
        return Err(format!("{CA} must name a file with a usable certificate"));
    }
    let verifier = Peers::servers(Arc::new(trusted), HostNames::Required);
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let client = match (config.get(CERTIFICATE), config.get(KEY)) {
        ("", "") => builder.with_no_client_auth(),
        // This is not an error, because scripts set the two directives one after the other.
        ("", _) | (_, "") => {
            tracing::warn!("An LDAP client certificate needs both {CERTIFICATE} and {KEY}");
            builder.with_no_client_auth()
        }
        (_, key) => {
            let chain = certificates(config, CERTIFICATE)?;
            let key = PrivateKeyDer::from_pem_file(config.home_path(key))
                .map_err(|error| format!("{KEY}: {error}"))?;
            let identity = holdfast_certificates::identity(chain, key, &provider)
                .map_err(|error| format!("{CERTIFICATE}: {error}"))?;
            builder.with_client_cert_resolver(identity)
        }
    };
    Ok(Arc::new(client).into())
}
