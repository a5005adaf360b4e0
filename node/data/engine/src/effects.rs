//! Collects the results of executing commands: the effects for the journal and replicas, and the
//! touched keys, ready keys and keyspace events for the server.
//!
//! Effects are RESP commands, byte for byte what a replica receives. A `SELECT` is inserted when
//! the database changes, and `MULTI`/`EXEC` wrap commands that must be applied atomically. Applied
//! in order, they bring any replica to the same state.

use std::borrow::Cow;
use std::ops::Range;

use holdfast_resp::write;

use crate::events::{EventClass, EventList};
use crate::injected::injected;
use crate::logged_result::LoggedResult;

/// Maximum capacity of the effect buffer that is retained between turns.
const KEEP_BYTES: usize = 1 << 20;
/// Maximum retained capacity of a key list. The list grows during mass eviction, exactly when
/// memory is scarce.
const KEEP_LIST_BYTES: usize = 16 << 10;

/// Collects the effects of one turn (an iteration of the executor's event loop). The server passes
/// a single instance to every call and drains it at the end of the turn.
#[derive(Debug, Default)]
pub struct Effects {
    bytes: Vec<u8>,
    logged: Vec<LoggedArgument>,
    omitted: Vec<Omitted>,
    omitted_bytes: usize,
    marks: Vec<Mark>,
    /// The places where the append-only file differs from `bytes`, in order.
    edits: Vec<Edit>,
    /// The length of `edits` when the open unit began.
    unit_edits: usize,
    sinks: Sinks,
    enabled: bool,
    /// The database selected in the stream. Persists across turns, as the stream does.
    selected_db: Option<u16>,
    dirty: u64,
    depth: u32,
    unit_start: Option<usize>,
    /// The database that was selected when the open unit began.
    unit_db: Option<u16>,
    unit_ops: u32,
    pub(crate) explicit: bool,
    /// While effects are applied: the result that the primary logged for the next command.
    pub(crate) logged_result: Option<Box<LoggedResult>>,
    track_touched: bool,
    /// The value of `track_touched` before `begin_report` forced it on for the current command.
    is_touched_kept: bool,
    /// The length of `touched` when the current command began.
    reported: usize,
    touched: KeyList,
    touched_within: KeyList,
    track_ready: bool,
    ready: KeyList,
    flushed: Vec<Option<u16>>,
    wanted_events: EventClass,
    pub(crate) events: EventList,
}

/// An argument of the current command that has already been written to the journal. See
/// [`Effects::set_logged`].
#[derive(Clone, Copy, Debug)]
pub struct LoggedArgument {
    address: usize,
    len: usize,
    from: u64,
}

impl LoggedArgument {
    /// Describes `argument`, whose RESP encoding starts at offset `from` in the logged data.
    pub fn new(argument: &[u8], from: u64) -> Self {
        LoggedArgument {
            address: argument.as_ptr() as usize,
            len: argument.len(),
            from,
        }
    }
}

/// A reference to an already logged argument that was left out of the encoded effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Omitted {
    /// The offset in [`Effects::bytes`] at which the argument belongs.
    pub at: usize,
    /// The offset of the argument's RESP encoding in the logged data.
    pub from: u64,
    /// The length of the RESP encoding.
    pub len: usize,
}

/// Why the server deleted data that no client asked it to delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    Expiry,
    Eviction,
    /// `MIGRATE` has sent the keys to another server.
    Migration,
}

/// The cause of one effect.
#[derive(Debug)]
struct Mark {
    /// The offset in [`Effects::bytes`] at which the effect ends.
    end: usize,
    /// The length of the omitted arguments up to there.
    omitted_bytes: usize,
    cause: Cause,
}

/// The destinations of an effect. A shard's log receives all effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sinks {
    pub file: bool,
    /// Replicas and any other consumer of the replication stream.
    pub replicas: bool,
}

impl Sinks {
    pub const ALL: Sinks = Sinks {
        file: true,
        replicas: true,
    };
}

impl Default for Sinks {
    fn default() -> Sinks {
        Sinks::ALL
    }
}

