//! All data commands, those of modules included, and the ACL categories that they bring.

use std::sync::OnceLock;

use crate::boxed;
use crate::commands::TABLES;
use crate::engine::Engine;
use crate::spec::{Acl, Command, CommandSpec, Flags, NameIndex};

impl Engine {
    /// All data commands, those of modules included.
    pub fn commands() -> &'static [&'static Command] {
        static ALL: OnceLock<Vec<&'static Command>> = OnceLock::new();
        ALL.get_or_init(|| {
            let of_modules = boxed::modules().iter().flat_map(|module| module.commands);
            let tables = TABLES.iter().chain(of_modules);
            tables.copied().flatten().collect()
        })
    }

    /// The data command of that name, in any case.
    pub fn command(name: &[u8]) -> Option<&'static Command> {
        static INDEX: OnceLock<NameIndex<&'static Command>> = OnceLock::new();
        INDEX
            .get_or_init(|| NameIndex::new(Engine::commands().iter().map(|c| (c.spec.name, *c))))
            .get(name)
            .copied()
    }
}

impl CommandSpec {
    /// All ACL categories: the explicit ones, that of its module, and those that follow from the flags.
    pub fn acl_categories(&self) -> Acl {
        let mut all = match self.module_category {
            Some(name) => self.categories.and(Acl::named(name.as_bytes())),
            None => self.categories,
        };
        let f = self.flags;
        if f.has(Flags::WRITE) {
            all = all.and(Acl::WRITE);
        }
        // Reading without keys is no data access, as in Valkey: scripting and pub/sub rows are excepted there by hand.
        if f.has(Flags::READONLY) && !all.has(Acl::SCRIPTING) {
            all = all.and(Acl::READ);
        }
        if f.has(Flags::ADMIN) {
            all = all.and(Acl::ADMIN).and(Acl::DANGEROUS);
        }
        if f.has(Flags::PUBSUB) {
            all = all.and(Acl::PUBSUB);
        }
        if f.has(Flags::BLOCKING) {
            all = all.and(Acl::BLOCKING);
        }
        all.and(if f.has(Flags::FAST) {
            Acl::FAST
        } else {
            Acl::SLOW
        })
    }
}

impl Acl {
    /// All categories with their names: Valkey's, and then those of modules.
    pub fn known() -> &'static [(Acl, &'static str)] {
        static KNOWN: OnceLock<Vec<(Acl, &'static str)>> = OnceLock::new();
        KNOWN.get_or_init(|| {
            let mut known = Acl::ALL.to_vec();
            let all = Engine::commands().iter();
            let all = all.flat_map(|c| c.subcommands.iter().chain([*c]));
            let mut brought: Vec<_> = all.filter_map(|c| c.spec.module_category).collect();
            brought.sort_unstable();
            brought.dedup();
            for name in brought {
                assert!(known.len() < 32, "too many ACL categories");
                known.push((Acl::bit(known.len()), name));
            }
            known
        })
    }

    /// The category of that name, in any case; [`Acl::NONE`] if there is none.
    pub fn named(name: &[u8]) -> Acl {
        let mut known = Acl::known().iter();
        let found = known.find(|(_, known)| known.as_bytes().eq_ignore_ascii_case(name));
        found.map_or(Acl::NONE, |(category, _)| *category)
    }

    /// The names of what is set.
    pub fn category_names(self) -> impl Iterator<Item = &'static str> {
        let set = Acl::known().iter().filter(move |(bit, _)| self.has(*bit));
        set.map(|(_, name)| *name)
    }
}
