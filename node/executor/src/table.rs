//! The command table. It holds the specification of every command, and refers to the server's own
//! handlers by index.

use holdfast_engine::{Command, CommandSpec, Engine, Flags, Key, NameIndex};
use smallvec::SmallVec;

/// How a command is executed.
#[derive(Clone, Copy)]
pub enum Run {
    /// By the engine.
    Data(&'static Command),
    /// By the server's handler with this index.
    Server(usize),
}

/// Special handling of a command in transactions and in subscriber mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Special {
    None,
    /// Executed immediately even inside a transaction: `EXEC`, `DISCARD`, `MULTI`, `WATCH`, `QUIT`,
    /// `RESET`.
    NotQueued,
    /// `EXEC`, whose routing depends on the keys of the queued commands.
    Exec,
    /// Allowed for a RESP2 client in subscriber mode.
    Subscriber,
    SubscriberNotQueued,
}

/// One command or subcommand.
pub struct Entry {
    /// The entry's index in the table.
    pub id: u16,
    /// The name used in statistics and errors, such as `config|get`.
    pub full_name: String,
    pub spec: &'static CommandSpec,
    pub run: Run,
    pub subs: Vec<u16>,
    /// The container command, for a subcommand.
    pub parent: Option<u16>,
    /// Special handling in transactions and in subscriber mode.
    pub special: Special,
    /// Whether the command runs a script or function, whose flags then apply.
    pub runs_scripts: bool,
    /// Whether the command is a write that does more than delete data.
    pub may_grow: bool,
    /// The argument index of the command's only key. `None` if it has no key or may have several.
    pub only_key: Option<u8>,
}

impl Entry {
    pub(crate) fn selects_db(&self) -> bool {
        self.spec.flags.has(Flags::SELECTS_DB)
    }
}

fn may_grow(spec: &CommandSpec) -> bool {
    // `XACK` frees memory, although its key specification calls it an update.
    let only_deletes = spec.name == "xack" || spec.keys.iter().all(|it| it.flags.has(Key::DELETE));
    spec.flags.has(Flags::WRITE) && (spec.flags.has(Flags::DENYOOM) || !only_deletes)
}

/// All commands, indexed by name.
pub struct Table {
    entries: Vec<Entry>,
    index: NameIndex<u16>,
    /// Index by original name, ignoring `rename-command`.
    originals: NameIndex<u16>,
    /// Whether `rename-command` is in use.
    is_renamed: bool,
    /// The top-level commands that `rename-command` has not removed.
    callable: Vec<u16>,
}

impl Table {
    /// Builds the table, applying the `rename-command` pairs in order. An empty new name removes
    /// the command. Also returns the server's handlers by index, which renaming does not affect.
    ///
    /// # Errors
    /// Returns Valkey's error text for an invalid pair.
    pub(crate) fn of<F: Copy>(
        server: &[&'static [Command<F>]],
        renames: &[(String, String)],
    ) -> Result<(Table, Vec<F>), &'static str> {
        let mut entries = Vec::new();
        let mut functions = Vec::new();
        for c in Engine::commands() {
            add_data(&mut entries, c, None);
        }
        for c in server.iter().copied().flatten() {
            // Add a server command only if the engine has none of that name.
            if !entries
                .iter()
                .any(|e: &Entry| e.parent.is_none() && e.spec.name == c.spec.name)
            {
                add_server(&mut entries, &mut functions, c, None);
            }
        }
        let mut names: Vec<(&'static str, u16)> = entries
            .iter()
            .filter(|e| e.parent.is_none())
            .map(|e| (e.spec.name, e.id))
            .collect();
        let originals = NameIndex::new(names.clone());
        for (old, new) in renames {
            let at = names.iter().position(|(n, _)| n.eq_ignore_ascii_case(old));
            let Some(at) = at else {
                return Err("No such command in rename-command");
            };
            let (_, id) = names.remove(at);
            if !new.is_empty() {
                if names.iter().any(|(n, _)| n.eq_ignore_ascii_case(new)) {
                    return Err("Target command name already exists");
                }
                // Leaking is fine, because the table is built at most once and lives as long as the
                // process.
                names.push((Box::leak(new.to_ascii_lowercase().into_boxed_str()), id));
            }
        }
        let mut callable: Vec<u16> = names.iter().map(|(_, id)| *id).collect();
        callable.sort_unstable();
        let table = Table {
            entries,
            index: NameIndex::new(names),
            originals,
            is_renamed: !renames.is_empty(),
            callable,
        };
        Ok((table, functions))
    }

    /// Looks up the command for `argv`. For an unknown subcommand, returns its container.
    #[inline]
    pub fn find(&self, argv: &[&[u8]]) -> Option<&Entry> {
        self.find_in(&self.index, argv)
    }

    /// Like [`Table::find`], by original names only, as used by other nodes and in files.
    pub fn find_own(&self, argv: &[&[u8]]) -> Option<&Entry> {
        self.find_in(&self.originals, argv)
    }

    /// Looks up a command that was read from the log, a replication stream or a file. Both names
    /// are tried, because such a command has its `rename-command` name if a client sent it, and its
    /// original name if the server generated it.
    pub fn find_logged(&self, argv: &[&[u8]]) -> Option<&Entry> {
        self.find(argv).or_else(|| self.find_own(argv))
    }

    /// Returns `argv` with a renamed command's original name restored, or `None` if it was called
    /// by that name. `id` identifies the command or subcommand.
    #[inline]
    pub fn own_words<'a>(&self, id: u16, argv: &[&'a [u8]]) -> Option<SmallVec<&'a [u8], 16>> {
        if !self.is_renamed {
            return None;
        }
        let entry = self.entry(id);
        let entry = entry.parent.map_or(entry, |parent| self.entry(parent));
        let own = entry.spec.name.as_bytes();
        let (used, rest) = argv.split_first()?;
        let words = std::iter::once(own).chain(rest.iter().copied());
        (!used.eq_ignore_ascii_case(own)).then(|| words.collect())
    }

    #[inline]
    fn find_in(&self, index: &NameIndex<u16>, argv: &[&[u8]]) -> Option<&Entry> {
        let entry = &self.entries[usize::from(*index.get(argv.first()?)?)];
        if entry.subs.is_empty() {
            return Some(entry);
        }
        Some(
            argv.get(1)
                .and_then(|name| self.sub(entry, name))
                .unwrap_or(entry),
        )
    }

    /// Looks up a subcommand of `entry` by name.
    pub fn sub(&self, entry: &Entry, name: &[u8]) -> Option<&Entry> {
        entry
            .subs
            .iter()
            .map(|id| &self.entries[usize::from(*id)])
            .find(|e| e.spec.name.as_bytes().eq_ignore_ascii_case(name))
    }

    /// Looks up a command by its name, or a subcommand by `container|sub`.
    pub fn by_name(&self, name: &[u8]) -> Option<&Entry> {
        if let Some(bar) = name.iter().position(|b| *b == b'|') {
            let entry = self.entry(*self.index.get(&name[..bar])?);
            return self.sub(entry, &name[bar + 1..]);
        }
        Some(self.entry(*self.index.get(name)?))
    }

    /// Returns the command with the given id.
    pub fn entry(&self, id: u16) -> &Entry {
        &self.entries[usize::from(id)]
    }

    /// Returns the top-level commands that clients can call.
    pub fn callable(&self) -> impl ExactSizeIterator<Item = &Entry> {
        self.callable.iter().map(|id| self.entry(*id))
    }

    /// Returns all commands and subcommands, ordered by id.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }
}

