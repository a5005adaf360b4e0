//! Units: effects that are too large for one log entry.
//!
//! A unit's bytes are logged in *parts*, interleaved with other entries. Parts do not change any
//! state. A small final entry specifies which of the logged bytes form the effects, and the unit
//! takes effect atomically with that entry or not at all.
//!
//! ```text
//!  log   [part 1 of 7][SET a][part 2 of 7][GET…][part 3 of 7][unit 7: "*3 … SET k", bytes 20 … 500,000,029]
//! ```
//!
//! A large request is logged before the command executes (the executor's
//! `durability/large_writes.rs`), so that other writes wait for at most a few MiB of it. Effects that
//! turn out to be large only during execution are logged afterwards, and other writes must wait for
//! them.
//!
//! # Why a unit takes effect on all members or on none
//!
//! 1. A unit belongs to one term. The first entry of a later term ends all open units, at the same
//!    log index on every member. A node that becomes leader again in the same term ends the units
//!    it left open with [`Body::Abort`].
//! 2. The final entry refers only to parts that the same leader logged before it, and proposals are
//!    never skipped (see `replica.rs`). A member that has the final entry has therefore received
//!    all parts.
//! 3. Snapshots do not contain parts. While a unit is open, a snapshot covers the log only up to
//!    the entry before the unit's first part, and separately records how far its data extends
//!    ([`OpenUnits::base`], `Replica::containing`). The log is therefore not compacted past that
//!    entry. A node that starts from the snapshot rereads the parts and skips the other entries
//!    whose effects it already has.
//! 4. Positions in the effect stream count effects, not parts. A unit counts in full at the entry
//!    where it takes effect.
//!
//! [`Body::Abort`]: super::entry::Body::Abort

mod assembly;

pub use assembly::{Content, assemble};

use bytes::Bytes;
use holdfast_engine::Omitted;
use holdfast_ids::MemberId;
use holdfast_raft_log::{Committed, EntryId};
use std::collections::BTreeMap;
use std::ops::Range;

/// A piece of a unit's effects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Piece {
    /// Literal bytes. Never empty.
    Literal(Bytes),
    /// A byte range of the unit's logged content.
    Logged {
        from: u64,
        /// The length in bytes.
        len: u64,
    },
}

/// Like [`Piece`], but a literal is a range of the in-memory effects instead of a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Span {
    /// A byte range of the effects.
    Literal(Range<usize>),
    /// A byte range of the unit's logged content.
    Logged {
        from: u64,
        /// The length in bytes.
        len: u64,
    },
}

/// A large write of which some parts have been logged, but not yet the final entry.
#[derive(Debug)]
struct Open {
    /// The entry before the unit's first part.
    before: Option<EntryId>,
    /// The parts so far. Empty for this node's own units, which it executes from the original
    /// request.
    content: Content,
}

/// The units (large writes logged in parts) that are unfinished as of the last applied entry. All
/// belong to that entry's term.
#[derive(Debug, Default)]
pub struct OpenUnits {
    leader_term: Option<(u64, MemberId)>,
    open: BTreeMap<u64, Open>,
}

impl OpenUnits {
    /// Must be called for each applied entry. Drops all open units if the term or leader has
    /// changed.
    pub fn on_entry(&mut self, entry: &Committed) {
        let leader_term = Some((entry.term, entry.leader));
        if self.leader_term != leader_term {
            self.leader_term = leader_term;
            self.open.clear();
        }
    }

    /// Returns `true` if any unit is open.
    pub fn is_any_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Records a part. `content` is `None` if it will not be needed, as for this node's own units.
    pub fn add(&mut self, unit: u64, before: Option<EntryId>, content: Option<&[u8]>) {
        let open = self.open.entry(unit).or_insert_with(|| Open {
            before,
            content: Content::default(),
        });
        open.content.push(content.unwrap_or_default());
    }

