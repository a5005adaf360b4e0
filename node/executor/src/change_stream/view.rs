//! Decides how much of an effect a user may see.
//!
//! A key is visible if the user may `DUMP` it, since a change can reveal a value of any type.

use crate::table::Table;
use holdfast_acl::{Request, User};
use holdfast_engine::spec::CommandSpec;
use holdfast_engine::{Flags, Key, key_slot};
use smallvec::SmallVec;

pub(crate) type Words<'a> = SmallVec<&'a [u8], 8>;

/// The visible part of an effect.
pub(crate) struct Shown<'a> {
    pub db: u16,
    pub keys: Words<'a>,
    /// The command, or nothing if it is redacted.
    pub argv: Words<'a>,
}

impl Shown<'_> {
    pub fn slot(&self) -> Option<u16> {
        self.keys.first().map(|key| key_slot(key))
    }
}

/// A key that an effect reads or writes.
struct Access<'a> {
    db: u16,
    key: &'a [u8],
    is_written: bool,
}

/// A user's view of the effects.
pub(crate) struct View<'a> {
    pub user: &'a User,
    /// The commands under their original names.
    pub table: &'a Table,
    pub databases: u16,
}

impl View<'_> {
    /// Whether the user may list and dump keys. Without that, the stream would reveal more than
    /// the user's other commands do.
    pub fn may_follow(&self, db: u16, name: &[u8]) -> bool {
        self.sees_database(db) && self.sees_key(db, name)
    }

    /// Returns what the user may see of an effect in database `db`.
    pub(crate) fn show<'a>(&self, db: u16, argv: Words<'a>) -> Option<Shown<'a>> {
        let spec = self.table.find(&argv).map(|it| it.spec);
        let (mut keys, mut accesses) = (Words::new(), SmallVec::<Access<'a>, 4>::new());
        let is_restricted = !self.user.is_unrestricted();
        if let Some(spec) = spec {
            // The arguments match the key specs, since the primary has executed the command.
            let _ = spec.each_key(&argv, &mut |at, flags| {
                if let Some(&key) = argv.get(at).filter(|_| !flags.has(Key::NOT_KEY)) {
                    keys.push(key);
                    let is_written = !flags.has(Key::RO);
                    accesses.extend(is_restricted.then_some(Access {
                        db,
                        key,
                        is_written,
                    }));
                }
            });
        }
        if !is_restricted {
            return Some(Shown { db, keys, argv });
        }
        let Some(spec) = spec.filter(|_| !keys.is_empty()) else {
            return self
                .sees_keyless(db, spec, &argv)
                .then_some(Shown { db, keys, argv });
        };
        // `MOVE` and `COPY` write their last key in the database that they name.
        if let Some(&db) = named_databases(spec, &argv).last() {
            if spec.name == "copy" {
                accesses.pop();
            }
            accesses.push(Access {
                db,
                key: keys.last()?,
                is_written: true,
            });
        }
        let all = accesses.len();
        accesses.retain(|it| self.sees_key(it.db, it.key));
        if accesses.len() == all {
            return Some(Shown { db, keys, argv });
        }
        accesses.retain(|it| it.is_written);
        Some(Shown {
            db: accesses.first()?.db,
            keys: accesses.iter().map(|it| it.key).collect(),
            argv: self.narrowed(db, spec, &argv),
        })
    }

    /// Returns a command without the invisible keys, or nothing unless it treats each key
    /// independently.
    fn narrowed<'a>(&self, db: u16, spec: &CommandSpec, argv: &[&'a [u8]]) -> Words<'a> {
        if !spec.flags.has(Flags::INDEPENDENT_KEYS) {
            return Words::new();
        }
        let visible = argv[1..]
            .chunks(spec.args_per_key())
            .filter(|it| self.sees_key(db, it[0]));
        argv[..1].iter().chain(visible.flatten()).copied().collect()
    }

    fn sees_keyless(&self, db: u16, spec: Option<&CommandSpec>, argv: &[&[u8]]) -> bool {
        match spec.map(|it| (it.name, it)) {
            _ if argv[0].eq_ignore_ascii_case(b"function") => {
                self.permits(db, &[b"FUNCTION", b"DUMP"])
            }
            Some(("flushall", _)) => true,
            Some(("flushdb", _)) => self.sees_database(db),
            Some(("swapdb", spec)) => named_databases(spec, argv)
                .iter()
                .any(|db| self.sees_database(*db)),
            // An index definition names key prefixes, and may belong to any database.
            _ => (0..self.databases).all(|db| self.sees_all_keys(db)),
        }
    }

    fn sees_key(&self, db: u16, key: &[u8]) -> bool {
        self.permits(db, &[b"DUMP", key])
    }

    fn sees_database(&self, db: u16) -> bool {
        self.permits(db, &[b"SCAN", b"0"])
    }

    fn sees_all_keys(&self, db: u16) -> bool {
        let request = self.request(db, &[b"DUMP", b"key"]);
        request.is_some_and(|it| self.user.permits_with_all_keys(&it, Key::ACCESS))
    }

    fn permits(&self, db: u16, argv: &[&[u8]]) -> bool {
        self.request(db, argv)
            .is_some_and(|it| self.user.check(&it).is_ok())
    }

    fn request<'a>(&self, db: u16, argv: &'a [&'a [u8]]) -> Option<Request<'a>> {
        self.table.find(argv).map(|entry| Request {
            id: entry.id,
            is_subcommand: entry.parent.is_some(),
            spec: entry.spec,
            argv,
            db,
            databases: self.databases,
        })
    }
}

fn named_databases(spec: &CommandSpec, argv: &[&[u8]]) -> SmallVec<u16, 2> {
    let mut named = SmallVec::new();
    if let Some(find) = spec.databases {
        find(argv, &mut |_, db| named.extend(u16::try_from(db).ok()));
    }
    named
}