/// The commands that release 1.0 lacks. It would ignore a user whose rules name one, or refuse to
/// start, so only their container and their categories can grant them.
pub(crate) const UNNAMED_IN_RULES: [&[u8]; 3] = [
    b"holdfast|differences",
    b"holdfast|resync",
    b"holdfast|standby",
];

/// ACL rules refer to commands by their original names.
impl holdfast_acl::Commands for Table {
    fn id(&self, name: &[u8]) -> Option<u16> {
        if UNNAMED_IN_RULES
            .iter()
            .any(|it| it.eq_ignore_ascii_case(name))
        {
            return None;
        }
        let (name, sub) = match name.iter().position(|c| *c == b'|') {
            Some(bar) => (&name[..bar], Some(&name[bar + 1..])),
            None => (name, None),
        };
        let id = *self.originals.get(name)?;
        match sub {
            Some(sub) => self.sub(self.entry(id), sub).map(|entry| entry.id),
            None => Some(id),
        }
    }

    fn count(&self) -> usize {
        self.entries.len()
    }

    fn row(&self, id: u16) -> holdfast_acl::Row<'_> {
        let entry = self.entry(id);
        holdfast_acl::Row {
            full_name: &entry.full_name,
            categories: entry.spec.acl_categories(),
            subcommands: &entry.subs,
            is_subcommand: entry.parent.is_some(),
        }
    }
}

fn special(flags: Flags) -> Special {
    let is_queued = !flags.has(Flags::NOT_QUEUED);
    match (is_queued, flags.has(Flags::ALLOW_SUBSCRIBED)) {
        _ if flags.has(Flags::EXECUTES_QUEUE) => Special::Exec,
        (true, false) => Special::None,
        (true, true) => Special::Subscriber,
        (false, false) => Special::NotQueued,
        (false, true) => Special::SubscriberNotQueued,
    }
}

fn add(entries: &mut Vec<Entry>, spec: &'static CommandSpec, run: Run, parent: Option<u16>) -> u16 {
    let id = entries.len() as u16;
    let full_name = match parent {
        Some(p) => format!("{}|{}", entries[usize::from(p)].full_name, spec.name),
        None => spec.name.to_string(),
    };
    entries.push(Entry {
        id,
        full_name,
        spec,
        run,
        subs: Vec::new(),
        parent,
        special: special(spec.flags),
        may_grow: may_grow(spec),
        runs_scripts: spec.flags.has_any(Flags::RUNS_SCRIPT),
        only_key: spec.only_key().and_then(|at| u8::try_from(at).ok()),
    });
    if let Some(p) = parent {
        entries[usize::from(p)].subs.push(id);
    }
    id
}

fn add_data(entries: &mut Vec<Entry>, c: &'static Command, parent: Option<u16>) {
    let id = add(entries, &c.spec, Run::Data(c), parent);
    for sub in c.subcommands {
        add_data(entries, sub, Some(id));
    }
}

fn add_server<F: Copy>(
    entries: &mut Vec<Entry>,
    functions: &mut Vec<F>,
    c: &'static Command<F>,
    parent: Option<u16>,
) {
    let id = add(entries, &c.spec, Run::Server(functions.len()), parent);
    functions.push(c.run);
    for sub in c.subcommands {
        add_server(entries, functions, sub, Some(id));
    }
}
