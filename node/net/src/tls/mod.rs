//! TLS, using rustls, for clients, the cluster bus, the shard logs, `MIGRATE` and slot migration.
//!
//! [`Tls`] is a shared handle to the current configuration. It is consulted for every accepted or
//! opened connection, so new certificates apply to new connections and leave existing ones
//! unaffected. [`Tls::prepare`] validates the whole configuration before a change is accepted, and
//! a failure leaves the old one in effect.
//!
//! Client connections use [`session::Session`], which is non-blocking and holds no buffer while
//! idle. Connections between nodes run as tasks and use tokio-rustls ([`peer`]). The simulator has
//! no TLS.

pub mod peer;

#[cfg(not(madsim))]
mod certificate;
#[cfg(not(madsim))]
mod ciphers;
#[cfg(not(madsim))]
mod context;
#[cfg(not(madsim))]
mod files;
#[cfg(not(madsim))]
mod reload;
#[cfg(not(madsim))]
pub mod session;
#[cfg(not(madsim))]
mod unloaded;

#[cfg(madsim)]
mod stub;
#[cfg(madsim)]
pub use stub::{Prepared, Tls};

#[cfg(not(madsim))]
pub use handle::{Prepared, Tls};

use std::time::Duration;

/// Timeout for a TLS handshake.
pub const HANDSHAKE_LIMIT: Duration = Duration::from_secs(10);

/// The purpose of a connection between nodes. Each has its own TLS directive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Link {
    /// The inter-node port, shared by the cluster bus and the shard logs, and `MIGRATE`
    /// (`tls-cluster`).
    Cluster,
    /// Slot migration (`tls-replication`).
    Replication,
}

pub use holdfast_certificate_info::{CertificateInfo, TlsInfo};

#[cfg(not(madsim))]
mod handle {
    use super::context::{ConfigError, Contexts};
    use super::reload::{Reload, Stamps};
    use super::unloaded::Unloaded;
    use super::{Link, TlsInfo};
    use holdfast_config::Config;
    use rustls::{ClientConfig, ServerConfig};
    use std::fmt;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::{Arc, Mutex, PoisonError, RwLock};
    use std::time::{SystemTime, UNIX_EPOCH};

    #[derive(Default)]
    struct State {
        contexts: Option<Arc<Contexts>>,
        /// Fingerprints of the files from which `contexts` was built.
        stamps: Stamps,
        /// Incremented each time a configuration is installed.
        generation: u64,
        cluster: bool,
        replication: bool,
    }

    #[derive(Default)]
    pub(super) struct Shared {
        state: RwLock<State>,
        pub(super) reload: Mutex<Reload>,
        pub(super) unloaded: Mutex<Unloaded>,
        /// The value of `bind-source-addr`. Stored here because all code that connects to other
        /// nodes has this handle.
        source: RwLock<String>,
        /// Whether writes to clients are artificially blocked.
        held: Arc<AtomicBool>,
    }

    /// A handle to the current TLS configuration. Clones share the same state.
    #[derive(Clone, Default)]
    pub struct Tls(pub(super) Arc<Shared>);

