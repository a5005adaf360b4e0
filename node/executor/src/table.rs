//! The table of all commands. It has their rows, and numbers for the server's own functions.

use holdfast_engine::{Command, CommandSpec, Engine, NameIndex};
use smallvec::SmallVec;

/// What a command of the table does.
#[derive(Clone, Copy)]
pub enum Run {
    /// The engine executes it.
    Data(&'static Command),
    /// The server does, by its function of this number.
    Server(usize),
}

/// Commands that are not queued by `MULTI`, or are treated apart for other reasons.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Special {
    None,
    /// Executed although a transaction is open: `EXEC`, `DISCARD`, `MULTI`, `WATCH`, `QUIT`, `RESET`.
    NotQueued,
    /// `EXEC` itself: routed by what is queued.
    Exec,
    /// May be used by a RESP2 client with subscriptions.
    Subscriber,
    SubscriberNotQueued,
}

/// One command or subcommand.
pub struct Entry {
    /// Its index in the table.
    pub id: u16,
    /// As statistics and errors name it: `config|get`.
    pub full_name: String,
    pub spec: &'static CommandSpec,
    pub run: Run,
    pub subs: Vec<u16>,
    /// The container that it belongs to.
    pub parent: Option<u16>,
    /// How transactions and subscriptions treat it.
    pub special: Special,
    /// It runs scripts or functions, and does what they do.
    pub runs_scripts: bool,
    /// Where its only key is among the arguments; `None` if it may have several, or has none.
    pub only_key: Option<u8>,
}

/// All commands, found by name.
pub struct Table {
    entries: Vec<Entry>,
    index: NameIndex<u16>,
    /// By their own names, whatever `rename-command` says.
    originals: NameIndex<u16>,
    /// `rename-command` has said something.
    is_renamed: bool,
    /// Without subcommands, and without those that `rename-command` has taken away.
    callable: Vec<u16>,
}

impl Table {
    /// A table with `rename-command` pairs applied, in order; an empty new name removes the command.
    /// With it the functions of the server's rows, by their numbers, which no renaming changes.
    ///
    /// # Errors
    /// What is wrong with a pair, as Valkey says it.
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
            // What both have, the server does: it may need the engine's part as well.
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
                // At most once a process: the table lives as long as it.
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

    /// The command that `argv` means; the container itself if it has no such subcommand.
    #[inline]
    pub fn find(&self, argv: &[&[u8]]) -> Option<&Entry> {
        self.find_in(&self.index, argv)
    }

    /// [`Table::find`] by the commands' own names. Other nodes, and files, know no others.
    pub fn find_own(&self, argv: &[&[u8]]) -> Option<&Entry> {
        self.find_in(&self.originals, argv)
    }

    /// A command of effects, of a stream or of a file. Names of `rename-command` are there where
    /// clients have used them. What a server does by itself has the commands' own names.
    pub fn find_logged(&self, argv: &[&[u8]]) -> Option<&Entry> {
        self.find(argv).or_else(|| self.find_own(argv))
    }

    /// The words of a command that came under a name of `rename-command`, with its own name in
    /// front. `None`: it came under its own. `id`: the command, or the subcommand.
    #[inline]
    pub fn own_words<'a>(&self, id: u16, argv: &[&'a [u8]]) -> Option<SmallVec<[&'a [u8]; 16]>> {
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

    /// A subcommand by its name.
    pub fn sub(&self, entry: &Entry, name: &[u8]) -> Option<&Entry> {
        entry
            .subs
            .iter()
            .map(|id| &self.entries[usize::from(*id)])
            .find(|e| e.spec.name.as_bytes().eq_ignore_ascii_case(name))
    }

    /// A command by its name alone, or by `container|sub`.
    pub fn by_name(&self, name: &[u8]) -> Option<&Entry> {
        if let Some(bar) = name.iter().position(|b| *b == b'|') {
            let entry = self.entry(*self.index.get(&name[..bar])?);
            return self.sub(entry, &name[bar + 1..]);
        }
        Some(self.entry(*self.index.get(name)?))
    }

    /// A command by its id.
    pub fn entry(&self, id: u16) -> &Entry {
        &self.entries[usize::from(id)]
    }

    /// The commands that clients can call, without their subcommands.
    pub fn callable(&self) -> impl ExactSizeIterator<Item = &Entry> {
        self.callable.iter().map(|id| self.entry(*id))
    }

    /// All commands and subcommands, in order of id.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }
}

/// Rules name commands by their own names.
impl holdfast_acl::Commands for Table {
    fn id(&self, name: &[u8]) -> Option<u16> {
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

fn special(spec: &CommandSpec, parent: Option<u16>) -> Special {
    if parent.is_some() {
        return Special::None;
    }
    match spec.name {
        "exec" => Special::Exec,
        "discard" | "multi" | "watch" => Special::NotQueued,
        "quit" | "reset" => Special::SubscriberNotQueued,
        "ping" | "subscribe" | "unsubscribe" | "psubscribe" | "punsubscribe" | "ssubscribe"
        | "sunsubscribe" => Special::Subscriber,
        _ => Special::None,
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
        special: special(spec, parent),
        runs_scripts: spec.name.starts_with("eval") || spec.name.starts_with("fcall"),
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
