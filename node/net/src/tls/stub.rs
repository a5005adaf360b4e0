//! A stub that replaces TLS in the simulator.

use super::TlsInfo;

/// A TLS handle for which TLS is always disabled.
#[derive(Debug, Clone, Default)]
pub struct Tls;

#[derive(Debug)]
pub struct Prepared;

impl Tls {
    /// Does nothing.
    ///
    /// # Errors
    /// Never fails.
    pub fn prepare(_config: &holdfast_config::Config) -> Result<Prepared, String> {
        Ok(Prepared)
    }

    pub fn put(&self, _prepared: Prepared) {}

    /// Does nothing.
    pub fn reload_if_due(&self, _config: &holdfast_config::Config, _now_ms: u64) {}

    pub fn files_error(&self) -> Option<String> {
        None
    }

    /// Does nothing.
    pub fn hold_writes(&self, _on: bool) {}

    pub fn is_for(&self, _link: super::Link) -> bool {
        false
    }

    pub fn info(&self) -> TlsInfo {
        TlsInfo::default()
    }
}