    impl fmt::Debug for Tls {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("Tls")
        }
    }

    impl State {
        fn replace(&mut self, prepared: Prepared) {
            let generation = self.generation + 1;
            *self = State {
                generation,
                ..prepared.0
            };
        }
    }

    /// A validated configuration, ready to be installed by [`Tls::put`].
    pub struct Prepared(State);

    impl fmt::Debug for Prepared {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("Prepared")
        }
    }

    /// How long before a certificate's expiry to start warning. The warning is logged at startup,
    /// on each change, and daily.
    const EXPIRES_SOON_S: i64 = 14 * 24 * 3600;

    pub(super) fn warn_of_expiry(info: &TlsInfo) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now_s = now.map_or(0, |now| now.as_secs() as i64);
        let all = [
            ("tls-cert-file", &info.server),
            ("tls-client-cert-file", &info.client),
            ("tls-ca-cert-file or tls-ca-cert-dir", &info.ca),
        ];
        for (directive, certificate) in all {
            let Some(certificate) = certificate else {
                continue;
            };
            let serial = &certificate.serial;
            match certificate.expires_s - now_s {
                left if left <= 0 => tracing::warn!(
                    "The certificate {serial} of {directive} expired {} days ago: peers will \
                     reject it",
                    -left / 86400
                ),
                left if left < EXPIRES_SOON_S => tracing::warn!(
                    "The certificate {serial} of {directive} expires in {} days",
                    left / 86400
                ),
                _ => {}
            }
        }
    }

    impl Tls {
        /// Returns `true` if the configuration uses TLS anywhere.
        pub fn is_wanted(config: &Config) -> bool {
            config.int("tls-port") != 0
                || config.yes("tls-cluster")
                || config.yes("tls-replication")
        }

        /// Reads the configured files and validates the TLS settings. Harmless problems are logged
        /// as warnings.
        ///
        /// # Errors
        /// Returns a message for the log.
        pub fn prepare(config: &Config) -> Result<Prepared, String> {
            let mut state = State {
                cluster: config.yes("tls-cluster"),
                replication: config.yes("tls-replication"),
                ..State::default()
            };
            if Tls::is_wanted(config) {
                // Take the fingerprints first, so that a file modified during the read is detected
                // later.
                state.stamps = Stamps::of(config);
                let contexts = Contexts::of(config).map_err(|ConfigError(text)| text)?;
                warn_of_expiry(&contexts.info);
                state.contexts = Some(Arc::new(contexts));
            }
            Ok(Prepared(state))
        }

        /// Installs a configuration for new connections.
        pub fn put(&self, prepared: Prepared) {
            self.with_mut(|state| state.replace(prepared));
        }

        /// Like `put`, but does nothing and returns `false` if another configuration was installed
        /// since `generation`.
        pub(super) fn put_over(&self, generation: u64, prepared: Prepared) -> bool {
            self.with_mut(|state| {
                let is_same = state.generation == generation;
                if is_same {
                    state.replace(prepared);
                }
                is_same
            })
        }

        /// Returns the file fingerprints and the generation of the current configuration.
        pub(super) fn stamps(&self) -> (Stamps, u64) {
            self.with(|state| (state.stamps.clone(), state.generation))
        }

        pub(super) fn contexts(&self) -> Option<Arc<Contexts>> {
            self.with(|state| state.contexts.clone())
        }

        fn with<T>(&self, look: impl FnOnce(&State) -> T) -> T {
            look(&self.0.state.read().unwrap_or_else(PoisonError::into_inner))
        }

        fn with_mut<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
            change(&mut self.0.state.write().unwrap_or_else(PoisonError::into_inner))
        }

        /// Returns the configuration for clients of `tls-port`, or `None` if TLS is disabled.
        pub fn for_clients(&self) -> Option<Arc<ServerConfig>> {
            self.with(|s| s.contexts.as_ref().map(|c| c.clients.clone()))
        }

        /// Makes writes to all TLS clients behave as if the socket were full, or stops doing so
        /// (`DEBUG FORCE-TLS-WRITE-ERROR`).
        pub fn hold_writes(&self, on: bool) {
            self.0.held.store(on, Ordering::Relaxed);
        }

        /// Returns the flag set by `hold_writes`, for use by a client connection.
        pub fn held(&self) -> Arc<AtomicBool> {
            self.0.held.clone()
        }

        /// Returns `true` if this kind of link uses TLS.
        pub fn is_for(&self, link: Link) -> bool {
            self.with(|s| match link {
                Link::Cluster => s.cluster,
                Link::Replication => s.replication,
            })
        }

        /// Sets the source address for new connections to other nodes. An empty string means any
        /// address.
        pub fn connect_from(&self, source: &str) {
            let place = self.0.source.write();
            source.clone_into(&mut place.unwrap_or_else(PoisonError::into_inner));
        }

        /// Returns the source address for connections to other nodes, if one is set.
        pub(super) fn source(&self) -> Option<String> {
            let source = self.0.source.read();
            let source = source.unwrap_or_else(PoisonError::into_inner);
            (!source.is_empty()).then(|| source.clone())
        }

        /// Returns the configuration for incoming connections from other nodes, or `None` for plain
        /// TCP.
        pub(super) fn accepting(&self, link: Link) -> Option<Arc<ServerConfig>> {
            self.is_for(link)
                .then(|| self.with(|s| s.contexts.as_ref().and_then(|c| c.nodes.clone())))?
        }

        /// Returns the configuration for outgoing connections to other nodes, if there is a CA.
        pub(super) fn outgoing(&self) -> Option<Arc<ClientConfig>> {
            self.with(|s| s.contexts.as_ref().and_then(|c| c.outgoing.clone()))
        }

        /// Returns the data for `INFO tls`.
        pub fn info(&self) -> TlsInfo {
            self.with(|s| {
                s.contexts
                    .as_ref()
                    .map(|c| c.info.clone())
                    .unwrap_or_default()
            })
        }
    }
}
