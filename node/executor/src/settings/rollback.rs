//! Checks that the previous release can read this node's settings until an upgrade is finalized.

use crate::core::Core;
use holdfast_config::names_new_command;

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
