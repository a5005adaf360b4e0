//! What executing commands did: the bytes for the journal and the replicas, and what the server must know of it.
//!
//! Effects are commands in RESP, the very bytes that a replica is sent: a `SELECT` where the database changes, and
//! `MULTI`/`EXEC` around whatever must be applied as one. Applied in order they lead any copy to the same state.

use std::borrow::Cow;
use std::ops::Range;

use holdfast_resp::write;

use crate::events::{EventClass, EventList};
use crate::planted::planted;

/// A buffer that one command has made larger than this is not kept.
const KEEP_BYTES: usize = 1 << 20;
/// The same for a list of keys. It grows where many keys are evicted, just when memory is short.
const KEEP_LIST_BYTES: usize = 16 << 10;

/// Collects the effects of a turn of the executor. The server owns one, passes it to every call, and takes what has
/// gathered at the end of the turn.
#[derive(Debug, Default)]
pub struct Effects {
    bytes: Vec<u8>,
    logged: Vec<LoggedArgument>,
    omitted: Vec<Omitted>,
    omitted_bytes: usize,
    /// Where the append-only file differs from `bytes`, in order.
    edits: Vec<Edit>,
    /// How many of them there were when the open unit began.
    unit_edits: usize,
    sinks: Sinks,
    enabled: bool,
    /// The database that the stream has selected; survives turns, since the stream goes on.
    selected_db: Option<u16>,
    dirty: u64,
    depth: u32,
    unit_start: Option<usize>,
    /// What the stream had selected when the open unit began.
    unit_db: Option<u16>,
    unit_ops: u32,
    pub(crate) explicit: bool,
    track_touched: bool,
    /// What that was when the command under way began, which reports its keys in any case.
    is_touched_kept: bool,
    /// How many keys were touched before it.
    reported: usize,
    touched: KeyList,
    touched_within: KeyList,
    track_ready: bool,
    ready: KeyList,
    flushed: Vec<Option<u16>>,
    wanted_events: EventClass,
    events: EventList,
}

/// An argument of the command under way whose bytes the journal has already. See [`Effects::set_logged`].
#[derive(Clone, Copy, Debug)]
pub struct LoggedArgument {
    address: usize,
    len: usize,
    from: u64,
}

impl LoggedArgument {
    /// An argument, and where its RESP begins in what was logged.
    pub fn new(argument: &[u8], from: u64) -> Self {
        LoggedArgument {
            address: argument.as_ptr() as usize,
            len: argument.len(),
            from,
        }
    }
}

/// A logged argument in the effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Omitted {
    /// Where it belongs in [`Effects::bytes`], which do not have it.
    pub at: usize,
    /// Where its RESP begins in what was logged.
    pub from: u64,
    /// How long that is.
    pub len: usize,
}

/// Who is sent an effect. A shard's log has them all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sinks {
    pub file: bool,
    /// Replicas, and whoever else reads the stream.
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

/// The append-only file has something else than the stream, or nothing, in one place.
#[derive(Debug)]
struct Edit {
    /// Of the stream, what the file does not have.
    stream: Range<usize>,
    /// What it has there.
    file: Vec<u8>,
}

impl Edit {
    /// The stream's bytes that were behind `from` are behind `to` now.
    fn shift(&mut self, from: usize, to: usize) {
        let Range { start, end } = self.stream;
        self.stream = start - from + to..end - from + to;
    }
}

/// Keys of databases, stored back to back: a list that costs no allocation an element.
#[derive(Debug, Default)]
pub struct KeyList {
    bytes: Vec<u8>,
    /// Database, and the end of the key in `bytes`.
    ends: Vec<(u16, usize)>,
}

impl KeyList {
    pub fn push(&mut self, db: u16, key: &[u8]) {
        self.bytes.extend_from_slice(key);
        self.ends.push((db, self.bytes.len()));
    }

    /// The keys in the order of their addition; the same key may come several times.
    pub fn iter(&self) -> impl Iterator<Item = (u16, &[u8])> {
        let starts = std::iter::once(0).chain(self.ends.iter().map(|(_, end)| *end));
        self.ends
            .iter()
            .zip(starts)
            .map(|((db, end), start)| (*db, &self.bytes[start..*end]))
    }

    /// The keys behind the first `n`.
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

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Bytes of all keys.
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
    /// A collector that gathers nothing yet but the count of changes.
    pub fn new() -> Self {
        Self::default()
    }

    /// Whether effects are encoded. Without journal and replicas they need not be.
    pub fn set_enabled(&mut self, enabled: bool) {
        self.enabled = enabled;
    }

    /// Whether effects are encoded.
    pub fn enabled(&self) -> bool {
        self.enabled
    }

    /// Who is sent what is executed from now on. Deletions of keys whose time has passed, or that
    /// were evicted, are sent to all the same: copies wait for them.
    pub fn set_sinks(&mut self, sinks: Sinks) {
        self.sinks = sinks;
    }