/// A place where the append-only file omits or replaces part of the replication stream.
#[derive(Debug)]
struct Edit {
    /// The range of the stream that the file omits.
    stream: Range<usize>,
    /// The bytes that the file contains instead.
    file: Vec<u8>,
}

impl Edit {
    /// Adjusts the range after the stream bytes at offset `from` moved to offset `to`.
    fn shift(&mut self, from: usize, to: usize) {
        let Range { start, end } = self.stream;
        self.stream = start - from + to..end - from + to;
    }
}

/// A list of `(database, key)` pairs, stored contiguously to avoid an allocation per key.
#[derive(Debug, Default)]
pub struct KeyList {
    bytes: Vec<u8>,
    /// For each key, its database and its end offset in `bytes`.
    ends: Vec<(u16, usize)>,
}

impl KeyList {
    pub fn push(&mut self, db: u16, key: &[u8]) {
        self.bytes.extend_from_slice(key);
        self.ends.push((db, self.bytes.len()));
    }

    /// Iterates over the keys in insertion order. Keys may repeat.
    pub fn iter(&self) -> impl Iterator<Item = (u16, &[u8])> {
        let starts = std::iter::once(0).chain(self.ends.iter().map(|(_, end)| *end));
        self.ends
            .iter()
            .zip(starts)
            .map(|((db, end), start)| (*db, &self.bytes[start..*end]))
    }

    /// Iterates over the keys, skipping the first `n`.
    fn iter_from(&self, n: usize) -> impl Iterator<Item = (u16, &[u8])> {
        let ends = self.ends.get(n..).unwrap_or_default();
        let first = n.checked_sub(1).and_then(|i| self.ends.get(i));
        let mut start = first.map_or(0, |(_, end)| *end);
        ends.iter().map(move |(db, end)| {
            let key = &self.bytes[start..*end];
            start = *end;
            (*db, key)
        })
    }

    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the total size of all keys in bytes.
    pub(crate) fn bytes_len(&self) -> usize {
        self.bytes.len()
    }

    /// Adds all keys of another list.
    pub fn append(&mut self, other: KeyList) {
        match self.is_empty() {
            true => *self = other,
            false => other.iter().for_each(|(db, key)| self.push(db, key)),
        }
    }

    pub fn clear(&mut self) {
        self.bytes.clear();
        self.ends.clear();
        if self.bytes.capacity() > KEEP_LIST_BYTES {
            *self = KeyList::default();
        }
    }
}

impl Effects {
    /// Creates a collector that only counts changes, with encoding and tracking disabled.
    pub fn new() -> Self {
        Self::default()
    }

    /// Enables or disables encoding of effects, which is unnecessary without a journal or replicas.
    pub fn set_enabled(&mut self, enabled: bool) {
        self.enabled = enabled;
    }

    /// Returns whether effects are encoded.
    pub fn enabled(&self) -> bool {
        self.enabled
    }

    /// Selects the destinations of subsequent effects. Deletions caused by expiry or eviction
    /// always go to all sinks, because replicas rely on them.
    pub fn set_sinks(&mut self, sinks: Sinks) {
        self.sinks = sinks;
    }

    /// Enables tracking of the keys that effects modify, so that replies that depend on those
    /// effects can be held. Other consumers of changes use
    /// [`Engine::listen`](crate::Engine::listen).
    pub fn set_track_touched(&mut self, on: bool) {
        self.track_touched = on;
    }

    /// Enables tracking of keys that may unblock a client.
    pub fn set_track_ready(&mut self, on: bool) {
        self.track_ready = on;
    }

    /// Selects which classes of keyspace events are recorded.
    pub fn set_wanted_events(&mut self, classes: EventClass) {
        self.wanted_events = classes;
    }

    pub fn wanted_events(&self) -> EventClass {
        self.wanted_events
    }

    /// Returns whether there are pending keyspace events.
    #[inline]
    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Takes the keyspace events.
    pub fn take_events(&mut self) -> EventList {
        std::mem::take(&mut self.events)
    }

    /// Reports a keyspace event. Commands use `Call::notify`.
    #[inline]
    pub fn notify(&mut self, class: EventClass, event: &'static str, db: u16, key: &[u8]) {
        if self.wanted_events.meets(class) {
            self.events.push(db, event, key);
        }
    }

