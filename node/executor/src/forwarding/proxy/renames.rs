//! Applies the primary's `rename-command` directives in a proxy.
//!
//! The payload of [`Type::Renames`] is a list of old and new names, each after its length (4 bytes).

use super::wire::{self, Type};
use crate::core::Core;
use crate::forwarding::frames::{Invalid, put_sized, take_sized};
use crate::table::Table;
use std::collections::BTreeMap;

pub(super) type Renames = Vec<(String, String)>;

/// Writes this node's renames. New names often serve as secrets, so a restricted proxy only learns
/// that the old ones are gone.
pub(super) fn put(out: &mut Vec<u8>, core: &Core, is_restricted: bool) {
    wire::put_with(out, Type::Renames, |out| {
        for (old, new) in core.config.renames() {
            if !is_restricted || core.own_table.find(&[old.as_bytes()]).is_some() {
                put_sized(out, old.as_bytes());
                put_sized(out, if is_restricted { b"" } else { new.as_bytes() });
            }
        }
    });
}

pub(super) fn decode(mut body: &[u8]) -> Result<Renames, Invalid> {
    let text = |bytes| String::from_utf8_lossy(bytes).to_ascii_lowercase();
    let mut renames = Vec::new();
    while !body.is_empty() {
        renames.push((text(take_sized(&mut body)?), text(take_sized(&mut body)?)));
    }
    Ok(renames)
}

/// The command tables that a proxy has used. A table is never freed, so each is built only once.
#[derive(Default)]
pub(super) struct Tables(BTreeMap<Renames, &'static Table>);

impl std::fmt::Debug for Tables {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} command tables", self.0.len())
    }
}

impl Tables {
    pub fn get(&mut self, renames: &Renames) -> &'static Table {
        if renames.is_empty() {
            return Table::shared();
        }
        self.0.entry(renames.clone()).or_insert_with(|| {
            let table = Table::build(&applicable(renames));
            Box::leak(Box::new(table.expect("only valid renames remain")))
        })
    }
}

/// Adapts the renames of a primary whose version has other commands.
fn applicable(renames: &Renames) -> Renames {
    let mut kept = Renames::new();
    for (old, new) in renames {
        let exists = |name: &String| match kept.iter().rfind(|it| [&it.0, &it.1].contains(&name)) {
            Some((_, new)) => new == name && !name.is_empty(),
            None => Table::shared().find(&[name.as_bytes()]).is_some(),
        };
        if exists(old) {
            let new = Some(new).filter(|it| *it == old || !exists(it));
            kept.push((old.clone(), new.cloned().unwrap_or_default()));
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renames_of_unknown_commands_are_skipped() {
        let pairs = [
            ("future", "x"),
            ("x", "y"),
            ("get", "a"),
            ("a", "b"),
            ("echo", "set"),
            ("echo", ""),
        ];
        let renames = pairs.map(|(old, new)| (old.into(), new.into()));
        let table = Tables::default().get(&renames.into());
        let found = ["y", "a", "b", "echo", "set"]
            .map(|it| table.find(&[it.as_bytes()]).map_or("", |it| it.spec.name));
        assert_eq!(found, ["", "", "get", "", "set"]);
    }
}
