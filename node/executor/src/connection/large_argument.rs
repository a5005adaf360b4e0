//! Zero-copy reception of large arguments.
//!
//! A large argument is read into its own exactly sized buffer instead of the query buffer. If it
//! becomes a string value, the buffer is offered to the engine
//! ([`Engine::offer`](holdfast_engine::Engine::offer)), which keeps it without copying.
//!
//! ```text
//!  query buffer     *3 SET k $1048576 │ following input …    the parser skips the missing bytes
//!  separate buffer                    └ argument, CR LF      CR LF is dropped once complete
//! ```

use super::query::{LARGE_ARGUMENT, QUERY_BYTES_MIN};
use holdfast_resp::RequestParser;
use std::sync::Arc;

/// Capacity reserved ahead of the received part of a large argument. Once more than this has
/// arrived, the buffer grows by doubling.
const AHEAD_BYTES: usize = 1024 * 1024;
/// The buffer grows to its final size at once if that takes at most this many steps. Each step may
/// copy it.
const LAST_STEPS: usize = 3;
/// Maximum size of the spare buffer that is preallocated for the next large argument, based on the
/// size of the previous one.
const SPARE_BYTES_MAX: usize = 1024 * 1024;
const LINE_END: &[u8] = b"\r\n";

/// Returns whether a capacity of `room` holds `bytes` with at most 1/16 excess.
fn fits(room: usize, bytes: usize) -> bool {
    (bytes..=bytes + bytes / 16).contains(&room)
}

/// A fully received large argument.
#[derive(Debug)]
pub struct LargeArgument {
    /// Index of the argument within its command.
    pub place: usize,
    /// Where this argument was cut out of the command: a byte offset into the encoded command with
    /// all large arguments removed.
    at: usize,
    pub bytes: Arc<Vec<u8>>,
}

impl LargeArgument {
    /// Returns the argument's size on the wire, including the trailing CRLF.
    pub fn wire_bytes(&self) -> usize {
        self.bytes.len() + LINE_END.len()
    }
}

/// Reassembles a command by inserting its large arguments into `rest`.
pub fn put_together(rest: &[u8], large: &[LargeArgument]) -> Vec<u8> {
    let bytes: usize = large.iter().map(LargeArgument::wire_bytes).sum();
    let mut whole = Vec::with_capacity(rest.len() + bytes);
    let mut from = 0;
    for argument in large {
        whole.extend_from_slice(&rest[from..argument.at]);
        whole.extend_from_slice(&argument.bytes);
        whole.extend_from_slice(LINE_END);
        from = argument.at;
    }
    whole.extend_from_slice(&rest[from..]);
    whole
}

/// A partially received large argument.
#[derive(Debug)]
struct PartialArgument {
    /// The bytes received so far, possibly including part of the trailing CRLF.
    bytes: Vec<u8>,
    len: usize,
}

impl PartialArgument {
    fn missing(&self) -> usize {
        (self.len + LINE_END.len()).saturating_sub(self.bytes.len())
    }

    /// Reserves capacity for further input, at least `least` bytes.
    fn make_room(&mut self, least: usize) {
        let (have, room) = (self.bytes.len(), self.bytes.capacity());
        let rest = self.missing();
        // Avoid reallocating for every chunk.
        if room - have < rest.min(LARGE_ARGUMENT).max(least) {
            let step = have.max(AHEAD_BYTES);
            let wanted = if rest <= LAST_STEPS * step {
                rest
            } else {
                step
            };
            self.bytes.reserve_exact(wanted.max(least));
        }
    }
}

/// The large arguments of a partially received command.
#[derive(Debug, Default)]
pub struct LargeArguments {
    whole: Vec<LargeArgument>,
    partial: Option<PartialArgument>,
    /// An empty buffer preallocated for the next large argument.
    spare: Vec<u8>,
    /// Whether a large argument has arrived since the last call to `shrink`.
    used: bool,
}

impl LargeArguments {
    /// Returns the total wire bytes received for these arguments.
    pub fn wire_bytes(&self) -> usize {
        let whole: usize = self.whole.iter().map(LargeArgument::wire_bytes).sum();
        whole + self.partial_len().unwrap_or(0)
    }

    /// Returns the bytes received for the incomplete argument, if there is one.
    pub(crate) fn partial_len(&self) -> Option<usize> {
        self.partial.as_ref().map(|c| c.bytes.len())
    }

