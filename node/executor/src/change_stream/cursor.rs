//! Turns a batch of log records into stream entries, in bounded steps.
//!
//! An effect becomes an entry only when the next visible effect or the end of its record is
//! reached, because two things depend on that. The field `more` says whether the transaction
//! continues. And a record's last entry has the ID of the record's end, from which a reader can
//! resume even after that record has been compacted.
//!
//! Likewise, a transaction's last entry has the ID of its `EXEC`. An ID inside a transaction thus
//! shows that the reader expects another entry, even if its ACL rules have changed since.

use super::causes::Causes;
use super::page::{Page, PageLimit, Spans};
use super::view::{Shown, View, Words};
use crate::core::reader_memory::Charge;
use bytes::Bytes;
use holdfast_engine::{Cause, KEYS_EFFECT};
use holdfast_feed::{Batch, Body, Position, Record, ShardSlots, SlotChange, Start};
use holdfast_ids::SlotSet;
use holdfast_raft_log::injected_bugs::injected;
use holdfast_resp::{Limits, Parse, RequestParser, format_i64, parse_i64};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// Number of commands that a step scans, which takes about half a millisecond.
pub(crate) const STEP_COMMANDS: usize = 1024;
/// This many bytes of a command count as one more command.
const BYTES_PER_COMMAND: usize = 512;
/// How much of a command is parsed at a time, apart from one long argument.
const PARSE_BYTES: usize = 64 << 10;
/// The charge for a cursor itself, which limits their number.
const CURSOR_BYTES: usize = 8 << 10;

/// A visible effect that is not an entry yet.
#[derive(Debug, Default)]
struct Pending {
    /// The command's name, unless it is redacted.
    command: Option<Range<usize>>,
    /// The `argc` arguments, followed by the keys.
    words: Spans,
    argc: usize,
    is_importing: bool,
    place: u32,
    db: u16,
    /// The place of the enclosing `MULTI`.
    transaction: Option<u32>,
    cause: Option<Cause>,
}

/// The progress within a record.
#[derive(Debug, Default)]
struct Scan {
    offset: usize,
    /// The length that the command at `offset` is known to have at least.
    parsed: usize,
    place: u32,
    db: u16,
    transaction: Option<u32>,
    causes: Causes,
    pending: Option<Pending>,
}

/// The slot state of a shard in a cluster.
#[derive(Debug)]
struct Slots {
    state: Arc<ShardSlots>,
    hidden: SlotSet,
}

impl Slots {
    fn new(state: Arc<ShardSlots>) -> Slots {
        let hidden = state.hidden();
        Slots { state, hidden }
    }

    fn hides(&self, effect: &Shown<'_>) -> bool {
        effect.slot().is_some_and(|slot| self.hidden.contains(slot))
    }
}

#[derive(Debug)]
pub(crate) struct Cursor {
    records: VecDeque<Record>,
    /// The progress within the first of `records`.
    scan: Scan,
    /// The state before the first of `records`, or `None` on a durable server.
    slots: Option<Slots>,
    delivered: Option<Position>,
    parser: RequestParser,
    /// The charge for the batch.
    pub charge: Charge,
    /// The charge for the cursor, and for the locations of a command's words.
    spans_charge: Charge,
    /// The position after the batch.
    pub end: Position,
    /// Whether the log continued after the batch when it was read.
    pub has_more: bool,
    /// Monotonic time of the first reply from this batch.
    pub first_reply_ms: Option<u64>,
}

impl Cursor {
    pub fn new(mut batch: Batch, charge: Charge, start: Start, is_cluster: bool) -> Cursor {
        let delivered = match start {
            Start::At(position) => Some(position),
            Start::First | Start::Last => None,
        };
        if injected("resume_skips_entry") {
            batch
                .records
                .retain(|it| Some(it.index) != delivered.map(|at| at.index));
        }
        Cursor {
            records: batch.records.into(),
            scan: Scan::default(),
            slots: is_cluster.then(|| Slots::new(batch.slots)),
            delivered,
            parser: RequestParser::new(),
            spans_charge: charge.another(0),
            charge,
            end: batch.next,
            has_more: batch.has_more,
            first_reply_ms: None,
        }
    }

    pub fn is_done(&self) -> bool {
        self.records.is_empty()
    }

    /// Returns the ID of the latest entry that the reader has.
    pub fn delivered(&self) -> Option<Position> {
        self.delivered
    }

    /// Omits the entries up to `position`, which must be in the record of [`Cursor::delivered`].
    pub fn skip_to(&mut self, position: Position) {
        if self.delivered.replace(position) != Some(position) {
            self.scan.pending.take_if(|it| it.place <= position.place);
        }
    }

