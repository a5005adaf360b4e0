//! No TLS: what the simulator has in its place.

use super::TlsInfo;

/// Says no to every question.
#[derive(Debug, Clone, Default)]
pub struct Tls;

#[derive(Debug)]
pub struct Prepared;

impl Tls {
    /// Nothing to read.
    ///
    /// # Errors
    /// None.
    pub fn prepare(_config: &holdfast_config::Config) -> Result<Prepared, String> {
        Ok(Prepared)
    }

    pub fn put(&self, _prepared: Prepared) {}

    /// Nothing to look at.
    pub fn reload_if_due(&self, _config: &holdfast_config::Config, _now_ms: u64) {}

    /// Nothing to hold up.
    pub fn hold_writes(&self, _on: bool) {}

    pub fn is_for(&self, _link: super::Link) -> bool {
        false
    }

    pub fn info(&self) -> TlsInfo {
        TlsInfo::default()
    }
}