    /// Returns the parts of an open unit.
    pub fn content(&self, unit: u64) -> Option<&Content> {
        self.open.get(&unit).map(|open| &open.content)
    }

    /// Closes a unit and returns its parts.
    pub fn end(&mut self, unit: u64) -> Content {
        let open = self.open.remove(&unit);
        open.map(|open| open.content).unwrap_or_default()
    }

    /// Returns the entry up to which a snapshot may replace the log. This is `last`, unless a large
    /// write is only partly logged. It is then the entry before the earliest such part, so that
    /// compaction keeps the parts.
    pub fn base(&self, last: EntryId) -> EntryId {
        let firsts = self.open.values().filter_map(|open| open.before);
        firsts.min_by_key(|id| id.index).unwrap_or(last)
    }

    /// Returns the ids of the open units.
    pub fn numbers(&self) -> impl Iterator<Item = u64> {
        self.open.keys().copied()
    }

    /// Returns the total size of the buffered parts.
    pub fn bytes(&self) -> usize {
        self.open.values().map(|open| open.content.bytes()).sum()
    }
}

/// Returns the total length of `pieces`.
pub fn len_of(pieces: &[Piece]) -> u64 {
    let len = |piece: &Piece| match piece {
        Piece::Literal(literal) => literal.len() as u64,
        Piece::Logged { len, .. } => *len,
    };
    pieces.iter().map(len).fold(0, u64::saturating_add)
}

/// Returns the commands in the first half of `effects`. Used by the simulator's injected bug that
/// applies only part of a unit.
pub fn first_half(effects: &Bytes) -> Bytes {
    let (mut at, mut end) = (0, 0);
    while at <= effects.len() / 2 {
        let Some((token, len)) = first_token(&effects[at..]) else {
            break;
        };
        if matches!(token, Token::Argc(_)) {
            end = at;
        }
        at += len;
    }
    effects.slice(..end)
}

/// A sequence of commands whose arguments are logged before execution.
pub trait Words {
    /// Returns the number of arguments of a command, including its name, or `None` past the last
    /// command.
    fn argc(&self, command: usize) -> Option<usize>;
    fn word(&self, command: usize, argument: usize) -> &[u8];
}

impl<T: AsRef<[u8]>> Words for [Vec<T>] {
    fn argc(&self, command: usize) -> Option<usize> {
        self.get(command).map(Vec::len)
    }

    fn word(&self, command: usize, argument: usize) -> &[u8] {
        self[command][argument].as_ref()
    }
}

/// An element of a RESP command: the array header or one argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Token<'a> {
    Argc(usize),
    Argument(&'a [u8]),
}

impl Token<'_> {
    fn head(&self) -> String {
        match self {
            Token::Argc(n) => format!("*{n}\r\n"),
            Token::Argument(bytes) => format!("${}\r\n", bytes.len()),
        }
    }

    fn len(&self) -> u64 {
        let digits = |n: usize| u64::from(n.checked_ilog10().unwrap_or(0)) + 1;
        match self {
            Token::Argc(n) => digits(*n) + 3,
            Token::Argument(bytes) => digits(bytes.len()) + bytes.len() as u64 + 5,
        }
    }

    /// Appends up to `room` bytes of the token's RESP encoding, starting at offset `from`.
    fn copy(&self, from: u64, room: usize, out: &mut Vec<u8>) {
        let head = self.head();
        let parts: [&[u8]; 3] = match self {
            Token::Argc(_) => [head.as_bytes(), b"", b""],
            Token::Argument(bytes) => [head.as_bytes(), bytes, b"\r\n"],
        };
        let end = out.len() + room;
        let mut skip = usize::try_from(from).unwrap_or(usize::MAX);
        for part in parts {
            let rest = part.get(skip..).unwrap_or_default();
            skip = skip.saturating_sub(part.len());
            out.extend_from_slice(&rest[..rest.len().min(end - out.len())]);
        }
    }
}

