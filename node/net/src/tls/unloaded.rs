//! Verifies TLS files that have changed but are not loaded yet, because the next start needs them.
//!
//! They must load, and a node that uses them must be able to link with one that has not restarted.
//! This node's current configuration stands in for that peer.

use super::context::{ConfigError, Contexts};
use super::handle::Tls;
use super::reload::Stamps;
use holdfast_config::Config;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::{ClientConnection, Connection, ServerConnection};
use std::error::Error;
use std::net::Ipv4Addr;
use std::sync::{MutexGuard, PoisonError};

const INTERVAL_MS: u64 = 2000;

#[derive(Debug, Default)]
pub(super) struct Unloaded {
    next_check_ms: u64,
    is_running: bool,
    /// The generation of the configuration to which the following fields apply.
    generation: u64,
    /// The files at the previous check.
    seen: Stamps,
    /// The result for those files, once they have been verified.
    result: Option<Result<(), String>>,
}

impl Tls {
    /// Returns why a restart with the current files would fail, if it would.
    pub fn files_error(&self) -> Option<String> {
        let (generation, state) = (self.stamps().1, self.unloaded());
        (state.result.clone()?.err()).filter(|_| state.generation == generation)
    }

    /// Starts a check on another thread if one is due.
    pub(super) fn check_unloaded_if_due(&self, config: &Config, now_ms: u64) {
        let mut state = self.unloaded();
        if state.is_running || now_ms < state.next_check_ms {
            return;
        }
        state.next_check_ms = now_ms + INTERVAL_MS;
        let (tls, config, loaded) = (self.clone(), config.clone(), self.stamps());
        let thread = std::thread::Builder::new().name("tls-check".into());
        let started = thread.spawn(move || {
            tls.check_unloaded(&config, loaded);
            tls.unloaded().is_running = false;
        });
        state.is_running = started.is_ok();
    }

    fn unloaded(&self) -> MutexGuard<'_, Unloaded> {
        (self.0.unloaded.lock()).unwrap_or_else(PoisonError::into_inner)
    }

    fn check_unloaded(&self, config: &Config, (loaded, generation): (Stamps, u64)) {
        let found = Stamps::of(config);
        let is_skipped = found == loaded || found.has_pipe();
        let mut state = self.unloaded();
        // Files are verified once they stop changing, because a key may follow its certificate.
        if (&state.seen, state.generation) != (&found, generation) {
            (state.seen, state.generation, state.result) = (found, generation, None);
            return;
        }
        // A failure is checked again, because the time or a file's mode may have been its cause.
        if is_skipped || state.result == Some(Ok(())) {
            return;
        }
        drop(state);
        let result = verify(config, self.contexts().as_deref());
        let is_first = self.unloaded().result.replace(result.clone()).is_none();
        if is_first && let Err(reason) = result {
            tracing::warn!("The changed TLS files would not work after a restart: {reason}");
        }
    }
}

fn verify(config: &Config, old: Option<&Contexts>) -> Result<(), String> {
    let new = Contexts::of(config).map_err(|ConfigError(text)| text)?;
    let now_s = UnixTime::now().as_secs() as i64;
    if let Some(it) =
        (new.info.server.iter().chain(&new.info.client)).find(|it| it.expires_s <= now_s)
    {
        return Err(format!("the certificate {} has expired", it.serial));
    }
    let has_links = config.yes("tls-cluster") || config.yes("tls-replication");
    // A node that cannot link with itself says nothing about its peers.
    let Some(old) = old.filter(|it| has_links && link(it, it).is_ok()) else {
        return Ok(());
    };
    (link(&new, old).and_then(|()| link(old, &new)))
        .map_err(|error| format!("a link with a node that has the loaded files fails: {error}"))
}

/// Runs the handshake between two nodes in memory.
fn link(from: &Contexts, to: &Contexts) -> Result<(), Box<dyn Error>> {
    let (client, server) = (from.outgoing.clone().zip(to.nodes.clone())).ok_or("no CA is set")?;
    let name = ServerName::from(Ipv4Addr::LOCALHOST);
    let mut sender = Connection::from(ClientConnection::new(client, name)?);
    let mut receiver = Connection::from(ServerConnection::new(server)?);
    while sender.wants_write() {
        let mut flight = Vec::new();
        while sender.wants_write() {
            sender.write_tls(&mut flight)?;
        }
        let mut rest = &flight[..];
        while !rest.is_empty() && receiver.read_tls(&mut rest)? > 0 {
            receiver.process_new_packets()?;
        }
        std::mem::swap(&mut sender, &mut receiver);
    }
    Ok(())
}
