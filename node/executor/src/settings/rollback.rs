//! Checks that the previous release can read this node's settings until an upgrade is finalized.

use crate::core::Core;
use holdfast_config::new_command_in;

/// Refuses rules that name a command which the previous release lacks. That release would ignore
/// the whole user, or refuse to start.
pub(super) fn check_reversible(core: &Core, rules: &[u8]) -> Result<(), String> {
    match new_command_in(rules).filter(|_| !core.finalized.get()) {
        Some(name) => Err(format!(
            "ACL rules cannot name '{name}' until this node has joined and any upgrade is \
             finalized, because the previous release rejects them"
        )),
        None => Ok(()),
    }
}