/// A cursor into the concatenated RESP encoding of a sequence of commands.
#[derive(Clone, Copy, Debug, Default)]
pub struct Place {
    command: usize,
    /// The token index within the command, where 0 is the array header.
    token: usize,
    /// The byte offset at which the current token starts.
    at: u64,
    /// The number of bytes of the current token already read.
    within: u64,
}

impl Place {
    fn token<'a>(&self, text: &'a (impl Words + ?Sized)) -> Option<Token<'a>> {
        let argc = text.argc(self.command)?;
        Some(match self.token.checked_sub(1) {
            None => Token::Argc(argc),
            Some(argument) => Token::Argument(text.word(self.command, argument)),
        })
    }

    fn next(&mut self, text: &(impl Words + ?Sized), token: &Token<'_>) {
        self.at += token.len();
        self.within = 0;
        self.token += 1;
        if text.argc(self.command).is_none_or(|argc| self.token > argc) {
            self.command += 1;
            self.token = 0;
        }
    }

    /// Advances past the token that starts at `from`, unless the cursor is already beyond it.
    fn pass(&mut self, text: &(impl Words + ?Sized), from: u64) {
        while self.at <= from
            && let Some(token) = self.token(text)
        {
            self.next(text, &token);
        }
    }

    /// Appends encoded bytes until `out` has `len` bytes or the commands end.
    pub fn read(&mut self, text: &(impl Words + ?Sized), len: usize, out: &mut Vec<u8>) {
        while out.len() < len
            && let Some(token) = self.token(text)
        {
            let before = out.len();
            token.copy(self.within, len - before, out);
            self.within += (out.len() - before) as u64;
            if self.within == token.len() {
                self.next(text, &token);
            }
        }
    }
}

/// Returns the length of the commands' RESP encoding.
pub fn text_len(text: &(impl Words + ?Sized)) -> u64 {
    let mut place = Place::default();
    while let Some(token) = place.token(text) {
        place.next(text, &token);
    }
    place.at
}

/// Iterates over the arguments of at least `bytes_min` bytes, with their offsets in the RESP
/// encoding.
pub fn long_arguments(
    text: &(impl Words + ?Sized),
    bytes_min: usize,
) -> impl Iterator<Item = (&[u8], u64)> {
    let mut place = Place::default();
    std::iter::from_fn(move || {
        loop {
            let token = place.token(text)?;
            let from = place.at;
            place.next(text, &token);
            match token {
                Token::Argument(bytes) if bytes.len() >= bytes_min => return Some((bytes, from)),
                Token::Argument(_) | Token::Argc(_) => {}
            }
        }
    })
}

/// When an argument of the effects is matched against the logged request, one of at least this many
/// bytes is also searched for in the following tokens. A shorter one must be the very next token.
const SEEK_BYTES_MIN: usize = 16;
/// The maximum lookahead, in tokens.
const SEEK_TOKENS: usize = 16;
/// Matches shorter than this are stored as literals instead of references.
const REFER_BYTES_MIN: u64 = 64;
/// The maximum number of spans. More would save little and might not fit in one entry.
const SPANS_MAX: usize = 20_000;

/// Parses the first token of `effects`. Returns it with its encoded length.
fn first_token(effects: &[u8]) -> Option<(Token<'_>, usize)> {
    let line = effects.iter().take(24).position(|b| *b == b'\r')?;
    let number = std::str::from_utf8(effects.get(1..line)?).ok()?;
    let number: usize = number.parse().ok()?;
    let begin = line + 2;
    if effects.get(line..begin)? != b"\r\n" {
        return None;
    }
    match effects.first()? {
        b'*' => Some((Token::Argc(number), begin)),
        b'$' => {
            let end = begin.checked_add(number)?;
            let line_end = effects.get(end..end.checked_add(2)?)?;
            (line_end == b"\r\n").then_some((Token::Argument(&effects[begin..end]), end + 2))
        }
        _ => None,
    }
}