    /// Like [`notify`](Self::notify), for an event that affects some fields of a hash.
    #[inline]
    pub(crate) fn notify_fields<F: AsRef<[u8]>>(
        &mut self,
        (class, event): (EventClass, &'static str),
        db: u16,
        key: &[u8],
        fields: impl IntoIterator<Item = F>,
    ) {
        if self.wanted_events.meets(class) {
            self.events.push(db, event, key);
            if self.wanted_events.meets(EventClass::FIELD_DESTINATIONS) {
                let fields = fields.into_iter().map(|field| field.as_ref().into());
                self.events.attach_fields(fields.collect());
            }
        }
    }

    /// Returns the replication stream bytes encoded since the last
    /// [`clear_turn`](Self::clear_turn), excluding [`omitted`](Self::omitted) arguments.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns [`bytes`](Self::bytes) with an empty placeholder for each [`omitted`](Self::omitted)
    /// argument, which is enough to validate the command framing.
    pub fn outline(&self) -> Cow<'_, [u8]> {
        if self.omitted.is_empty() {
            return Cow::Borrowed(&self.bytes);
        }
        let mut outline = Vec::new();
        let mut from = 0;
        for omitted in &self.omitted {
            outline.extend_from_slice(&self.bytes[from..omitted.at]);
            write::bulk(&mut outline, b"");
            from = omitted.at;
        }
        outline.extend_from_slice(&self.bytes[from..]);
        Cow::Owned(outline)
    }

