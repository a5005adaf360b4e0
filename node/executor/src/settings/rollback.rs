//! Checks that the previous release can read this node's settings until an upgrade is finalized.

use crate::core::Core;
use crate::table::UNNAMED_IN_RULES;
use holdfast_config::new_command_in;

/// Refuses rules that name a command which the previous release lacks. That release would ignore
/// the whole user, or refuse to start.
pub(super) fn check_reversible(core: &Core, rules: &[u8]) -> Result<(), String> {
    for word in rules.split(u8::is_ascii_whitespace) {
        let word = String::from_utf8_lossy(word).to_ascii_lowercase();
        if let Some(name) = word.trim_matches(['(', ')']).strip_prefix(['+', '-'])
            && UNNAMED_IN_RULES.contains(&name.as_bytes())
        {
            return Err(format!(
                "ACL rules cannot name '{name}', because that would prevent a rollback to \
                 release 1.0. Use 'holdfast' or '@admin'"
            ));
        }
    }
    let lacking = new_command_in(rules, core.finalized.reaches_1_0());
    match lacking.filter(|_| !core.finalized.is_complete()) {
        Some(name) => Err(format!(
            "ACL rules cannot name '{name}' until this node has joined and any upgrade is \
             finalized, because the previous release rejects them"
        )),
        None => Ok(()),
    }
}