/// Describes `effects` as a list of spans, so that bytes already logged as part of the request
/// `text` need not be logged again. Each span is a reference into `text` or a literal.
///
/// A missed match only makes the result larger, because unmatched bytes become literals. If there
/// would be more than `spans_max` spans, all of `effects` becomes one literal. The search starts at
/// the cursor `expected` and advances it.
fn refer(
    effects: &[u8],
    text: &(impl Words + ?Sized),
    expected: &mut Place,
    spans_max: usize,
) -> Vec<Span> {
    let mut spans = Spans::default();
    let mut at = 0;
    while at < effects.len() {
        let Some((token, len)) = first_token(&effects[at..]) else {
            spans.push(Span::Literal(at..effects.len()), at);
            break;
        };
        let seeks = match token {
            Token::Argument(bytes) if bytes.len() >= SEEK_BYTES_MIN => SEEK_TOKENS,
            Token::Argument(_) | Token::Argc(_) => 1,
        };
        let mut place = *expected;
        let mut found = None;
        for _ in 0..seeks {
            let Some(logged) = place.token(text) else {
                break;
            };
            let from = place.at;
            place.next(text, &logged);
            // The bytes match only if the length header is also encoded identically.
            if logged == token && logged.len() == len as u64 {
                found = Some(from);
                *expected = place;
                break;
            }
        }
        let span = match found {
            Some(from) => Span::Logged {
                from,
                len: len as u64,
            },
            None => Span::Literal(at..at + len),
        };
        spans.push(span, at);
        if spans.0.len() > spans_max {
            return vec![Span::Literal(0..effects.len())];
        }
        at += len;
    }
    spans.repeat_short(effects.len());
    spans.0
}

/// Describes `effects` as a list of spans, each a literal or a reference into the already logged
/// request `text`. The arguments listed in `omitted` were left out of `effects`. Each is put back
/// as a reference to its known offset in `text`.
pub fn refer_around(
    effects: &[u8],
    omitted: &[Omitted],
    text: &(impl Words + ?Sized),
) -> Vec<Span> {
    let mut spans = Vec::new();
    let mut expected = Place::default();
    let mut at = 0;
    let ends = omitted.iter().map(|o| o.at).chain([effects.len()]);
    for (i, end) in ends.enumerate() {
        let between = &effects[at..end];
        let spans_max = SPANS_MAX.saturating_sub(spans.len());
        if between.len() as u64 >= REFER_BYTES_MIN && spans_max > 0 {
            for span in refer(between, text, &mut expected, spans_max) {
                let span = match span {
                    Span::Literal(range) => Span::Literal(at + range.start..at + range.end),
                    logged => logged,
                };
                push(&mut spans, span);
            }
        } else if !between.is_empty() {
            push(&mut spans, Span::Literal(at..end));
        }
        if let Some(Omitted { from, len, .. }) = omitted.get(i) {
            let len = *len as u64;
            push(&mut spans, Span::Logged { from: *from, len });
            // Resynchronize the cursor, since the next match may be far beyond the previous one.
            expected.pass(text, *from);
        }
        at = end;
    }
    spans
}

/// Appends a span, merging it with the last one if they are contiguous.
fn push(spans: &mut Vec<Span>, span: Span) {
    match (spans.last_mut(), &span) {
        (Some(Span::Literal(last)), Span::Literal(next)) if last.end == next.start => {
            last.end = next.end;
        }
        (
            Some(Span::Logged { from, len }),
            Span::Logged {
                from: next,
                len: more,
            },
        ) if *from + *len == *next => *len += more,
        _ => spans.push(span),
    }
}

/// Consecutive spans of effects. Only the last may be a reference shorter than `REFER_BYTES_MIN`,
/// since it can still grow.
#[derive(Default)]
struct Spans(Vec<Span>);

