//! The settings that tools compare between nodes.

use crate::executor::Executor;
use std::collections::BTreeMap;

impl Executor {
    /// Returns the settings that should be equal on all nodes: directives by name, and users as
    /// `user NAME` with a short digest of their rules and password hashes.
    pub fn comparable_settings(&self) -> BTreeMap<String, String> {
        let mut settings = self.access.user_digests().clone();
        let directives = self.core.config.comparable();
        settings.extend(directives.map(|(name, value)| (name.to_owned(), value)));
        settings
    }
}
