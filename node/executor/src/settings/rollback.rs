//! Checks that the previous release can read this node's settings until an upgrade is finalized.

use super::passwords::CHECK_INTERVAL_MS;
use crate::core::Core;
use crate::executor::Executor;
use holdfast_config::names_new_command;
use std::path::Path;

/// Refuses rules that name a command which the previous release lacks. That release would ignore
/// the whole user, or refuse to start.
pub(super) fn check_reversible(core: &Core, rules: &[u8]) -> Result<(), String> {
    match !core.finalized.get() && names_new_command(rules) {
        true => Err(
            "ACL rules cannot name 'holdfast|finalize' until this node has joined and any \
             upgrade is finalized, because the previous release rejects them"
                .into(),
        ),
        false => Ok(()),
    }
}

/// Returns the edits that this node's files need before a rollback.
pub(crate) fn rollback_edits(ex: &Executor) -> Vec<String> {
    if ex.core.finalized.get() {
        return Vec::new();
    }
    let now_ms = ex.core.now.mono_ms();
    let mut checked = ex.shared_settings.rollback_edits.borrow_mut();
    checked.take_if(|(_, at_ms)| now_ms >= *at_ms + CHECK_INTERVAL_MS);
    // Reading a pipe again would block.
    let read = |path: &Path| path.is_file().then(|| ex.core.host.read_file(path).ok())?;
    let check = || (ex.core.config.rollback_edits(read), now_ms);
    checked.get_or_insert_with(check).0.clone()
}
