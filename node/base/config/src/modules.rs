//! `loadmodule` lines and module directives from Redis 8, Redis Stack and valkey-bundle.

use super::{Config, lookup};
use holdfast_engine::boxed;

/// The error for `loadmodule` and `MODULE LOAD`.
pub const NO_MODULES: &str = "Holdfast loads no modules: third-party code could stall the process \
     and break its durability guarantees";

/// Prefixes of modules that have many directives for their internals, which vary between versions.
const TUNING_PREFIXES: &[&str] = &["search-", "search.", "json."];

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// Returns whether the server provides the features of the module library at `path`.
pub fn is_built_in(path: &str) -> bool {
    boxed::module_in(path).is_some() || file_name(path) == "libvalkey_ldap.so"
}

/// Returns whether a file may contain the directive `name` although it is not in the table.
pub(super) fn is_module_tuning(name: &str) -> bool {
    TUNING_PREFIXES.iter().any(|it| name.starts_with(it))
}

/// Returns the directive that an argument of a `loadmodule` line sets. For the module with the
/// `TS.` commands, both `COMPACTION_POLICY` and `ts-compaction-policy` set `ts-compaction-policy`.
fn directive_of(module: &boxed::Module, argument: &str) -> Option<String> {
    let name = argument.to_ascii_lowercase().replace('_', "-");
    let name = match name.as_str() {
        // Legacy names.
        "chunk-type" => "encoding",
        "maxexpansions" => "maxprefixexpansions",
        name => name,
    };
    let commands = module.commands.iter().copied().flatten();
    commands
        .filter_map(|command| command.spec.name.split_once('.'))
        .map(|(family, _)| {
            let family = family.to_ascii_lowercase() + "-";
            let name = name.strip_prefix(&family).unwrap_or(name);
            family + name
        })
        .find(|directive| lookup(directive).is_some())
}

impl Config {
    /// Applies a `loadmodule` line. Rejects an unknown module instead of silently running without
    /// it.
    pub(super) fn load_module(
        &mut self,
        path: &str,
        arguments: &[String],
        line: usize,
    ) -> Result<(), String> {
        // Redis Stack loads these two whether or not an application uses them.
        if ["rediscompat.so", "redisgears.so"].contains(&file_name(path)) {
            self.warnings.push(format!(
                "The module '{path}' is not loaded: its commands and triggers are not supported."
            ));
            return Ok(());
        }
        if !is_built_in(path) {
            return Err(NO_MODULES.into());
        }
        let module = boxed::module_in(path);
        let directive = |word: &str| directive_of(module?, word);
        let mut words = arguments.iter().peekable();
        // As in the original modules, a final name without a value is ignored.
        while let (Some(name), Some(&value)) = (words.next(), words.peek()) {
            if let Some(directive) = directive(name) {
                self.directive(&[directive, value.clone()], line)?;
                words.next();
            } else {
                self.warnings.push(format!(
                    "{name} of a loadmodule line has no effect: there is no such directive"
                ));
                // Some arguments, such as `NOGC`, take no value.
                words.next_if(|word| directive(word).is_none());
            }
        }
        Ok(())
    }
}