    /// Returns the effects to write to the append-only file. They exclude pub/sub messages and
    /// respect the destinations that a script selected ([`set_sinks`](Self::set_sinks)).
    pub fn for_file(&self) -> Cow<'_, [u8]> {
        if self.edits.is_empty() {
            return Cow::Borrowed(&self.bytes);
        }
        let mut file = Vec::with_capacity(self.bytes.len());
        let mut at = 0;
        for edit in &self.edits {
            file.extend_from_slice(&self.bytes[at..edit.stream.start]);
            file.extend_from_slice(&edit.file);
            at = edit.stream.end;
        }
        file.extend_from_slice(&self.bytes[at..]);
        Cow::Owned(file)
    }

    /// Returns the length of the effects since the last [`clear_turn`](Self::clear_turn), including
    /// omitted arguments. The replication offset advances by this amount.
    #[inline]
    pub fn len(&self) -> usize {
        self.bytes.len() + self.omitted_bytes
    }

    /// Returns the capacity of the buffer that holds the effects, in bytes.
    pub fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// Returns whether there are no effects for either the stream or the append-only file.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty() && self.edits.is_empty()
    }

    /// Declares which arguments of the next command are already in the journal. Effects reference
    /// them as [`omitted`](Self::omitted) instead of copying them.
    ///
    /// Arguments are matched by address, so their memory must stay unchanged until this method is
    /// called again.
    pub fn set_logged(&mut self, mut arguments: Vec<LoggedArgument>) {
        arguments.sort_unstable_by_key(|logged| logged.address);
        self.logged = arguments;
    }

    /// Returns the arguments left out of [`bytes`](Self::bytes), in order.
    pub fn omitted(&self) -> &[Omitted] {
        &self.omitted
    }

    /// Records the cause of the latest effect, unless it has one. Must be called before the effect's
    /// unit ends.
    pub fn note_cause(&mut self, cause: Cause) {
        let end = self.bytes.len();
        if end > self.marks.last().map_or(0, |it| it.end) {
            self.marks.push(Mark {
                end,
                omitted_bytes: self.omitted_bytes,
                cause,
            });
        }
    }

    /// Returns the recorded causes in order, each with the offset at which its effect ends. Like
    /// [`len`](Self::len), the offsets include omitted arguments.
    pub fn causes(&self) -> impl ExactSizeIterator<Item = (usize, Cause)> {
        (self.marks.iter()).map(|it| (it.end + it.omitted_bytes, it.cause))
    }

    fn push_argument(&mut self, argument: &[u8]) {
        let address = argument.as_ptr() as usize;
        let found = self.logged.binary_search_by_key(&address, |l| l.address);
        let found = found.ok().and_then(|i| self.logged.get(i));
        let Some(logged) = found.filter(|logged| logged.len == argument.len()) else {
            return write::bulk(&mut self.bytes, argument);
        };
        let digits = argument.len().checked_ilog10().unwrap_or(0) as usize + 1;
        let len = digits + argument.len() + b"$\r\n\r\n".len();
        self.omitted.push(Omitted {
            at: self.bytes.len(),
            from: logged.from,
            len,
        });
        self.omitted_bytes += len;
    }

    /// Takes the encoded effects, leaving an empty buffer.
    pub fn take_bytes(&mut self) -> Vec<u8> {
        debug_assert!(
            self.omitted.is_empty(),
            "the effects have omitted arguments"
        );
        self.edits.clear();
        self.marks = Vec::new();
        std::mem::take(&mut self.bytes)
    }

    /// Returns the total number of changes, counted as for `rdb_changes_since_last_save`.
    pub fn dirty(&self) -> u64 {
        self.dirty
    }

    /// Adds to the change count. Commands use `Call::modified`.
    pub fn add_dirty(&mut self, changes: u64) {
        self.dirty += changes;
    }

    /// Returns the keys modified since the last [`clear_touched`](Self::clear_touched), if tracking
    /// is enabled. Whole-database changes are in [`flushed`](Self::flushed) instead.
    pub fn touched(&self) -> &KeyList {
        &self.touched
    }

    /// Returns the keys whose metadata changed but whose content did not. Replies depend on these
    /// changes, but `WATCH` ignores them.
    pub fn touched_within(&self) -> &KeyList {
        &self.touched_within
    }

    /// Returns the keys that received a value that a blocked client may be waiting for.
    pub fn ready(&self) -> &KeyList {
        &self.ready
    }

    /// Returns the databases that were flushed or swapped, if tracking of touched keys is enabled.
    /// A `None` entry means all databases.
    pub fn flushed(&self) -> &[Option<u16>] {
        &self.flushed
    }

    /// Clears the touched keys and flushed databases. The server calls this once it has processed
    /// them, typically after each command.
    pub fn clear_touched(&mut self) {
        self.touched.clear();
        self.touched_within.clear();
        self.flushed.clear();
    }

    /// Takes the ready keys.
    pub fn take_ready(&mut self) -> KeyList {
        std::mem::take(&mut self.ready)
    }

    /// Clears the effects at the end of a turn, after they have been journaled. Keeps the selected
    /// database.
    pub fn clear_turn(&mut self) {
        debug_assert_eq!(self.depth, 0, "a turn ended inside a transaction");
        self.bytes.clear();
        self.edits.clear();
        self.marks = Vec::new();
        self.omitted.clear();
        self.omitted_bytes = 0;
        if self.bytes.capacity() > KEEP_BYTES {
            self.bytes = Vec::new();
        }
    }

    /// Returns the database selected in the stream. If `None`, the next effect is preceded by a
    /// `SELECT`.
    pub fn selected_db(&self) -> Option<u16> {
        self.selected_db
    }

    /// Forces a `SELECT` before the next effect. Used when the stream restarts for a new replica or
    /// journal.
    pub fn reset_stream(&mut self) {
        self.selected_db = None;
    }

    /// Opens a unit: the effects up to the matching [`end_unit`](Self::end_unit) are applied
    /// atomically. A unit with more than one effect is wrapped in `MULTI` and `EXEC`.
    ///
    /// Units nest, and only the outermost one is wrapped. The engine opens a unit for each command,
    /// and the server for each transaction or script.
    #[inline]
    pub fn begin_unit(&mut self) {
        if self.depth == 0 {
            self.unit_start = None;
            self.unit_edits = self.edits.len();
            self.unit_db = self.selected_db;
            self.unit_ops = 0;
        }
        self.depth += 1;
    }

    /// Returns whether a unit is open.
    pub fn is_in_unit(&self) -> bool {
        self.depth > 0
    }

    /// Detaches the open unit so that it can be continued later. Earlier effects remain and can be
    /// journaled in the meantime.
    #[must_use]
    pub fn set_aside(&mut self) -> Effects {
        debug_assert!(
            self.omitted.is_empty(),
            "a unit with omitted arguments is never set aside"
        );
        let mut unit = Effects {
            enabled: self.enabled,
            selected_db: None,
            dirty: self.dirty,
            depth: std::mem::take(&mut self.depth),
            unit_ops: std::mem::take(&mut self.unit_ops),
            track_touched: self.track_touched,
            touched: std::mem::take(&mut self.touched),
            touched_within: std::mem::take(&mut self.touched_within),
            track_ready: self.track_ready,
            ready: std::mem::take(&mut self.ready),
            flushed: std::mem::take(&mut self.flushed),
            wanted_events: self.wanted_events,
            events: std::mem::take(&mut self.events),
            ..Effects::default()
        };
        if let Some(start) = self.unit_start.take() {
            // Another database may be selected by the time the unit is reattached, so give it its
            // own `SELECT`.
            if let Some(db) = self.unit_db {
                unit.select(db);
            }
            let at = unit.bytes.len();
            unit.bytes.extend(self.bytes.drain(start..));
            unit.edits.extend(self.edits.drain(self.unit_edits..));
            unit.edits.iter_mut().for_each(|edit| edit.shift(start, at));
            let earlier = self.marks.partition_point(|it| it.end <= start);
            unit.marks = self.marks.split_off(earlier);
            (unit.marks.iter_mut()).for_each(|it| it.end = it.end - start + at);
            unit.unit_start = Some(0);
            unit.selected_db = std::mem::replace(&mut self.selected_db, self.unit_db);
        }
        unit
    }

    /// Appends a unit that was detached by `set_aside` and has since been closed.
    pub fn take_back(&mut self, mut unit: Effects) {
        debug_assert_eq!((self.depth, unit.depth), (0, 0), "units are closed");
        if !unit.is_empty() {
            let at = self.bytes.len();
            unit.edits.iter_mut().for_each(|edit| edit.shift(0, at));
            self.edits.append(&mut unit.edits);
            self.marks.extend(unit.marks.drain(..).map(|it| Mark {
                end: it.end + at,
                omitted_bytes: self.omitted_bytes,
                ..it
            }));
            self.bytes.append(&mut unit.bytes);
            self.selected_db = unit.selected_db;
        }
        self.dirty = self.dirty.max(unit.dirty);
        self.touched.append(unit.touched);
        self.touched_within.append(unit.touched_within);
        self.ready.append(unit.ready);
        self.flushed.append(&mut unit.flushed);
        debug_assert!(
            self.events.is_empty(),
            "events are delivered after each command"
        );
        self.events = unit.events;
    }

    #[inline]
    pub fn end_unit(&mut self) {
        self.depth = self.depth.saturating_sub(1);
        if self.depth == 0
            && self.unit_ops > 1
            && let Some(start) = self.unit_start.take()
        {
            const MULTI: [u8; 15] = *b"*1\r\n$5\r\nMULTI\r\n";
            self.bytes.splice(start..start, MULTI);
            // An omitted argument exactly at `start` belongs to the previous unit, because this
            // unit's first command starts with an array header.
            let is_within = |at: usize| at > start || at == start && injected("long_word_moved");
            for omitted in self.omitted.iter_mut().filter(|o| is_within(o.at)) {
                omitted.at += MULTI.len();
            }
            for edit in self.edits.iter_mut().skip(self.unit_edits) {
                edit.shift(0, MULTI.len());
            }
            for mark in self.marks.iter_mut().rev().take_while(|it| it.end > start) {
                mark.end += MULTI.len();
            }
            write::command(&mut self.bytes, &["EXEC"]);
        }
    }

    pub fn propagate(&mut self, db: u16, argv: &[&[u8]]) {
        self.propagate_replaced(db, argv, &[]);
    }

    /// Appends one effect, substituting the arguments listed in `replaced`.
    pub fn propagate_replaced(&mut self, db: u16, argv: &[&[u8]], replaced: &[(usize, &[u8])]) {
        self.encode(self.sinks, db, argv, replaced);
    }

    /// Appends a message that changes no data, such as a `PUBLISH` for the clients of replicas. The
    /// append-only file omits it; see [`for_file`](Self::for_file).
    pub fn propagate_message(&mut self, db: u16, argv: &[&[u8]]) {
        let sinks = Sinks {
            file: false,
            ..self.sinks
        };
        self.encode(sinks, db, argv, &[]);
    }

    /// Appends a deletion that replicas rely on. It goes to all sinks regardless of `set_sinks`.
    pub(crate) fn propagate_deletion(&mut self, db: u16, argv: &[&[u8]], cause: Cause) {
        self.encode(Sinks::ALL, db, argv, &[]);
        if self.enabled {
            self.note_cause(cause);
        }
    }

    fn encode(&mut self, to: Sinks, db: u16, argv: &[&[u8]], replaced: &[(usize, &[u8])]) {
        if !self.enabled || !(to.file || to.replicas) {
            return;
        }
        self.begin_effect(db);
        let start = self.bytes.len();
        if replaced.is_empty() && self.logged.is_empty() {
            write::command(&mut self.bytes, argv);
        } else {
            write::array(&mut self.bytes, argv.len());
            for (i, arg) in argv.iter().enumerate() {
                let other = replaced.iter().find(|(at, _)| *at == i);
                self.push_argument(other.map_or(*arg, |(_, other)| other));
            }
        }
        if to == Sinks::ALL {
            return;
        }
        // The edit covers only the command: `SELECT`, `MULTI` and `EXEC` go to both sinks.
        let file = match to.replicas {
            true => Vec::new(),
            false => self.bytes.split_off(start),
        };
        let stream = start..self.bytes.len();
        self.edits.push(Edit { stream, file });
    }

    #[inline]
    fn begin_effect(&mut self, db: u16) {
        // As in Valkey, a unit's `SELECT` comes after its `MULTI`.
        if self.unit_start.is_none() {
            self.unit_start = Some(self.bytes.len());
        }
        if self.selected_db != Some(db) {
            self.select(db);
        }
        self.unit_ops += 1;
    }

    fn select(&mut self, db: u16) {
        self.selected_db = Some(db);
        let text = holdfast_resp::format_i64(i64::from(db));
        write::command(&mut self.bytes, &[&b"SELECT"[..], text.as_bytes()]);
    }

    /// Appends a replication control command, such as `PING` or `REPLCONF GETACK`, which belongs to
    /// no database or unit. Must only be called between units.
    pub fn propagate_bare(&mut self, argv: &[&[u8]]) {
        if self.enabled {
            write::command(&mut self.bytes, argv);
        }
    }

    pub(crate) fn touch(&mut self, db: u16, key: &[u8]) {
        if self.track_touched {
            self.touched.push(db, key);
        }
    }

    pub(crate) fn touch_within(&mut self, db: u16, key: &[u8]) {
        if self.track_touched {
            self.touched_within.push(db, key);
        }
    }

    /// Records a change to the whole data set, so that all later reads depend on it.
    pub fn note_flush_all(&mut self) {
        self.touch_all(None);
    }

    pub(crate) fn touch_all(&mut self, db: Option<u16>) {
        if self.track_touched {
            self.flushed.push(db);
        }
    }

    /// Starts capturing the keys that a command reports, even if tracking is disabled.
    pub(crate) fn begin_report(&mut self) {
        self.reported = self.touched.len();
        self.is_touched_kept = std::mem::replace(&mut self.track_touched, true);
    }

    /// Ends the capture started by `begin_report` and calls `each` for every reported key.
    pub(crate) fn end_report(&mut self, mut each: impl FnMut(u16, &[u8])) {
        let reported = self.touched.iter_from(self.reported);
        reported.for_each(|(db, key)| each(db, key));
        self.track_touched = self.is_touched_kept;
        if !self.track_touched {
            self.clear_touched();
        }
    }

    /// Reports a key that a blocked client may wait for. Commands use `Call::signal_ready`.
    pub fn signal_ready(&mut self, db: u16, key: &[u8]) {
        if self.track_ready {
            self.ready.push(db, key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_effect_is_bare_and_several_are_wrapped() {
        let mut fx = Effects::new();
        fx.set_enabled(true);
        fx.begin_unit();
        fx.propagate(0, &[b"DEL", b"a"]);
        fx.end_unit();
        assert_eq!(
            fx.take_bytes(),
            b"*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n*2\r\n$3\r\nDEL\r\n$1\r\na\r\n"
        );
        fx.begin_unit();
        fx.begin_unit();
        fx.propagate(0, &[b"DEL", b"a"]);
        fx.end_unit();
        fx.propagate(0, &[b"DEL", b"b"]);
        fx.end_unit();
        assert_eq!(
            fx.take_bytes(),
            b"*1\r\n$5\r\nMULTI\r\n*2\r\n$3\r\nDEL\r\n$1\r\na\r\n*2\r\n$3\r\nDEL\r\n$1\r\nb\r\n*1\r\n$4\r\nEXEC\r\n"
        );
    }

    #[test]
    fn a_unit_can_be_set_aside() {
        let mut fx = Effects::new();
        fx.set_enabled(true);
        fx.propagate(2, &[b"DEL", b"a"]);
        fx.begin_unit();
        fx.propagate(2, &[b"DEL", b"b"]);
        let mut unit = fx.set_aside();
        let select = |db: &str| format!("*2\r\n$6\r\nSELECT\r\n$1\r\n{db}\r\n");
        let del = |key: &str| format!("*2\r\n$3\r\nDEL\r\n$1\r\n{key}\r\n");
        let before = select("2") + &del("a");
        assert_eq!(fx.take_bytes(), before.as_bytes());
        // An effect in the meantime selects a different database.
        fx.propagate(0, &[b"DEL", b"x"]);
        fx.take_bytes();
        unit.propagate(3, &[b"DEL", b"c"]);
        unit.end_unit();
        fx.take_back(unit);
        fx.propagate(3, &[b"DEL", b"d"]);
        let begin = "*1\r\n$5\r\nMULTI\r\n".to_string();
        let unit = begin + &select("2") + &del("b") + &select("3") + &del("c");
        let after = "*1\r\n$4\r\nEXEC\r\n".to_string() + &del("d");
        assert_eq!(fx.take_bytes(), (unit + &after).as_bytes());

        // Set aside a unit that has no effects yet.
        fx.begin_unit();
        let mut unit = fx.set_aside();
        unit.propagate(3, &[b"DEL", b"e"]);
        unit.end_unit();
        fx.take_back(unit);
        assert_eq!(fx.take_bytes(), (select("3") + &del("e")).as_bytes());
    }

    /// Inserting a unit's `MULTI` must not shift an omitted argument of the previous unit. A
    /// command may unblock other clients, whose units then start right after its last, omitted
    /// argument.
    #[test]
    fn multi_does_not_shift_omitted_arguments_of_previous_unit() {
        let mut fx = Effects::new();
        fx.set_enabled(true);
        let word = vec![b'v'; 100];
        fx.set_logged(vec![LoggedArgument::new(&word, 7)]);
        fx.begin_unit();
        fx.propagate(0, &[b"SET", b"k", &word]);
        fx.end_unit();
        let at = fx.bytes().len();
        fx.begin_unit();
        fx.propagate(0, &[b"SET", b"l", &word]);
        let within = fx.bytes().len();
        fx.propagate(0, &[b"DEL", b"a"]);
        fx.end_unit();
        let multi = b"*1\r\n$5\r\nMULTI\r\n";
        assert!(fx.bytes()[at..].starts_with(multi));
        let places: Vec<usize> = fx.omitted().iter().map(|omitted| omitted.at).collect();
        assert_eq!(places, [at, within + multi.len()]);
        assert_eq!(crate::Engine::check_effects(&fx.outline()), Ok(()));
    }

    #[test]
    fn causes_stay_with_their_effects() {
        let mut fx = Effects::new();
        fx.set_enabled(true);
        fx.propagate_deletion(0, &[b"DEL", b"a"], Cause::Eviction);
        fx.begin_unit();
        fx.propagate_deletion(0, &[b"DEL", b"b"], Cause::Expiry);
        let mut unit = fx.set_aside();
        fx.propagate(1, &[b"DEL", b"x"]);
        unit.propagate_deletion(0, &[b"DEL", b"c"], Cause::Expiry);
        unit.note_cause(Cause::Migration);
        unit.end_unit();
        fx.take_back(unit);
        let keys: Vec<u8> = fx.causes().map(|(end, _)| fx.bytes()[end - 3]).collect();
        assert_eq!(keys, b"abc");
        fx.clear_turn();
        assert_eq!(fx.causes().len(), 0);
    }

    const MESSAGE: [&[u8]; 3] = [b"PUBLISH", b"c", b"m"];

    fn text(bytes: &[u8]) -> String {
        String::from_utf8_lossy(bytes).into_owned()
    }

    /// The append-only file must not receive Pub/Sub messages, whether they stand alone or are in a
    /// unit that was set aside.
    #[test]
    fn aof_omits_pubsub_messages() {
        let mut fx = Effects::new();
        fx.set_enabled(true);
        fx.propagate_message(0, &MESSAGE);
        fx.begin_unit();
        fx.propagate(0, &[b"DEL", b"a"]);
        fx.propagate_message(0, &MESSAGE);
        let mut unit = fx.set_aside();
        unit.propagate_message(3, &MESSAGE);
        unit.propagate(3, &[b"DEL", b"b"]);
        unit.end_unit();
        fx.take_back(unit);
        fx.propagate(3, &[b"DEL", b"c"]);
        let encoded = "*3\r\n$7\r\nPUBLISH\r\n$1\r\nc\r\n$1\r\nm\r\n";
        let all = text(fx.bytes());
        assert_eq!(all.matches(encoded).count(), 3, "{all}");
        assert_eq!(text(&fx.for_file()), all.replace(encoded, ""));
        fx.take_bytes();
        fx.propagate(3, &[b"DEL", b"d"]);
        assert_eq!(*fx.for_file(), *fx.bytes());
    }

    /// Each sink receives only the effects that a script selected for it. Units stay atomic for
    /// each sink, even when set aside.
    #[test]
    fn each_sink_receives_only_its_effects() {
        let words = |bytes: &[u8]| {
            let text = text(bytes);
            let words = text.split("\r\n").filter(|w| !w.starts_with(['*', '$']));
            words.collect::<Vec<_>>().join(" ").trim_end().to_owned()
        };
        let to = |file, replicas| Sinks { file, replicas };
        let mut fx = Effects::new();
        fx.set_enabled(true);
        fx.propagate(0, &[b"DEL", b"before"]);
        fx.set_sinks(to(true, false));
        fx.propagate(0, &[b"DEL", b"alone"]);
        fx.begin_unit();
        fx.propagate(0, &[b"DEL", b"a"]);
        fx.propagate_message(0, &MESSAGE);
        fx.set_sinks(to(false, true));
        fx.propagate(0, &[b"DEL", b"b"]);
        let mut unit = fx.set_aside();
        assert_eq!(words(fx.bytes()), "SELECT 0 DEL before");
        assert_eq!(words(&fx.for_file()), "SELECT 0 DEL before DEL alone");
        unit.set_sinks(to(false, false));
        unit.propagate(0, &[b"DEL", b"c"]);
        unit.propagate_deletion(0, &[b"DEL", b"expired"], Cause::Expiry);
        unit.end_unit();
        fx.take_back(unit);
        let stream = "SELECT 0 DEL before MULTI SELECT 0 DEL b DEL expired EXEC";
        assert_eq!(words(fx.bytes()), stream);
        let file = "SELECT 0 DEL before DEL alone MULTI SELECT 0 DEL a DEL expired EXEC";
        assert_eq!(words(&fx.for_file()), file);

        // Effects that go only to the append-only file do not advance the replication offset.
        fx.clear_turn();
        fx.set_sinks(to(true, false));
        fx.propagate(0, &[b"DEL", b"d"]);
        assert_eq!((fx.len(), fx.is_empty()), (0, false));
        assert_eq!(words(&fx.for_file()), "DEL d");
    }

    #[test]
    fn key_list() {
        let mut keys = KeyList::default();
        keys.push(1, b"ab");
        keys.push(0, b"");
        keys.push(2, b"c");
        let all: Vec<_> = keys.iter().collect();
        assert_eq!(all, [(1, &b"ab"[..]), (0, b""), (2, b"c")]);
        for n in 0..5 {
            let rest: Vec<_> = keys.iter_from(n).collect();
            assert_eq!(rest, all[n.min(3)..]);
        }
    }
}