impl Spans {
    /// Appends a span that starts at offset `at` in the effects.
    fn push(&mut self, span: Span, at: usize) {
        let goes_on = match (self.0.last(), &span) {
            (Some(Span::Logged { from, len }), Span::Logged { from: next, .. }) => {
                *from + *len == *next
            }
            _ => false,
        };
        if !goes_on {
            self.repeat_short(at);
        }
        push(&mut self.0, span);
    }

    /// Converts the last span to a literal if it is a short reference. `end` is its end offset in
    /// the effects.
    fn repeat_short(&mut self, end: usize) {
        if let Some(Span::Logged { len, .. }) = self.0.last()
            && *len < REFER_BYTES_MIN
        {
            // The cast is lossless because the effects are in memory.
            let start = end - *len as usize;
            self.0.pop();
            push(&mut self.0, Span::Literal(start..end));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_engine::{Effects, LoggedArgument};
    use proptest::prelude::*;

    fn resp(commands: &[Vec<Vec<u8>>]) -> Vec<u8> {
        let mut out = Vec::new();
        for argv in commands {
            holdfast_resp::write::command(&mut out, argv);
        }
        out
    }

    fn parts(text: &[Vec<Vec<u8>>], len: usize) -> Vec<Bytes> {
        let mut place = Place::default();
        let mut parts = Vec::new();
        loop {
            let mut part = Vec::new();
            place.read(text, len, &mut part);
            if part.is_empty() {
                return parts;
            }
            parts.push(part.into());
        }
    }

    fn pieces(effects: &[u8], spans: Vec<Span>) -> Vec<Piece> {
        let piece = |span| match span {
            Span::Literal(range) => Piece::Literal(Bytes::copy_from_slice(&effects[range])),
            Span::Logged { from, len } => Piece::Logged { from, len },
        };
        spans.into_iter().map(piece).collect()
    }

    fn words(line: &str) -> Vec<Vec<u8>> {
        line.split(' ').map(|w| w.as_bytes().to_vec()).collect()
    }

    /// Arguments omitted from the effects are reassembled at the right positions.
    #[test]
    fn omitted_arguments_become_references() {
        let text = vec![
            vec![b"SET".to_vec(), b"a".to_vec(), vec![b'x'; 100]],
            vec![b"SET".to_vec(), b"b".to_vec(), vec![b'y'; 90]],
        ];
        let logged =
            long_arguments(&text[..], 50).map(|(word, from)| LoggedArgument::new(word, from));
        let mut fx = Effects::new();
        fx.set_enabled(true);
        fx.set_logged(logged.collect());
        let mut expected = Vec::new();
        holdfast_resp::write::command(&mut expected, &["MULTI"]);
        holdfast_resp::write::command(&mut expected, &["SELECT", "0"]);
        fx.begin_unit();
        for argv in &text {
            let argv: Vec<&[u8]> = argv.iter().map(|a| &a[..]).collect();
            fx.propagate(0, &argv);
            holdfast_resp::write::command(&mut expected, &argv);
        }
        fx.end_unit();
        holdfast_resp::write::command(&mut expected, &["EXEC"]);
        assert_eq!(fx.len(), expected.len());
        assert!(fx.bytes().len() < 120, "{}", fx.bytes().escape_ascii());
        let spans = refer_around(fx.bytes(), fx.omitted(), &text[..]);
        let pieces = pieces(fx.bytes(), spans);
        assert_eq!(assemble(&pieces, parts(&text, 33)).unwrap(), expected);
    }

    /// Checks that arguments that follow omitted ones are still logged by reference. Otherwise the
    /// remaining arguments would all be logged again in one entry, delaying other writes.
    #[test]
    fn arguments_after_omitted_ones_are_referenced() {
        let set = |n: u8| {
            let len = if n.is_multiple_of(3) { 5000 } else { 1000 };
            vec![b"SET".to_vec(), vec![n], vec![n; len]]
        };
        let text: Vec<_> = (0..60).map(set).collect();
        let logged =
            long_arguments(&text[..], 5000).map(|(word, at)| LoggedArgument::new(word, at));
        let mut fx = Effects::new();
        fx.set_enabled(true);
        fx.set_logged(logged.collect());
        fx.begin_unit();
        for argv in &text {
            let argv: Vec<&[u8]> = argv.iter().map(|a| &a[..]).collect();
            fx.propagate(0, &argv);
        }
        fx.end_unit();
        assert_eq!(fx.omitted().len(), 20);
        let spans = refer_around(fx.bytes(), fx.omitted(), &text[..]);
        let pieces = pieces(fx.bytes(), spans);
        let repeated = pieces.iter().map(|piece| match piece {
            Piece::Literal(bytes) => bytes.len(),
            Piece::Logged { .. } => 0,
        });
        assert!(repeated.sum::<usize>() < 200);
        let mut expected = vec![words("MULTI"), words("SELECT 0")];
        expected.extend(text.iter().cloned());
        expected.push(words("EXEC"));
        assert!(assemble(&pieces, parts(&text, 999)).unwrap() == resp(&expected));
    }

    /// The limit on the number of spans applies to the write as a whole. Here, each run of commands
    /// between two long arguments stays below the limit, but the spans of all runs together would
    /// not fit in one log entry.
    #[test]
    fn span_limit_applies_across_stretches() {
        let value = "v".repeat(100);
        let sent = words(&format!("SETEX k 10 {value}"));
        let kept = words(&format!("SET k {value} PXAT 123"));
        let long = vec![b"SET".to_vec(), b"l".to_vec(), vec![b'x'; 5000]];
        let stretch = SPANS_MAX / 4;
        let (mut text, mut effects, mut expected) = (Vec::new(), Vec::new(), Vec::new());
        let mut places = Vec::new();
        for _ in 0..4 {
            text.extend(vec![sent.clone(); stretch]);
            text.push(long.clone());
            let effect = resp(&vec![kept.clone(); stretch]);
            effects.extend_from_slice(&effect);
            effects.extend_from_slice(b"*3\r\n$3\r\nSET\r\n$1\r\nl\r\n");
            places.push(effects.len());
            expected.extend(effect);
            expected.extend(resp(std::slice::from_ref(&long)));
        }
        let from = long_arguments(&text[..], 5000).map(|(_, from)| from);
        let len = "$5000\r\n\r\n".len() + 5000;
        let omitted = places.into_iter().zip(from);
        let omitted: Vec<_> = omitted
            .map(|(at, from)| Omitted { at, from, len })
            .collect();
        let spans = refer_around(&effects, &omitted, &text[..]);
        let few = SPANS_MAX / 2..=SPANS_MAX + 2 * omitted.len();
        assert!(few.contains(&spans.len()), "{} pieces", spans.len());
        let pieces = pieces(&effects, spans);
        assert!(assemble(&pieces, parts(&text, 1 << 20)).unwrap() == expected);
    }

    /// Returns the literal parts of the effects, with `~` for each reference.
    fn literal(sent: &[&str], effects: &[&str]) -> String {
        let big = |line: &&str| {
            words(
                &line
                    .replace("BIG", &"v".repeat(5000))
                    .replace("LONG", &"w".repeat(70)),
            )
        };
        let text: Vec<_> = sent.iter().map(big).collect();
        let effects = resp(&effects.iter().map(big).collect::<Vec<_>>());
        let spans = refer(&effects, &text[..], &mut Place::default(), SPANS_MAX);
        let pieces = pieces(&effects, spans);
        assert_eq!(assemble(&pieces, parts(&text, 999)).unwrap(), effects);
        let show = |piece: &Piece| match piece {
            Piece::Literal(bytes) => String::from_utf8_lossy(bytes).replace("\r\n", " "),
            Piece::Logged { .. } => "~".to_owned(),
        };
        pieces.iter().map(show).collect()
    }

    #[test]
    fn logged_arguments_are_referenced() {
        let select = "*2 $6 SELECT $1 0 ";
        assert_eq!(literal(&["SET k BIG"], &["SET k BIG"]), "~");
        assert_eq!(
            literal(&["SET k BIG"], &["SELECT 0", "SET k BIG"]),
            format!("{select}~")
        );
        assert_eq!(
            literal(&["SETEX k 10 BIG"], &["SET k BIG PXAT 123"]),
            "*5 $3 SET $1 k ~$4 PXAT $3 123 "
        );
        assert_eq!(
            literal(
                &["SET a BIG", "INCR n", "HSET h f LONG g BIG"],
                &[
                    "MULTI",
                    "SET a BIG",
                    "INCR n",
                    "HSET h f LONG g BIG",
                    "EXEC"
                ]
            ),
            "*1 $5 MULTI ~*1 $4 EXEC "
        );
        assert_eq!(literal(&["SET k BIG"], &["DEL k"]), "*2 $3 DEL $1 k ");
    }

    #[test]
    fn missing_parts_are_detected() {
        let piece = Piece::Logged { from: 3, len: 3 };
        let part = Bytes::from_static(b"abcde");
        assert_eq!(
            assemble(std::slice::from_ref(&piece), vec![part.clone()]),
            None
        );
        let both = assemble(&[piece], vec![part.clone(), part]);
        assert_eq!(both.as_deref(), Some(&b"dea"[..]));
        let far = Piece::Logged {
            from: u64::MAX,
            len: 2,
        };
        assert_eq!(assemble(&[far], Vec::new()), None);
    }

    fn word() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![
            prop::collection::vec(any::<u8>(), 0..4),
            (0..3u8, prop_oneof![Just(16usize), Just(70), Just(300)])
                .prop_map(|(b, len)| vec![b; len]),
        ]
    }

    proptest! {
        /// For any effects and part size, the parts concatenate to the request and the pieces
        /// reassemble to the effects.
        #[test]
        fn pieces_reassemble_to_the_effects(
            text in prop::collection::vec(prop::collection::vec(word(), 1..6), 0..6),
            others in prop::collection::vec(prop::collection::vec(word(), 1..6), 0..4),
            order in prop::collection::vec(any::<prop::sample::Index>(), 0..8),
            part in 1..400usize,
        ) {
            let all: Vec<_> = text.iter().chain(&others).cloned().collect();
            let chosen: Vec<_> = order.iter().filter(|_| !all.is_empty()).map(|i| i.get(&all).clone()).collect();
            let effects = resp(&chosen);
            let parts = parts(&text, part);
            prop_assert_eq!(parts.concat(), resp(&text));
            prop_assert_eq!(text_len(&text[..]), resp(&text).len() as u64);
            let spans = refer(&effects, &text[..], &mut Place::default(), SPANS_MAX);
            let pieces = pieces(&effects, spans);
            prop_assert_eq!(len_of(&pieces), effects.len() as u64);
            prop_assert_eq!(assemble(&pieces, parts).unwrap(), effects);
        }

        /// Effects that are malformed RESP must also be split into pieces and reassembled
        /// unchanged.
        #[test]
        fn arbitrary_bytes_round_trip(effects in prop::collection::vec(prop_oneof![Just(b'*'), Just(b'$'), Just(b'1'), Just(b'\r'), Just(b'\n')], 0..60)) {
            let text = vec![vec![b"1".to_vec()]];
            let spans = refer(&effects, &text[..], &mut Place::default(), SPANS_MAX);
            let pieces = pieces(&effects, spans);
            prop_assert_eq!(assemble(&pieces, parts(&text, 7)).unwrap(), effects);
        }
    }
}