    /// Whether the keys that effects change are listed, for replies that depend on these effects.
    /// Others who want to know what has changed ask [`Engine::listen`](crate::Engine::listen).
    pub fn set_track_touched(&mut self, on: bool) {
        self.track_touched = on;
    }

    /// Whether keys that may unblock a client are listed.
    pub fn set_track_ready(&mut self, on: bool) {
        self.track_ready = on;
    }

    /// Which keyspace events are listed.
    pub fn set_wanted_events(&mut self, classes: EventClass) {
        self.wanted_events = classes;
    }

    pub fn wanted_events(&self) -> EventClass {
        self.wanted_events
    }

    /// Whether there are keyspace events that nobody has taken.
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

    /// The encoded effects since the last [`clear_turn`](Self::clear_turn), as the stream has them,
    /// without what is [`omitted`](Self::omitted).
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The [`bytes`](Self::bytes) with an empty argument in the place of each
    /// [`omitted`](Self::omitted) one. That is enough to see whether they are whole commands.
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

    /// What the append-only file gets of these effects. It needs no messages, and a script may have
    /// chosen who gets what it writes ([`set_sinks`](Self::set_sinks)).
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

    /// The length of all effects since the last [`clear_turn`](Self::clear_turn): so far they advance the stream.
    #[inline]
    pub fn len(&self) -> usize {
        self.bytes.len() + self.omitted_bytes
    }