    /// Returns the total capacity of all buffers.
    pub fn capacity(&self) -> usize {
        let whole: usize = self.whole.iter().map(|a| a.bytes.capacity()).sum();
        let partial = self.partial.as_ref().map_or(0, |c| c.bytes.capacity());
        whole + partial + self.spare.capacity()
    }

    /// Takes the complete arguments.
    pub fn take_whole(&mut self) -> Vec<LargeArgument> {
        std::mem::take(&mut self.whole)
    }

    /// Restores arguments taken with [`LargeArguments::take_whole`].
    pub(crate) fn put_back(&mut self, whole: Vec<LargeArgument>) {
        self.whole = whole;
    }

    /// Preallocates a spare buffer of `wanted` bytes, since a client that sent one large argument
    /// is likely to send another of the same size. `old` is the previous argument's buffer, if it
    /// can be reused.
    pub fn make_spare(&mut self, wanted: usize, old: Option<Vec<u8>>) {
        self.used = true;
        if wanted > SPARE_BYTES_MAX || fits(self.spare.capacity(), wanted) {
            return;
        }
        self.spare = match old {
            Some(mut bytes) if fits(bytes.capacity(), wanted) => {
                bytes.clear();
                bytes
            }
            _ => Vec::with_capacity(wanted),
        };
    }

    /// Frees all unused capacity.
    pub(crate) fn release_spare(&mut self) {
        self.used = false;
        self.shrink(true);
    }

    /// Frees the spare buffer if it was not used since the last call. If the client is idle
    /// (`is_silent`), also shrinks the incomplete argument's buffer.
    pub(crate) fn shrink(&mut self, is_silent: bool) {
        if let Some(partial) = self.partial.as_mut().filter(|_| is_silent) {
            partial.bytes.shrink_to_fit();
        }
        if !std::mem::take(&mut self.used) {
            self.spare = Vec::new();
        }
    }
}

/// Returns the query buffer length as Valkey would report it. While receiving a large argument,
/// Valkey discards the bytes that precede it.
pub fn reported_query_len(
    query: &[u8],
    large: Option<&LargeArguments>,
    parser: &RequestParser,
) -> usize {
    let partial = large.and_then(LargeArguments::partial_len);
    partial.unwrap_or_else(|| match parser.awaited_bulk() {
        Some((at, len)) if len >= LARGE_ARGUMENT => query.len().saturating_sub(at),
        _ => query.len(),
    })
}

/// A view of a connection's unexecuted input: the parser, the query buffer and the separately
/// stored large arguments.
#[derive(Debug)]
pub struct Intake<'a> {
    /// The parser, which has already scanned all of `query` unless `query` is empty.
    pub parser: &'a mut RequestParser,
    /// The start of a command and any input after it.
    pub query: &'a mut Vec<u8>,
    /// The large arguments of the first command in `query`.
    pub large: &'a mut Option<Box<LargeArguments>>,
}

