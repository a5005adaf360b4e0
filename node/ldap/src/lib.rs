//! Verifies passwords against LDAP servers, as configured by the `ldap.*` directives.
//!
//! This crate knows nothing about ACL users or clients, and starts no thread: the caller runs its
//! futures on a tokio runtime.

mod connection;
mod message;
mod server;
mod settings;
mod tls;

use holdfast_config::Config;
use server::Server;
use settings::Settings;
use std::sync::Arc;
use tokio::task::JoinSet;

/// A list of equivalent LDAP servers, with their connections and health.
pub struct Servers(Vec<Arc<Server>>);

impl Servers {
    /// Validates the directives and reads the certificates. Returns `None` if LDAP is disabled.
    ///
    /// # Errors
    /// Returns a message that names the invalid directive.
    pub fn new(config: &Config) -> Result<Option<Servers>, String> {
        let settings = Arc::new(Settings::of(config)?);
        let addresses = settings::addresses(config)?;
        if !addresses.is_empty()
            && let Some(mistake) = settings::likely_mistake(config)
        {
            tracing::warn!("{mistake}");
        }
        let needs_tls = addresses.iter().any(|it| it.needs_tls());
        let tls = needs_tls.then(|| tls::connector(config)).transpose()?;
        let server = |address| Arc::new(Server::new(address, settings.clone(), tls.clone()));
        let servers: Vec<_> = addresses.into_iter().map(server).collect();
        Ok((!servers.is_empty()).then_some(Servers(servers)))
    }

    /// Returns whether the password is valid, or `None` if no server could decide.
    pub async fn verify(&self, name: &[u8], password: &[u8]) -> Option<bool> {
        // A server may accept an empty name or password as an anonymous login (RFC 4513, section
        // 5.1), and may cut a password at a zero byte.
        let name = std::str::from_utf8(name).unwrap_or_default();
        if name.is_empty() || password.is_empty() || password.contains(&0) {
            return Some(false);
        }
        // Failed servers are the last resort, because they may have recovered.
        let (failed, others): (Vec<_>, Vec<_>) = self.0.iter().partition(|it| it.has_failed());
        for server in others.into_iter().chain(failed) {
            if let Some(is_valid) = server.verify(name, password).await {
                return Some(is_valid);
            }
        }
        None
    }

    /// Starts the health checks, which run until the result is dropped.
    pub fn monitor(&self, runtime: &tokio::runtime::Handle) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        for server in &self.0 {
            tasks.spawn_on(server.clone().monitor(), runtime);
        }
        tasks
    }

    /// Returns the lines of `INFO ldap`.
    pub fn info(&self) -> String {
        let all = self.0.iter().enumerate();
        all.map(|(n, server)| format!("ldap_server_{n}:{}\r\n", server.describe()))
            .collect()
    }
}