    /// Returns entries up to `limit`, and subtracts the work from `budget`. The page may be empty
    /// although the cursor is not done.
    pub fn step(&mut self, view: &View<'_>, limit: PageLimit, budget: &mut usize) -> Page {
        let mut page = Page::new(self.charge.another(0));
        while *budget > 0
            && !page.is_full(limit)
            && let Some(record) = self.records.pop_front()
        {
            let mut work = 1;
            match &record.body {
                Body::Slots(change) => self.on_slots(&record, change, &mut page),
                Body::Effects(effects) if self.scan.offset < effects.len() => {
                    work +=
                        self.scan_command(&record, effects, view, &mut page) / BYTES_PER_COMMAND;
                    self.records.push_front(record);
                }
                Body::Effects(effects) => {
                    if let Some(mut last) = std::mem::take(&mut self.scan).pending {
                        last.place = Position::END;
                        self.emit((&record, effects), last, false, &mut page);
                    }
                }
            }
            *budget = budget.saturating_sub(work);
        }
        let pending = self
            .scan
            .pending
            .as_ref()
            .map_or(0, |it| it.words.capacity());
        self.parser.give_back();
        let spans = pending + 2 * self.parser.argc();
        self.spans_charge
            .set(CURSOR_BYTES + spans * size_of::<Range<usize>>());
        page
    }

    /// Returns the memory that a page needs for the arguments of a partly scanned command.
    pub fn argument_bytes(&self) -> usize {
        /// Spans in vectors that may double, and the framing of a field.
        const ARGUMENT_BYTES: usize = 96;
        ARGUMENT_BYTES * self.parser.argc() * usize::from(self.scan.parsed > 0)
    }

    /// Returns a `progress` entry for the end of the batch, which the cursor must have reached.
    pub fn progress(&self) -> Page {
        let slots = self.slots.as_ref().map(|it| &*it.state);
        progress(self.end, slots, self.charge.another(0))
    }

    /// Scans the record's next command or a part of it, and returns the number of bytes scanned.
    fn scan_command(
        &mut self,
        record: &Record,
        effects: &Bytes,
        view: &View<'_>,
        page: &mut Page,
    ) -> usize {
        let scan = &mut self.scan;
        let (offset, place) = (scan.offset, scan.place);
        if offset == 0 {
            scan.causes = Causes::new(record.causes.clone());
        }
        let input = &effects[offset..effects.len().min(offset + scan.parsed + PARSE_BYTES)];
        let limits = Limits {
            bulk_bytes_max: usize::MAX >> 1,
            authenticated: true,
        };
        let len = match self.parser.parse(input, &limits) {
            Ok(Parse::Command { consumed }) => consumed,
            Ok(Parse::Incomplete { missing }) if offset + input.len() < effects.len() => {
                scan.parsed = input.len() + missing;
                return PARSE_BYTES;
            }
            _ => unreachable!("an applied entry consists of whole commands"),
        };
        let argv: Words<'_> = (0..self.parser.argc())
            .map(|i| self.parser.span(input, i))
            .collect();
        (scan.offset, scan.parsed) = (offset + len, 0);
        scan.place += 1;
        let is = |name: &[u8]| argv[0].eq_ignore_ascii_case(name);
        let delivered = self
            .delivered
            .filter(|it| it.index == record.index)
            .map(|it| it.place);
        let is_delivered = Some(place) <= delivered;
        if is(b"select") {
            let db = parse_i64(argv[1]).and_then(|it| u16::try_from(it).ok());
            scan.db = db.expect("an applied SELECT names a database");
        } else if is(b"multi") {
            scan.transaction = Some(place);
        } else if is(b"exec") {
            let transaction = scan.transaction.take();
            match &mut scan.pending {
                Some(last) if last.transaction == transaction => last.place = place,
                // The rest of the transaction has become invisible, so an empty entry ends it.
                None if transaction < delivered && !is_delivered => {
                    scan.pending = Some(Pending {
                        place,
                        db: scan.db,
                        ..Pending::default()
                    });
                }
                _ => {}
            }
        } else if !(is_delivered || is(b"ping") || is(b"replconf") || is(KEYS_EFFECT))
            && let Some(shown) = view.show(scan.db, argv)
            // The source shard has already reported the writes to a slot that is being imported.
            && !self.slots.as_ref().is_some_and(|it| it.hides(&shown))
        {
            let span = |word: &&[u8]| {
                let start = word.as_ptr().addr() - effects.as_ptr().addr();
                start..start + word.len()
            };
            let arguments = shown.argv.get(1..).unwrap_or_default();
            let next = Pending {
                command: shown.argv.first().map(span),
                words: arguments.iter().chain(&shown.keys).map(span).collect(),
                argc: arguments.len(),
                is_importing: self.slots.as_ref().is_some_and(|it| {
                    shown
                        .slot()
                        .is_some_and(|slot| !it.state.owned().contains(slot))
                }),
                place,
                db: shown.db,
                transaction: scan.transaction,
                cause: scan.causes.of(scan.offset),
            };
            if let Some(previous) = scan.pending.replace(next) {
                let more = scan.transaction.is_some() && scan.transaction == previous.transaction;
                self.emit((record, effects), previous, more, page);
            }
        }
        len
    }