impl<'a> Intake<'a> {
    /// Returns the buffer to append the next read to directly, if a large argument is incomplete.
    /// Call [`Intake::end_if_whole`] after the read.
    pub fn room(mut self) -> Option<&'a mut Vec<u8>> {
        if self.query.is_empty() {
            return None;
        }
        self.begin();
        let partial = self.large.as_mut()?.partial.as_mut()?;
        partial.make_room(1);
        Some(&mut partial.bytes)
    }

    /// Returns the memory that further input may allocate at once: the rest of a large argument, a
    /// doubled query buffer, and the command's lists of arguments.
    pub fn growth(&self) -> usize {
        let partial = self.large.as_ref().and_then(|it| it.partial.as_ref());
        let rest = partial.map_or(0, |it| it.len.saturating_sub(it.bytes.capacity()));
        rest + 2 * self.query.len() + 48 * self.parser.argc()
    }

    /// Returns the offset and length of the argument that the parser is waiting for, if it is
    /// large.
    fn awaits_large(&self) -> Option<(usize, usize)> {
        let awaited = self.parser.awaited_bulk();
        awaited.filter(|(_, len)| *len >= LARGE_ARGUMENT)
    }

    /// Appends `data` to the buffered input. If nothing is buffered, `data` must be the bytes that
    /// the parser scanned last.
    pub fn keep(&mut self, mut data: &[u8]) {
        if self.query.is_empty()
            && let Some((at, _)) = self.awaits_large()
            && at < data.len()
        {
            self.keep_in_query(&data[..at]);
            data = &data[at..];
        }
        if !data.is_empty() && !self.query.is_empty() {
            self.begin();
        }
        if let Some(partial) = self.large.as_mut().and_then(|l| l.partial.as_mut()) {
            let (part, rest) = data.split_at(partial.missing().min(data.len()));
            partial.make_room(part.len());
            partial.bytes.extend_from_slice(part);
            self.end_if_whole();
            data = rest;
        }
        self.keep_in_query(data);
    }

    fn keep_in_query(&mut self, data: &[u8]) {
        if self.query.capacity() == 0 && !data.is_empty() {
            self.query.reserve_exact(data.len().max(QUERY_BYTES_MIN));
        }
        self.query.extend_from_slice(data);
    }

    /// If the parser is waiting for a large argument, starts a separate buffer for it and moves the
    /// part already received out of the query buffer.
    fn begin(&mut self) {
        let Some((at, len)) = self.awaits_large() else {
            return;
        };
        let Some(received) = self.query.get(at..).filter(|received| received.len() < len) else {
            return;
        };
        let large = self.large.get_or_insert_default();
        if large.partial.is_some() {
            return;
        }
        let mut bytes = std::mem::take(&mut large.spare);
        if !fits(bytes.capacity(), len + LINE_END.len()) {
            bytes = Vec::new();
        }
        let mut partial = PartialArgument { bytes, len };
        partial.make_room(received.len());
        partial.bytes.extend_from_slice(received);
        large.partial = Some(partial);
        self.query.truncate(at);
    }

    /// Finishes the incomplete argument if all of its bytes have arrived. Returns whether they
    /// have.
    pub fn end_if_whole(&mut self) -> bool {
        let Some(large) = self.large.as_mut() else {
            return false;
        };
        let Some(partial) = large.partial.take_if(|c| c.missing() == 0) else {
            return false;
        };
        let PartialArgument { mut bytes, len } = partial;
        let (at, end) = (self.query.len(), len + LINE_END.len());
        if bytes[len..end] == *LINE_END
            && let Some(place) = self.parser.skip_bulk()
        {
            self.query.extend_from_slice(&bytes[end..]);
            bytes.truncate(len);
            if !fits(bytes.capacity(), len) {
                bytes.shrink_to_fit();
            }
            let bytes = Arc::new(bytes);
            large.whole.push(LargeArgument { place, at, bytes });
        } else {
            // Hand the bytes to the parser, which will report the protocol error.
            self.query.append(&mut bytes);
        }
        true
    }

    /// Moves all received bytes back into the query buffer and restarts the parser.
    pub fn put_together(&mut self) {
        self.parser.restart();
        let Some(large) = self.large.take() else {
            return;
        };
        if !large.whole.is_empty() {
            *self.query = put_together(self.query, &large.whole);
        }
        if let Some(partial) = large.partial {
            self.query.extend_from_slice(&partial.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::Close;
    use crate::connection::batch::Batch;
    use crate::connection::id::ConnId;
    use crate::core::RunState;
    use crate::tests::Test;
    use proptest::prelude::*;

    /// Sends `bytes` in chunks, as a driver does. Returns the replies and the number of chunks read
    /// directly into a large argument's buffer.
    fn send(t: &mut Test, id: ConnId, mut bytes: &[u8], cuts: &[usize]) -> (String, usize) {
        let (mut replies, mut direct) = (String::new(), 0);
        for cut in cuts.iter().cycle() {
            if bytes.is_empty() {
                break;
            }
            let mut n = (*cut).min(bytes.len());
            t.ex.begin_turn(t.now);
            if let Some(room) = t.ex.argument_room(id) {
                n = n.min(room.capacity() - room.len());
                let before = room.capacity();
                room.extend_from_slice(&bytes[..n]);
                assert!(n > 0 && room.capacity() == before);
                t.ex.on_argument(id, n);
                direct += 1;
            } else {
                t.ex.on_bytes(id, &bytes[..n]);
            }
            t.ex.end_turn();
            bytes = &bytes[n..];
            replies += &t.read(id);
        }
        (replies, direct)
    }

    fn command(argv: &[&str]) -> String {
        let args = argv.iter().map(|a| format!("${}\r\n{a}\r\n", a.len()));
        format!("*{}\r\n{}", argv.len(), args.collect::<String>())
    }

    fn set(len: usize) -> String {
        command(&["SET", "k", &"v".repeat(len)])
    }

    fn a_length() -> impl Strategy<Value = usize> {
        prop_oneof![0..100usize, 30_000..40_000usize, Just(2_500_000)]
    }

    /// Returns the address of the shared string of length `len` in the client's output.
    fn shared_at(t: &Test, id: ConnId, len: usize) -> Option<*const u8> {
        let mut parts = t.ex.core.conns[id].out.ready();
        parts.find(|p| p.len() == len).map(<[u8]>::as_ptr)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn results_do_not_depend_on_read_boundaries(
            lens in prop::collection::vec((a_length(), a_length()), 1..6),
            cuts in prop::collection::vec(prop_oneof![1..200usize, Just(65_536), Just(300_000)], 1..9),
            small in any::<bool>(),
        ) {
            let cuts: Vec<usize> = cuts.iter().map(|n| n.max(&2000)).copied().collect();
            let (mut bytes, mut expected) = (String::new(), String::new());
            for (i, (one, other)) in lens.iter().enumerate() {
                let [one, other] = [one, other].map(|len| if small { len % 50_000 } else { *len });
                let [a, b] = ["a", "b"].map(|text| text.repeat(if text == "a" { one } else { other }));
                match i % 4 {
                    0 => bytes += &command(&["MSET", "k", &a, "l", &b]),
                    1 => bytes += &(command(&["SET", "k", &a]) + &command(&["SET", "l", &b])),
                    2 => bytes += &(command(&["MULTI"]) + &command(&["SET", "k", &a]) + &command(&["SETEX", "l", "9", &b]) + "EXEC\r\n"),
                    // Also use a large argument as a key.
                    _ => bytes += &command(&["MSETEX", "3", "k", &a, &b, &a, "l", &b]),
                }
                expected += ["+OK\n", "+OK\n+OK\n", "+OK\n+QUEUED\n+QUEUED\n*2\n+OK\n+OK\n", ":1\n"][i % 4];
                bytes += "STRLEN k\r\nGETRANGE l -3 -1\r\nDBSIZE\r\nPING\r\n";
                let tail = &b[other - other.min(3)..];
                let keys = 2 + usize::from(i % 4 == 3);
                expected += &format!(":{one}\n${}\n{tail}\n:{keys}\n+PONG\n", tail.len());
                if i % 4 == 3 {
                    bytes += &command(&["UNLINK", &b]);
                    expected += ":1\n";
                }
            }
            let mut t = Test::new(false);
            let id = t.connect();
            let (replies, _) = send(&mut t, id, bytes.as_bytes(), &cuts);
            prop_assert_eq!(replies, expected);
            prop_assert_eq!(t.ex.core.conns[id].unexecuted_bytes(), 0);
        }
    }

    /// Of a read that continues a command, only the end of that command is buffered.
    #[test]
    fn commands_after_a_split_command_are_not_copied() {
        let mut t = Test::new(false);
        let id = t.connect();
        let lens = (0..60).map(|i| 5000 + i);
        let bytes: String = lens
            .clone()
            .map(|len| set(len) + &command(&["STRLEN", "k"]))
            .collect();
        let expected: String = lens.map(|len| format!("+OK\n:{len}\n")).collect();
        for cut in [1, 20, 3000, 5030, 5040] {
            let (replies, _) = send(&mut t, id, bytes.as_bytes(), &[cut, 65_536]);
            assert_eq!(replies, expected);
            assert!(cut < 3000 || t.ex.core.conns[id].input.capacity() == QUERY_BYTES_MIN);
            t.ex.core.conns[id].input.discard();
        }
    }

    #[test]
    fn a_long_inline_command_is_completed_by_a_whole_read() {
        let mut t = Test::new(false);
        let id = t.connect();
        let bytes = format!("SET k {}\r\n", "v".repeat(70_000));
        assert_eq!(send(&mut t, id, bytes.as_bytes(), &[65_536]).0, "+OK\n");
    }

    #[test]
    fn large_arguments_are_read_directly_into_their_buffer() {
        let mut t = Test::new(false);
        let id = t.connect();
        let (replies, direct) = send(&mut t, id, set(1 << 20).as_bytes(), &[65_536]);
        assert_eq!((replies.as_str(), direct), ("+OK\n", 16));
        // No spare buffer is kept for arguments this large.
        assert_eq!(
            t.ex.core.conns[id]
                .input
                .large()
                .map_or(0, |l| l.capacity()),
            0
        );
    }

    /// The buffer that an argument was read into becomes the value, without excess capacity.
    #[test]
    fn argument_buffer_becomes_the_value() {
        for len in [40_000, 400_000, 1 << 20, 5_000_000] {
            let mut t = Test::new(false);
            let id = t.connect();
            let bytes = set(len) + "GET k\r\n";
            let (begin, end) = bytes.as_bytes().split_at(33_000);
            t.ex.begin_turn(t.now);
            t.ex.on_bytes(id, begin);
            let mut rest = end;
            let mut at = None;
            while let Some(room) = t.ex.argument_room(id) {
                let n = rest.len().min(room.capacity() - room.len());
                room.extend_from_slice(&rest[..n]);
                at = Some(room.as_ptr());
                t.ex.on_argument(id, n);
                rest = &rest[n..];
            }
            t.ex.on_bytes(id, rest);
            t.ex.end_turn();
            let value = shared_at(&t, id, len);
            assert!(value.is_some() && value == at, "{len}");
            t.read(id);
            t.send(id, "MEMORY USAGE k\n");
            let usage: usize = t.read(id).trim_matches([':', '\n']).parse().unwrap();
            assert!(usage > len && usage < len + 200, "{usage}");
            // The key owns the buffer exclusively, so it is modified in place without a copy.
            t.send(id, "SETRANGE k 0 x\nGET k\n");
            assert_eq!(shared_at(&t, id, len), value);
        }
    }

    /// A spare buffer for the next argument is allocated immediately and freed after a period
    /// without large arguments.
    #[test]
    fn spare_buffer_is_kept_until_idle() {
        let mut t = Test::new(false);
        let id = t.connect();
        let room = |t: &Test| {
            t.ex.core.conns[id]
                .input
                .large()
                .map_or(0, |l| l.capacity())
        };
        for _ in 0..3 {
            send(&mut t, id, set(400_000).as_bytes(), &[65_536]);
            assert_eq!(room(&t), 400_002);
        }
        // An argument of a different length gets a matching spare buffer.
        send(&mut t, id, set(300_000).as_bytes(), &[65_536]);
        assert_eq!(room(&t), 300_002);
        // The same holds for an argument that the engine does not keep.
        let other = command(&["ECHO", &"v".repeat(100_000)]);
        send(&mut t, id, other.as_bytes(), &[65_536]);
        assert_eq!(room(&t), 100_002);
        for _ in 0..40 {
            t.pass(100);
        }
        assert_eq!(room(&t), 0);
        assert!(t.ex.core.conns[id].input.large().is_none());
    }

    #[test]
    fn announced_length_is_not_preallocated() {
        let mut t = Test::new(false);
        let id = t.connect();
        t.send(id, "*3\n$3\nSET\n$1\nk\n$500000000\n");
        assert!(t.ex.core.conns[id].input.capacity() <= 16 * 1024);
        t.send(id, "v");
        assert!(t.ex.core.conns[id].input.capacity() <= 17 * 1024 + AHEAD_BYTES);
        // An idle client's buffer shrinks to the bytes actually received.
        for _ in 0..60 {
            t.pass(100);
        }
        assert!(t.ex.core.conns[id].input.capacity() <= 1024);
        assert_eq!(t.ex.core.conns[id].query_len(), 1);
    }

    #[test]
    fn invalid_crlf_is_a_protocol_error() {
        for end in ["x\n", "\rx", "\n\r"] {
            let mut t = Test::new(false);
            let id = t.connect();
            let bytes = set(100_000);
            let bytes = bytes[..bytes.len() - 2].to_owned() + end + "PING\r\n";
            let (replies, _) = send(&mut t, id, bytes.as_bytes(), &[65_536]);
            assert_eq!(replies, "-ERR Protocol error: invalid CRLF in request\n");
            assert_eq!(t.ex.core.conns[id].close, Close::AfterReplies);
            t.ex.on_bytes(id, set(100_000).as_bytes());
        }
    }

    #[test]
    fn large_arguments_count_against_query_buffer_limit() {
        let mut t = Test::new(false);
        let admin = t.connect();
        t.send(admin, "CONFIG SET client-query-buffer-limit 1048576\n");
        for (argv, closed) in [
            (vec![600_000], false),
            (vec![1_200_000], true),
            (vec![600_000, 600_000], true),
            (vec![600_000, 300_000], false),
        ] {
            let id = t.connect();
            let values: Vec<String> = argv.iter().map(|n| "v".repeat(*n)).collect();
            let mut all = vec!["MSET"];
            for value in &values {
                all.extend(["k", value.as_str()]);
            }
            send(&mut t, id, command(&all).as_bytes(), &[65_536]);
            let close = t.ex.core.conns[id].close;
            assert_eq!(close == Close::Now, closed, "{argv:?}");
        }
    }

    /// Input from a blocked client is buffered and executed in order once the client unblocks.
    #[test]
    fn input_is_buffered_while_client_is_blocked() {
        let mut t = Test::new(false);
        let (id, other) = (t.connect(), t.connect());
        t.send(id, "BLPOP list 0\n");
        let bytes = set(300_000) + &set(200_000) + "STRLEN k\r\n";
        let (replies, direct) = send(&mut t, id, bytes.as_bytes(), &[50_000]);
        assert_eq!((replies.as_str(), direct), ("", 0));
        t.send(other, "LPUSH list x\n");
        t.pass(1);
        assert_eq!(t.read(id), "*2\n$4\nlist\n$1\nx\n+OK\n+OK\n:200000\n");
    }

    /// A large argument of a command queued in `MULTI` is copied. The engine can only take over a
    /// buffer of the command that is currently being received, which is `EXEC` by the time the
    /// queued command runs.
    #[test]
    fn queued_arguments_are_copied() {
        let mut t = Test::new(false);
        let id = t.connect();
        let bytes = format!("MULTI\r\n{}EXEC\r\nGET k\r\n", set(100_000));
        let (replies, _) = send(&mut t, id, bytes.as_bytes(), &[65_536]);
        assert!(replies.starts_with("+OK\n+QUEUED\n*1\n+OK\n$100000\nv"));
    }

    /// Bytes read past the end of an argument belong to the next command, and the stored value does
    /// not keep their capacity.
    #[test]
    fn value_excludes_bytes_read_past_the_argument() {
        let mut t = Test::new(false);
        let id = t.connect();
        let bytes = set(100_000) + "STRLEN k\r\nMEMORY USAGE k\r\n";
        let (begin, end) = bytes.as_bytes().split_at(60_000);
        t.ex.begin_turn(t.now);
        t.ex.on_bytes(id, begin);
        let room = t.ex.argument_room(id).expect("a direct read buffer");
        room.reserve_exact(200_000);
        room.extend_from_slice(end);
        t.ex.on_argument(id, end.len());
        t.ex.end_turn();
        let replies = t.read(id);
        let usage = replies.strip_prefix("+OK\n:100000\n:").map(str::trim);
        let usage: usize = usage.unwrap_or(&replies).parse().unwrap();
        assert!(usage < 100_200, "{usage}");
    }

    /// Builds a batch whose first command has a large argument.
    fn batch(value: &Arc<Vec<u8>>) -> Batch {
        let head = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${}\r\n", value.len());
        let mut batch = Batch::default();
        let (at, data) = (head.len(), head + "*2\r\n$6\r\nSTRLEN\r\n$1\r\nk\r\n");
        let table = crate::table::Table::shared();
        for (spans, end) in [
            ([8..11, 17..18, at..at], at),
            ([at + 8..at + 14, at + 20..at + 21, 0..0], data.len()),
        ] {
            let argv: Vec<&[u8]> = spans.into_iter().map(|s| &data.as_bytes()[s]).collect();
            let argv = if end == at { &argv[..] } else { &argv[..2] };
            batch.push(data.as_bytes(), argv, table.find(argv), end);
        }
        batch.bytes = data.into_bytes();
        let bytes = value.clone();
        batch.large = vec![LargeArgument {
            place: 2,
            at,
            bytes,
        }];
        batch
    }

    #[test]
    fn batches_carry_large_arguments() {
        let value = Arc::new(vec![b'v'; 50_000]);
        let mut t = Test::new(false);
        let (id, other) = (t.connect(), t.connect());
        t.ex.on_requests(id, &mut batch(&value));
        assert_eq!(t.read(id), "+OK\n:50000\n");
        t.send(id, "GET k\n");
        assert_eq!(shared_at(&t, id, 50_000), Some(value.as_ptr()));
        t.read(id);
        // A batch that arrives while the client is blocked.
        t.send(other, "DEL k\nBLPOP list 0\n");
        t.read(other);
        t.ex.on_requests(other, &mut batch(&value));
        assert_eq!(t.read(other), "");
        t.send(id, "LPUSH list x\n");
        t.pass(1);
        assert!(t.read(other).ends_with("x\n+OK\n:50000\n"));
        // A batch that arrives while execution is stopped.
        t.read(id);
        t.ex.core.run_state = RunState::Stopping;
        t.ex.on_requests(id, &mut batch(&value));
        t.ex.core.run_state = RunState::Running;
        assert_eq!(t.read(id), "");
        t.ex.resume(id);
        assert_eq!(t.read(id), "+OK\n:50000\n");
    }
}
