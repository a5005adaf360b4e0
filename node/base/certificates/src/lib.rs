//! Certificate verification and identities for TLS connections.
//!
//! Redis and Valkey verify certificates with OpenSSL, which accepts some that the Web PKI rules
//! reject: X.509 version 1 certificates, as created by Redis's `utils/gen-test-certs.sh`, and
//! self-signed certificates that are both CA and leaf, as created by `openssl req -x509`.
//! [`Authorities`] accepts these under the same conditions as OpenSSL. It also accepts critical
//! policy extensions and RSA-PSS signatures with any salt length. All other certificates are
//! verified by webpki. [`provider`] adds algorithms that ring lacks.
//!
//! No check here is weaker than OpenSSL as configured by Valkey.

mod algorithms;
mod authorities;
mod identity;
mod path;
mod peers;
mod rsa_keys;
mod signers;
mod unsupported;

pub use algorithms::{provider, ring_provider};
pub use authorities::{Authorities, Usage};
pub use identity::identity;
pub use peers::{HostNames, Peers, verify_tls12, verify_tls13};
pub use unsupported::Unsupported;