    fn emit(
        &mut self,
        (record, effects): (&Record, &Bytes),
        effect: Pending,
        more: bool,
        page: &mut Page,
    ) {
        let command = effect.command.map(|it| effects[it].to_ascii_uppercase());
        let event = match (command.as_deref(), effect.cause) {
            (None, _) => "redacted",
            (Some(b"FLUSHALL" | b"FLUSHDB"), _) => "flush",
            (_, Some(Cause::Expiry)) => "expire",
            (_, Some(Cause::Eviction)) => "evict",
            (_, Some(Cause::Migration)) => "migrate",
            (_, None) => "write",
        };
        let time = record.time_ms.map(|it| format_i64(it as i64));
        let (db, argc) = (format_i64(effect.db.into()), format_i64(effect.argc as i64));
        let owned = (event == "flush").then(|| self.owned_text()).flatten();
        let fields: [(&str, Option<&[u8]>); 8] = [
            ("event", Some(event.as_bytes())),
            ("time", time.as_ref().map(|it| it.as_bytes())),
            ("db", Some(db.as_bytes())),
            ("more", Some(if more { b"1" } else { b"0" })),
            ("slots", bytes(&owned)),
            ("importing", effect.is_importing.then_some(b"1")),
            ("command", command.as_deref()),
            ("argc", command.is_some().then_some(argc.as_bytes())),
        ];
        let id = record.end(self.end.shard).at(effect.place);
        page.entry(id, &fields, effect.words.len());
        page.words(effects, effect.words, effect.argc);
        self.delivered = Some(id);
    }

    fn on_slots(&mut self, record: &Record, change: &SlotChange, page: &mut Page) {
        let Some(slots) = &mut self.slots else {
            return;
        };
        *slots = Slots::new(change.state.clone());
        // No record both gains and loses slots.
        let (event, moved) = match (change.gained.is_empty(), change.lost.is_empty()) {
            (true, true) if change.emptied.is_empty() => return,
            (true, true) => ("slot-clear", &change.emptied),
            (true, false) => ("slot-out", &change.lost),
            (false, _) => ("slot-in", &change.gained),
        };
        let time = record.time_ms.map(|it| it.to_string());
        let moved = ranges_text(moved.ranges().iter().copied());
        // Slots that are reassigned after the loss of a shard do not take their keys along.
        let has_keys = change.lost.is_empty() || !change.emptied.is_empty();
        let migration = change.job.zip(change.peer).filter(|_| has_keys);
        let job = migration.map(|(job, _)| job.to_string());
        let peer = migration.map(|(_, peer)| peer.to_string());
        let is_drained = !change.lost.is_empty() && change.state.owned().is_empty();
        let fields = [
            ("event", Some(event.as_bytes())),
            ("time", bytes(&time)),
            ("slots", Some(moved.as_bytes())),
            ("move", bytes(&job)),
            ("peer", bytes(&peer)),
            ("drained", is_drained.then_some(b"1")),
        ];
        let id = record.end(self.end.shard);
        page.entry(id, &fields, 0);
        self.delivered = Some(id);
    }

    fn owned_text(&self) -> Option<String> {
        self.slots
            .as_ref()
            .map(|it| ranges_text(it.state.owned().ranges()))
    }
}

/// Returns a `progress` entry. `slots` is the state at `position`, or `None` on a durable server.
pub(crate) fn progress(position: Position, slots: Option<&ShardSlots>, charge: Charge) -> Page {
    let shard = slots.map(|_| position.shard.to_string());
    let owned = slots.map(|it| ranges_text(it.owned().ranges()));
    let fields = [
        ("event", Some(&b"progress"[..])),
        ("shard", bytes(&shard)),
        ("slots", bytes(&owned)),
    ];
    let mut page = Page::new(charge);
    page.entry(position, &fields, 0);
    page
}

fn bytes(text: &Option<String>) -> Option<&[u8]> {
    text.as_ref().map(String::as_bytes)
}

fn ranges_text(ranges: impl Iterator<Item = (u16, u16)>) -> String {
    let ranges: Vec<_> = ranges
        .map(|(first, last)| format!("{first}-{last}"))
        .collect();
    ranges.join(",")
}
