//! The log of recently denied commands and logins, as shown by `ACL LOG`.

use std::collections::VecDeque;

use crate::Denied;

/// The time window within which matching events are merged into one entry.
const GROUP_WINDOW_MS: u64 = 60_000;
/// The number of recent entries searched for one that matches a new event.
const GROUP_SEARCH_MAX: usize = 10;

/// The reason for a denial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Why {
    Command(Denied),
    Password,
    /// The client's certificate does not name a user that may log in.
    Certificate,
}

impl Why {
    /// Returns the name shown by `ACL LOG`.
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

/// The context in which the denied command was issued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Context {
    TopLevel,
    Multi,
    Lua,
}

impl Context {
    /// Returns the name shown by `ACL LOG`.
    pub fn name(self) -> &'static str {
        match self {
            Context::TopLevel => "toplevel",
            Context::Multi => "multi",
            Context::Lua => "lua",
        }
    }
}

/// A denied command or login.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub why: Why,
    pub context: Context,
    /// The command, key or channel to which access was denied.
    pub object: Box<[u8]>,
    pub user: Box<[u8]>,
    /// The client's description, in `CLIENT LIST` format.
    pub client: String,
}

impl Event {
    /// Cuts the fields whose length a client chooses.
    fn shorten(&mut self) {
        const FIELD_BYTES_MAX: usize = 4096;
        for field in [&mut self.object, &mut self.user] {
            if let Some(start) = field.get(..FIELD_BYTES_MAX) {
                *field = start.into();
            }
        }
        self.client
            .truncate(self.client.floor_char_boundary(FIELD_BYTES_MAX));
        self.client.shrink_to_fit();
    }

    /// Returns the memory of a log entry for this event.
    pub fn bytes(&self) -> usize {
        size_of::<Entry>() + self.object.len() + self.user.len() + self.client.len()
    }
}

/// A log entry, which groups one or more matching events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The most recent event.
    pub event: Event,
    pub count: u64,
    /// The entry's sequence number, counted from server start.
    pub id: u64,
    /// The Unix time of the first event, in milliseconds.
    pub created_ms: u64,
    /// The Unix time of the most recent event, in milliseconds.
    pub updated_ms: u64,
}

/// A bounded log of ACL denials.
#[derive(Clone, Debug, Default)]
pub struct Log {
    /// Ordered newest first.
    entries: VecDeque<Entry>,
    next: u64,
    bytes: usize,
}

impl Log {
    /// Records an event, then truncates the log to `entries_max` entries.
    pub fn add(&mut self, mut event: Event, now_ms: u64, entries_max: usize) {
        event.shorten();
        self.bytes += event.bytes();
        let same = |entry: &Entry| {
            let other = &entry.event;
            (event.why, event.context) == (other.why, other.context)
                && (&event.object, &event.user) == (&other.object, &other.user)
                && entry.updated_ms.abs_diff(now_ms) <= GROUP_WINDOW_MS
        };
        let known = self.entries.iter().take(GROUP_SEARCH_MAX).position(same);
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
        let surplus = self.entries.drain(entries_max.min(self.entries.len())..);
        self.bytes -= surplus
            .chain(known)
            .map(|it| it.event.bytes())
            .sum::<usize>();
    }

    /// Returns the memory of the entries.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the entries, newest first.
    pub fn entries(&self) -> impl ExactSizeIterator<Item = &Entry> {
        self.entries.iter()
    }

    pub fn clear(&mut self) {
        (self.entries, self.bytes) = Default::default();
    }
}