    /// Whether there are none, neither for the stream nor for the file.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty() && self.edits.is_empty()
    }

    /// Says which arguments of the next command the journal has already, in memory that stays as it is until this is called again. Where
    /// they are part of an effect they are not copied, but [`omitted`](Self::omitted).
    pub fn set_logged(&mut self, mut arguments: Vec<LoggedArgument>) {
        arguments.sort_unstable_by_key(|logged| logged.address);
        self.logged = arguments;
    }

    /// Arguments that are not in [`bytes`](Self::bytes), in order.
    pub fn omitted(&self) -> &[Omitted] {
        &self.omitted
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
        debug_assert!(self.omitted.is_empty(), "not all effects are in the bytes");
        self.edits.clear();
        std::mem::take(&mut self.bytes)
    }

    /// Number of changes since the start, as `rdb_changes_since_last_save` counts them.
    pub fn dirty(&self) -> u64 {
        self.dirty
    }

    /// Counts changes. Commands use `Call::modified`.
    pub fn add_dirty(&mut self, changes: u64) {
        self.dirty += changes;
    }

    /// Keys changed since the last [`clear_touched`](Self::clear_touched), if tracked. After a flush of a whole database see
    /// also [`flushed`](Self::flushed).
    pub fn touched(&self) -> &KeyList {
        &self.touched
    }

    /// Keys whose content is what it was, though what lies beside it is not: replies depend on them, `WATCH` does not.
    pub fn touched_within(&self) -> &KeyList {
        &self.touched_within
    }

    /// Keys that got a value that a blocked client may wait for.
    pub fn ready(&self) -> &KeyList {
        &self.ready
    }

    /// Databases flushed or exchanged as a whole, `None` for all of them, if touched keys are tracked.
    pub fn flushed(&self) -> &[Option<u16>] {
        &self.flushed
    }

    /// Forgets the touched keys and the flushes: after the server has looked at them, for example after each command.
    pub fn clear_touched(&mut self) {
        self.touched.clear();
        self.touched_within.clear();
        self.flushed.clear();
    }

    /// Forgets the ready keys.
    pub fn clear_ready(&mut self) {
        self.ready.clear();
    }

    /// Takes the ready keys.
    pub fn take_ready(&mut self) -> KeyList {
        std::mem::take(&mut self.ready)
    }

    /// The end of a turn: the bytes have been journaled. The stream's selected database stays.
    pub fn clear_turn(&mut self) {
        debug_assert_eq!(self.depth, 0, "a turn ended inside a transaction");
        self.bytes.clear();
        self.edits.clear();
        self.omitted.clear();
        self.omitted_bytes = 0;
        if self.bytes.capacity() > KEEP_BYTES {
            self.bytes = Vec::new();
        }
    }

    /// The database that the stream has selected. `None`: the next effect selects its own.
    pub fn selected_db(&self) -> Option<u16> {
        self.selected_db
    }

    /// The stream begins anew (a new replica attaches, a new journal): the next effect selects its database again.
    pub fn reset_stream(&mut self) {
        self.selected_db = None;
    }

    /// Opens a unit: all effects until the matching [`end_unit`](Self::end_unit) are applied as one. When more than one
    /// comes together, they are wrapped in `MULTI` and `EXEC`. Units nest; the outermost counts. The engine opens one
    /// for each command, the server one for each transaction or script.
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

    /// Whether a unit is open.
    pub fn is_in_unit(&self) -> bool {
        self.depth > 0
    }

    /// Takes the open unit out, to go on with it later. What came before it stays, and can be journaled meanwhile.
    #[must_use]
    pub fn set_aside(&mut self) -> Effects {
        debug_assert!(
            self.omitted.is_empty(),
            "a large write is executed in one go"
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
            // Nobody knows what will be selected when it comes back.
            if let Some(db) = self.unit_db {
                unit.select(db);
            }
            let at = unit.bytes.len();
            unit.bytes.extend(self.bytes.drain(start..));
            unit.edits.extend(self.edits.drain(self.unit_edits..));
            unit.edits.iter_mut().for_each(|edit| edit.shift(start, at));
            unit.unit_start = Some(0);
            unit.selected_db = std::mem::replace(&mut self.selected_db, self.unit_db);
        }
        unit
    }

    /// Adds a unit that was set aside and is closed now.
    pub fn take_back(&mut self, mut unit: Effects) {
        debug_assert_eq!((self.depth, unit.depth), (0, 0), "units are closed");
        if !unit.is_empty() {
            let at = self.bytes.len();
            unit.edits.iter_mut().for_each(|edit| edit.shift(0, at));
            self.edits.append(&mut unit.edits);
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
            // One that stands at `start` ends the unit before: within this one a command's first
            // line comes before all arguments.
            let is_within = |at: usize| at > start || at == start && planted("long_word_moved");
            for omitted in self.omitted.iter_mut().filter(|o| is_within(o.at)) {
                omitted.at += MULTI.len();
            }
            for edit in self.edits.iter_mut().skip(self.unit_edits) {
                edit.shift(0, MULTI.len());
            }
            write::command(&mut self.bytes, &["EXEC"]);
        }
    }

    pub fn propagate(&mut self, db: u16, argv: &[&[u8]]) {
        self.propagate_replaced(db, argv, &[]);
    }

    /// Appends one effect, with some of these arguments replaced.
    pub fn propagate_replaced(&mut self, db: u16, argv: &[&[u8]], replaced: &[(usize, &[u8])]) {
        self.encode(self.sinks, db, argv, replaced);
    }

    /// Appends a message to clients. Copies pass it on. See [`for_file`](Self::for_file).
    pub fn propagate_message(&mut self, db: u16, argv: &[&[u8]]) {
        let sinks = Sinks {
            file: false,
            ..self.sinks
        };
        self.encode(sinks, db, argv, &[]);
    }

    /// Appends a deletion that copies wait for, whoever gets what is being executed.
    pub(crate) fn propagate_deletion(&mut self, db: u16, argv: &[&[u8]]) {
        self.encode(Sinks::ALL, db, argv, &[]);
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
        // `SELECT` and what holds a unit together are for both.
        let file = match to.replicas {
            true => Vec::new(),
            false => self.bytes.split_off(start),
        };
        let stream = start..self.bytes.len();
        self.edits.push(Edit { stream, file });
    }

    #[inline]
    fn begin_effect(&mut self, db: u16) {
        // As in Valkey, a unit's `SELECT` stands behind its `MULTI`.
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
        write::command(&mut self.bytes, &[b"SELECT", text.as_bytes()]);
    }

    /// Appends a command of the stream itself, which belongs to no database and to no unit: `PING`, `REPLCONF GETACK`. Only
    /// between units.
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

    /// Everything was replaced: what is read from now on depends on that.
    pub fn note_flush_all(&mut self) {
        self.touch_all(None);
    }

    pub(crate) fn touch_all(&mut self, db: Option<u16>) {
        if self.track_touched {
            self.flushed.push(db);
        }
    }

    /// A command begins of which all keys are wanted that it reports.
    pub(crate) fn begin_report(&mut self) {
        self.reported = self.touched.len();
        self.is_touched_kept = std::mem::replace(&mut self.track_touched, true);
    }

    /// It has ended: calls `each` with the keys.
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
        // What comes in between selects what it wants.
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

        // Nothing of it is there yet.
        fx.begin_unit();
        let mut unit = fx.set_aside();
        unit.propagate(3, &[b"DEL", b"e"]);
        unit.end_unit();
        fx.take_back(unit);
        assert_eq!(fx.take_bytes(), (select("3") + &del("e")).as_bytes());
    }

    /// A command may have others go on, and their units come right behind its last argument.
    #[test]
    fn a_unit_leaves_what_the_one_before_has_omitted() {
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

    const MESSAGE: [&[u8]; 3] = [b"PUBLISH", b"c", b"m"];

    fn text(bytes: &[u8]) -> String {
        String::from_utf8_lossy(bytes).into_owned()
    }

    /// Wherever they stand: alone, and in a unit that was set aside.
    #[test]
    fn the_file_has_no_messages() {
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

    /// A script chooses them. Units stay whole for each of them, also one that is set aside.
    #[test]
    fn each_sink_gets_what_is_for_it() {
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
        unit.propagate_deletion(0, &[b"DEL", b"expired"]);
        unit.end_unit();
        fx.take_back(unit);
        let stream = "SELECT 0 DEL before MULTI SELECT 0 DEL b DEL expired EXEC";
        assert_eq!(words(fx.bytes()), stream);
        let file = "SELECT 0 DEL before DEL alone MULTI SELECT 0 DEL a DEL expired EXEC";
        assert_eq!(words(&fx.for_file()), file);

        // What only the file has does not advance the stream.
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
