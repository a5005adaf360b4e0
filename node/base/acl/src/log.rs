//! What was refused lately: `ACL LOG`.

use std::collections::VecDeque;

use crate::Denied;

/// The same thing within so long is one entry.
const GROUPED_MS: u64 = 60_000;
/// So many entries are looked at for one to add to.
const LOOKED_AT: usize = 10;

/// Why something was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Why {
    Command(Denied),
    Password,
    /// A client's certificate names nobody who may log in.
    Certificate,
}

impl Why {
    /// As it is shown.
    pub fn name(self) -> &'static str {
        match self {
            Why::Command(Denied::Database) => "database",
            Why::Command(Denied::Command) => "command",
            Why::Command(Denied::Key) => "key",
            Why::Command(Denied::Channel) => "channel",
            Why::Password => "auth",
            Why::Certificate => "tls-cert",
        }
    }
}

/// Where it was asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Context {
    TopLevel,
    Multi,
    Lua,
}

impl Context {
    /// As it is shown.
    pub fn name(self) -> &'static str {
        match self {
            Context::TopLevel => "toplevel",
            Context::Multi => "multi",
            Context::Lua => "lua",
        }
    }
}

/// Something that was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub why: Why,
    pub context: Context,
    /// The command, key or channel.
    pub object: Box<[u8]>,
    pub user: Box<[u8]>,
    /// The client, as `CLIENT LIST` shows it.
    pub client: String,
}

/// One or more such events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The last of them.
    pub event: Event,
    pub count: u64,
    /// Its number since the start.
    pub id: u64,
    /// When the first was, in milliseconds since 1970.
    pub created_ms: u64,
    /// When the last was.
    pub updated_ms: u64,
}

/// See the module's description.
#[derive(Clone, Debug, Default)]
pub struct Log {
    /// The latest first.
    entries: VecDeque<Entry>,
    next: u64,
}

impl Log {
    /// Adds an event, and keeps so many entries.
    pub fn add(&mut self, event: Event, now_ms: u64, entries_max: usize) {
        let same = |entry: &Entry| {
            let other = &entry.event;
            (event.why, event.context) == (other.why, other.context)
                && (&event.object, &event.user) == (&other.object, &other.user)
                && entry.updated_ms.abs_diff(now_ms) <= GROUPED_MS
        };
        let known = self.entries.iter().take(LOOKED_AT).position(same);
        let known = known.and_then(|at| self.entries.remove(at));
        if known.is_none() && entries_max > 0 {
            self.next += 1;
        }
        self.entries.push_front(Entry {
            event,
            count: known.as_ref().map_or(0, |old| old.count) + 1,
            id: known
                .as_ref()
                .map_or(self.next.saturating_sub(1), |old| old.id),
            created_ms: known.as_ref().map_or(now_ms, |old| old.created_ms),
            updated_ms: now_ms,
        });
        self.entries.truncate(entries_max);
    }

    /// The latest first.
    pub fn entries(&self) -> impl ExactSizeIterator<Item = &Entry> {
        self.entries.iter()
    }

    pub fn clear(&mut self) {
        self.entries.clear();
    }
}
