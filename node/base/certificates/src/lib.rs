//! Which certificates are trusted on TLS connections, and how a node proves its own.
//!
//! Redis and Valkey verify with OpenSSL, which takes certificates that the rules of the public web
//! refuse: those of X.509 version 1, as `utils/gen-test-certs.sh` of Redis makes them, and a
//! self-signed certificate that is authority and leaf at once, as `openssl req -x509` does. [`Authorities`]
//! takes them under OpenSSL's conditions, and likewise those with critical policy extensions or
//! with RSA-PSS signatures of any salt length. All other certificates are verified by webpki.
//! [`provider`] adds algorithms that ring lacks.
//!
//! Nothing here is weaker than OpenSSL as Valkey uses it.

mod algorithms;
mod authorities;
mod identity;
mod path;
mod peers;
mod rsa_keys;
mod signers;
mod unsupported;

pub use algorithms::provider;
pub use authorities::{Authorities, Usage};
pub use identity::identity;
pub use peers::{HostNames, Peers, verify_tls12, verify_tls13};
pub use unsupported::Unsupported;
