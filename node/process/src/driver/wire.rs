//! An I/O thread's state for a connection, and the messages between I/O threads and the executor.
//!
//! Each connection has one [`Batch`]. It carries input to the executor, and returns with the
//! replies once more may be read. This keeps a connection's commands in order and limits it to one
//! buffer in flight.

use super::stream::Stream;
use holdfast_executor::commands::Table;
use holdfast_executor::executor::{
    Batch, Close, ConnId, Flow, Intake, IoMeter, LargeArgument, LargeArguments, QUERY_BYTES_MIN,
    QUERY_KEEP_BYTES, Replies, Trim, parser_bytes, reported_query_len, shrink_large, shrink_query,
};
use holdfast_resp::{Limits, Parse, RequestParser};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

/// A message from an I/O thread to the executor.
#[derive(Debug)]
pub enum FromIo {
    Requests(ConnId, Box<Batch>),
    /// The peer has closed its sending side. Some of its input may be unread.
    HungUp(ConnId),
    /// The peer has closed its sending side. All of its input has been sent to the executor.
    InputOver(ConnId),
    /// The peer disconnected, or the connection was closed on request.
    Closed(ConnId),
    /// The executor should revisit the connection: either it can accept more output again, or its
    /// memory usage has grown.
    Look(ConnId),
    /// Returns a connection in response to `ToIo::Release`.
    Released(Box<Wire>),
}

/// A message from the executor to an I/O thread.
#[derive(Debug)]
pub enum ToIo {
    /// Take over a connection.
    Adopt(Box<Wire>),
    Replies {
        conn: ConnId,
        batch: Box<Batch>,
        /// Whether `batch` is the connection's own batch, which lets the thread resume reading.
        own: bool,
        /// Whether input must be forwarded unparsed, because earlier input has not been executed
        /// yet.
        raw: bool,
        /// Whether and when to close the connection.
        close: Close,
    },
    /// Free buffer capacity that the connection has not used recently.
    Trim(ConnId, Trim),
    /// Close a connection without sending a confirmation.
    Close(ConnId),
    /// Return a connection to the executor thread.
    Release(ConnId),
    /// Write all pending output.
    Write,
    /// Write all pending output and exit.
    Stop,
}

/// An I/O thread's state for one connection.
pub struct Wire {
    pub conn: ConnId,
    pub(super) stream: Stream,
    pub(super) flow: Arc<Flow>,
    pub(super) meter: IoMeter,
    /// The memory that the batch keeps between commands.
    batch_bytes: usize,
    /// The query buffer, which holds an incomplete command.
    pub(super) query: Vec<u8>,
    /// The largest input seen since the query buffer was last trimmed, including input that
    /// bypassed the buffer.
    query_peak: usize,
    /// Whether the query buffer's allocation was moved into the batch to avoid a copy, and should
    /// be reclaimed when the batch returns.
    lent_query: bool,
    /// Large arguments of the incomplete command, stored outside the query buffer.
    pub(super) large: Option<Box<LargeArguments>>,
    pub(super) parser: RequestParser,
    /// The input buffers' capacity at the last check for growth.
    pub(super) told_bytes: usize,
    /// The connection's batch, or `None` while the executor has it.
    pub(super) batch: Option<Box<Batch>>,
    pub(super) raw: bool,
    /// Pending output.
    pub(super) out: VecDeque<Replies>,
    pub(super) close: Close,
    /// Whether the socket may have data to read.
    pub(super) readable: bool,
    /// Whether the peer has closed its side. If so, keep reading until EOF.
    pub(super) peer_closed: bool,
    /// Whether the connection is in the thread's ready list.
    pub(super) listed: bool,
}

impl std::fmt::Debug for Wire {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Wire({:?})", self.conn)
    }
}

/// Parser settings shared by all connections.
#[derive(Clone, Copy)]
pub struct Framing {
    pub table: &'static Table,
    /// Protocol limits for client input.
    pub limits: Limits,
    /// `client-query-buffer-limit`
    pub query_bytes_max: usize,
}

impl std::fmt::Debug for Framing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Framing({:?})", self.limits)
    }
}

impl Wire {
    /// Creates the state for a connection. Any input that was read earlier stays with the executor.
    pub(super) fn new(conn: ConnId, stream: Stream, flow: Arc<Flow>, raw: bool) -> Wire {
        Wire {
            conn,
            stream,
            flow,
            meter: IoMeter::default(),
            batch_bytes: 0,
            query: Vec::new(),
            query_peak: 0,
            lent_query: false,
            large: None,
            parser: RequestParser::new(),
            told_bytes: 0,
            batch: Some(Box::default()),
            raw,
            out: VecDeque::new(),
            close: Close::Open,
            readable: true,
            peer_closed: false,
            listed: false,
        }
    }

    /// Returns the socket, the unwritten output, and the input that has not been sent to the
    /// executor.
    pub(super) fn into_parts(mut self) -> (Stream, Replies, Vec<u8>) {
        self.intake().put_together();
        let mut unwritten = Replies::default();
        self.out.into_iter().for_each(|some| unwritten.append(some));
        (self.stream, unwritten, self.query)
    }

    fn intake(&mut self) -> Intake<'_> {
        Intake {
            parser: &mut self.parser,
            query: &mut self.query,
            large: &mut self.large,
        }
    }

    /// Parses new input into the batch. Returns whether the batch has data for the executor.
    ///
    /// `fresh` holds the bytes that follow the buffered input. It is empty if the read went
    /// directly into the connection's own buffers.
    pub(super) fn frame(&mut self, fresh: &[u8], framing: &Framing) -> bool {
        let Some(mut batch) = self.batch.take() else {
            return false;
        };
        batch.clear();
        self.frame_into(&mut batch, fresh, framing);
        if batch.bytes.is_empty() && !self.meter.admits(self.arriving_bytes()) {
            // The executor decides when the rest is read.
            self.intake().put_together();
            batch.bytes = std::mem::take(&mut self.query);
        }
        let any = !batch.bytes.is_empty();
        if any {
            let (kept, passed) = batch.input_capacity();
            (self.batch_bytes, batch.charges) = (kept, self.meter.pass_on(passed));
        }
        self.note_query();
        self.batch = Some(batch);
        any
    }

    fn frame_into(&mut self, batch: &mut Batch, fresh: &[u8], framing: &Framing) {
        if self.raw {
            self.intake().put_together();
            batch.bytes.append(&mut self.query);
            batch.bytes.extend_from_slice(fresh);
            return;
        }
        let in_query = !self.query.is_empty();
        if in_query {
            self.intake().keep(fresh);
        }
        let data: &[u8] = if in_query { &self.query } else { fresh };
        let mut at = 0;
        // A batch stores argument positions as 32-bit offsets, so pass longer input to the executor
        // unparsed.
        let mut whole = data.len() > u32::MAX as usize;
        let mut argv: SmallVec<&[u8], 16> = SmallVec::new();
        while !whole && at < data.len() {
            let rest = &data[at..];
            match self.parser.parse(rest, &framing.limits) {
                Ok(Parse::Command { consumed }) if !self.parser.is_inline() => {
                    argv.clear();
                    argv.extend((0..self.parser.argc()).map(|i| self.parser.span(rest, i)));
                    at += consumed;
                    batch.push(data, &argv, framing.table.find(&argv), at);
                }
                Ok(Parse::Incomplete { .. }) => break,
                // Leave inline commands and protocol errors to the executor's parser.
                _ => whole = true,
            }
        }
        // Arguments that were read into separate buffers belong to the first command in `data`.
        // While that command is incomplete (`at == 0`), they count towards the query buffer limit.
        // Once it is complete, they move into the batch.
        let large = self.large.as_mut().filter(|_| in_query);
        let apart = large.as_ref().map_or(0, |large| large.wire_bytes());
        whole |= data.len() - at + if at == 0 { apart } else { 0 } > framing.query_bytes_max;
        if let Some(large) = large.filter(|_| at > 0) {
            batch.large = large.take_whole();
            let last = batch.large.last().map_or(0, LargeArgument::wire_bytes);
            large.make_spare(last, None);
        }
        self.query_peak = self.query_peak.max(data.len());
        drop(argv);
        let mut end = at;
        if whole {
            self.intake().put_together();
            end = self.query.len().max(fresh.len() * usize::from(!in_query));
        }
        if !in_query {
            batch.bytes.extend_from_slice(&fresh[..end]);
            self.intake().keep(&fresh[end..]);
        } else if end > 0 && end < QUERY_BYTES_MIN {
            // Copy the bytes out and keep the buffer for the next command that spans several reads.
            batch.bytes.extend_from_slice(&self.query[..end]);
            self.query.drain(..end);
        } else if end > 0 {
            let mut rest = Vec::new();
            if end < self.query.len() {
                rest.reserve_exact((self.query.len() - end).max(QUERY_BYTES_MIN));
                rest.extend_from_slice(&self.query[end..]);
                self.query.truncate(end);
            }
            std::mem::swap(&mut batch.bytes, &mut self.query);
            self.query = rest;
            self.lent_query = true;
        }
    }

    /// Returns the known size of the incomplete command.
    fn arriving_bytes(&self) -> usize {
        let apart = self.large.as_ref().map_or(0, |large| large.wire_bytes());
        let awaited = self.parser.awaited_bulk().map_or(0, |(_, len)| len);
        (self.query.len() + apart).max(awaited)
    }

    /// Updates the charge for this connection's memory.
    pub(super) fn charge_buffers(&mut self) {
        let output: usize = self.out.iter().map(Replies::memory_bytes).sum();
        let fixed = size_of::<Wire>() + size_of::<Batch>() + parser_bytes(self.parser.argc());
        self.meter
            .set_buffers(fixed + self.batch_bytes + self.gathered_capacity() + output);
    }

    fn note_query(&mut self) {
        self.charge_buffers();
        let len = reported_query_len(&self.query, self.large.as_deref(), &self.parser);
        self.flow.note_query(len, self.gathered_capacity());
    }

    /// Takes the batch back from the executor.
    pub(super) fn take_back(&mut self, mut batch: Box<Batch>) {
        if std::mem::take(&mut self.lent_query)
            && self.query.is_empty()
            && batch.bytes.capacity() <= QUERY_KEEP_BYTES
        {
            batch.bytes.clear();
            std::mem::swap(&mut batch.bytes, &mut self.query);
            self.note_query();
        }
        batch.clear();
        self.batch = Some(batch);
        self.note_reply_room();
    }

    /// Recycles a fully written buffer for later replies, if it is larger than the current one.
    pub(super) fn keep_replies(&mut self, mut replies: Replies, keep_bytes: usize) {
        if let Some(batch) = &mut self.batch
            && batch.replies.buf.capacity() < replies.buf.capacity()
            && replies.buf.capacity() <= keep_bytes
        {
            replies.clear(keep_bytes);
            batch.replies = replies;
            self.note_reply_room();
        }
    }

    fn note_reply_room(&self) {
        if let Some(batch) = &self.batch {
            self.flow.note_reply_room(batch.replies.buf.capacity());
        }
    }

    /// Frees buffer capacity that has not been used recently.
    pub(super) fn trim(&mut self, trim: Trim) {
        let awaited = self.parser.awaited_bulk();
        let idle_ms = u64::from(trim.idle_ms);
        // Shrinking a buffer may copy it.
        let _copy = self.meter.charge_ahead(self.gathered_capacity());
        shrink_query(&mut self.query, &mut self.query_peak, awaited, idle_ms);
        shrink_large(&mut self.large, idle_ms);
        self.note_query();
        // A batch that is with the executor is in use and is not trimmed.
        let (Some(room), Some(batch)) = (trim.reply_room, &mut self.batch) else {
            return;
        };
        if room == 0 {
            **batch = Batch::default();
            self.parser.give_back();
            self.batch_bytes = 0;
            self.charge_buffers();
        } else {
            batch.replies.buf = Vec::with_capacity(room as usize);
        }
        self.note_reply_room();
    }

    /// Returns the memory allocated for the incomplete command.
    pub(super) fn gathered_capacity(&self) -> usize {
        let large = self.large.as_ref().map_or(0, |l| l.capacity());
        self.query.capacity() + large
    }

    /// Returns whether the node has the memory to receive more of the incomplete command.
    pub(super) fn can_grow(&mut self) -> bool {
        self.gathered_capacity() <= holdfast_resp::UNCHECKED_BYTES
            || self.intake().growth() as u64 <= holdfast_os::memory::room()
    }

    /// Returns whether the memory for the incomplete command has grown enough to notify the
    /// executor.
    pub(super) fn has_grown(&mut self) -> bool {
        const LARGE: usize = 32 * 1024;
        let now = self.gathered_capacity();
        let grown = now >= LARGE && now > self.told_bytes;
        self.told_bytes = now;
        grown
    }

    /// Reads from the socket. If a large argument is being received, the bytes go directly into
    /// that argument's own buffer, and otherwise into `buffer`.
    ///
    /// Returns `(Ok((total, in_buffer)), room)`: the number of bytes read, how many of them are in
    /// `buffer`, and the maximum that the read could have returned.
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> (io::Result<(usize, usize)>, usize) {
        let intake = Intake {
            parser: &mut self.parser,
            query: &mut self.query,
            large: &mut self.large,
        };
        let room = if self.raw { None } else { intake.room() };
        match room {
            Some(room) => {
                let (read, room) = self.stream.read_behind(room);
                self.intake().end_if_whole();
                (read.map(|n| (n, 0)), room)
            }
            None => {
                let read = self.stream.read(buffer);
                (read.map(|n| (n, n)), buffer.len())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn framing() -> Framing {
        Framing {
            table: Table::shared(),
            limits: Limits::default(),
            query_bytes_max: 1 << 20,
        }
    }

    fn wire() -> Wire {
        let (socket, _) = mio::net::UnixStream::pair().expect("a pair of sockets");
        let index = ConnId {
            index: 0,
            serial: 0,
        };
        Wire::new(index, Stream::Unix(socket), Arc::default(), false)
    }

    fn command(argv: &[Vec<u8>]) -> Vec<u8> {
        let mut out = format!("*{}\r\n", argv.len()).into_bytes();
        for arg in argv {
            out.extend(format!("${}\r\n", arg.len()).bytes());
            out.extend(arg);
            out.extend(b"\r\n");
        }
        out
    }

    proptest! {
        /// However the input is split, the same commands are parsed, with none lost or duplicated.
        #[test]
        fn all_commands_are_found(
            commands in prop::collection::vec(
                prop::collection::vec(prop::collection::vec(any::<u8>(), 0..90), 1..5), 1..30),
            cuts in prop::collection::vec(1usize..200, 1..40),
            direct in any::<bool>(),
        ) {
            let all: Vec<u8> = commands.iter().flat_map(|c| command(c)).collect();
            let (mut w, framing) = (wire(), framing());
            let (mut rest, mut found, mut bytes, mut turn) = (&all[..], Vec::<Vec<Vec<u8>>>::new(), Vec::<u8>::new(), 0);
            while !rest.is_empty() {
                let (now, later) = rest.split_at(cuts[turn % cuts.len()].min(rest.len()));
                (rest, turn) = (later, turn + 1);
                let sent = if direct && !w.query.is_empty() {
                    w.query.extend_from_slice(now);
                    w.frame(&[], &framing)
                } else {
                    w.frame(now, &framing)
                };
                let batch = w.batch.as_mut().expect("it is here");
                if sent {
                    for i in 0..batch.commands.len() {
                        found.push(batch.argv(i).map(<[u8]>::to_vec).collect::<Vec<_>>());
                    }
                    bytes.extend(&batch.bytes);
                }
            }
            prop_assert!(w.query.is_empty());
            prop_assert_eq!(found, commands);
            prop_assert_eq!(bytes, all);
        }

        /// Arbitrary input reaches the executor complete and in order.
        #[test]
        fn no_byte_is_lost(
            pieces in prop::collection::vec(prop_oneof![
                prop::collection::vec(any::<u8>(), 1..60),
                Just(b"*1\r\n$4\r\nPING\r\n".to_vec()),
                Just(b"PING\r\n".to_vec()),
                Just(b"*2\r\n$3\r\nGET\r\n$1".to_vec()),
                Just(b"*0\r\n".to_vec()),
            ], 1..30),
            raw in prop::collection::vec(any::<bool>(), 30),
        ) {
            let (mut w, framing) = (wire(), framing());
            let mut bytes = Vec::<u8>::new();
            for (piece, raw) in pieces.iter().zip(raw) {
                w.raw = raw;
                if w.frame(piece, &framing) {
                    let batch = w.batch.as_ref().expect("it is here");
                    for (i, command) in batch.commands.iter().enumerate() {
                        prop_assert!(command.end as usize <= batch.bytes.len());
                        prop_assert!(batch.argv(i).count() > 0);
                    }
                    bytes.extend(&batch.bytes);
                }
            }
            bytes.extend(&w.query);
            prop_assert_eq!(bytes, pieces.concat());
        }
    }

    fn idle(ms: u32, reply_room: Option<u32>) -> Trim {
        Trim {
            idle_ms: ms,
            reply_room,
        }
    }

    #[test]
    fn a_query_buffer_stays_until_it_is_not_needed() {
        let (mut w, framing) = (wire(), framing());
        assert!(w.frame(b"*1\r\n$4\r\nPING\r\n", &framing));
        assert_eq!(w.flow.query(), (0, 0));
        assert!(!w.frame(b"*1\r\n$4\r\nPI", &framing));
        assert_eq!(w.flow.query(), (10, QUERY_BYTES_MIN));
        assert!(w.frame(b"NG\r\n", &framing));
        assert_eq!(w.flow.query(), (0, QUERY_BYTES_MIN));
        w.trim(idle(1000, None));
        assert_eq!(w.flow.query(), (0, QUERY_BYTES_MIN));
        w.trim(idle(3000, None));
        assert_eq!(w.flow.query(), (0, 0));
    }

    #[test]
    fn reported_query_length_excludes_bytes_before_a_large_argument() {
        let (mut w, framing) = (wire(), framing());
        assert!(!w.frame(b"*2\r\n$4\r\nECHO\r\n$100000\r\nabc", &framing));
        assert_eq!(w.flow.query().0, 3);
        assert!(!w.frame(b"def", &framing));
        assert_eq!(w.flow.query().0, 6);
    }

    #[test]
    fn a_large_query_buffer_comes_back_with_the_batch() {
        let (mut w, framing) = (wire(), framing());
        let all = command(&vec![vec![b'x'; 10_000]; 10]);
        let (first, second) = all.split_at(60_000);
        assert!(!w.frame(first, &framing));
        assert!(w.frame(second, &framing));
        let batch = w.batch.take().expect("it has a command");
        let was = (batch.bytes.as_ptr(), batch.bytes.capacity());
        assert!(was.1 >= all.len());
        w.take_back(batch);
        assert_eq!((w.query.as_ptr(), w.flow.query().1), was);
        // Only a small part of the buffer is used from here on.
        assert!(w.frame(b"*1\r\n$4\r\nPING\r\n", &framing));
        w.trim(idle(10, None));
        assert!(w.frame(b"*1\r\n$4\r\nPING\r\n", &framing));
        w.trim(idle(10, None));
        assert!(w.flow.query().1 < 1000);
    }

    #[test]
    fn spare_buffer_is_kept_for_the_next_large_argument() {
        let (mut w, framing) = (wire(), framing());
        let all = command(&[b"ECHO".to_vec(), vec![b'x'; 100_000]]);
        let (first, second) = all.split_at(60_000);
        for _ in 0..2 {
            assert!(!w.frame(first, &framing));
            assert!(w.frame(second, &framing));
            assert_eq!(w.flow.query(), (0, QUERY_BYTES_MIN + 100_002));
        }
        w.trim(idle(10, None));
        assert_eq!(w.flow.query(), (0, QUERY_BYTES_MIN + 100_002));
        w.trim(idle(10, None));
        assert_eq!(w.flow.query(), (0, QUERY_BYTES_MIN));
    }

    #[test]
    fn idle_client_releases_its_buffers() {
        let (mut w, framing) = (wire(), framing());
        assert!(w.frame(b"*1\r\n$4\r\nPING\r\n", &framing));
        w.keep_replies(
            Replies::new(Vec::with_capacity(40_000), Default::default()),
            65_536,
        );
        assert_eq!(w.flow.reply_room(), 40_000);
        w.trim(idle(10, Some(2000)));
        assert_eq!(w.flow.reply_room(), 2000);
        w.trim(idle(5000, Some(0)));
        let batch = w.batch.as_ref().expect("it is here");
        let left = batch.bytes.capacity() + batch.commands.capacity();
        assert_eq!((w.flow.reply_room(), left), (0, 0));
    }
    /// Feeds bytes to a `Wire` as a socket read would. Returns whether the batch has data.
    fn come(w: &mut Wire, bytes: &mut &[u8], most: usize, framing: &Framing) -> bool {
        let n = most.min(bytes.len());
        let Some(room) = w.intake().room() else {
            let (now, later) = bytes.split_at(n);
            *bytes = later;
            return w.frame(now, framing);
        };
        let (now, later) = bytes.split_at(n.min(room.capacity() - room.len()));
        room.extend_from_slice(now);
        *bytes = later;
        w.intake().end_if_whole();
        w.frame(&[], framing)
    }

    fn large_commands() -> impl Strategy<Value = Vec<Vec<Vec<u8>>>> {
        let len = prop_oneof![0..90usize, 32_000..33_000usize, 70_000..200_000usize];
        let argument = (len, any::<u8>()).prop_map(|(len, byte)| vec![byte; len]);
        prop::collection::vec(prop::collection::vec(argument, 1..5), 1..6)
    }

    fn some_cuts() -> impl Strategy<Value = Vec<usize>> {
        prop::collection::vec(prop_oneof![1000..2000usize, 30_000..70_000usize], 1..20)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        /// Large arguments are buffered separately but still appear in their commands.
        #[test]
        fn large_arguments_are_found(commands in large_commands(), cuts in some_cuts()) {
            let all: Vec<u8> = commands.iter().flat_map(|c| command(c)).collect();
            let (mut w, framing) = (wire(), framing());
            let (mut rest, mut found, mut bytes) = (&all[..], Vec::<Vec<Vec<u8>>>::new(), Vec::<u8>::new());
            let (mut turns, mut apart) = (cuts.iter().cycle(), 0);
            while !rest.is_empty() {
                let sent = come(&mut w, &mut rest, *turns.next().expect("endless"), &framing);
                let batch = w.batch.as_mut().expect("it is here");
                if sent {
                    for i in 0..batch.commands.len() {
                        found.push(batch.argv(i).map(<[u8]>::to_vec).collect::<Vec<_>>());
                    }
                    bytes.extend(&batch.all_bytes()[..]);
                    apart += batch.large.len();
                }
            }
            let longest = cuts.iter().max().copied().unwrap_or_default();
            let larger = commands.iter().flatten().filter(|a| a.len() > longest.max(32 * 1024)).count();
            prop_assert!(apart >= larger, "{} of {}", apart, larger);
            prop_assert!(w.query.is_empty());
            prop_assert_eq!(w.flow.query().0, 0);
            prop_assert!(w.large.as_ref().is_none_or(|large| large.wire_bytes() == 0));
            prop_assert!(found == commands && bytes == all);
        }

        /// No bytes of large arguments are lost when parsing is disabled, the query buffer limit is
        /// exceeded, or the connection is released.
        #[test]
        fn no_byte_of_large_arguments_is_lost(
            commands in large_commands(),
            cuts in some_cuts(),
            raw in prop::collection::vec(0..8u8, 30),
            limit in prop_oneof![Just(1usize << 20), Just(50_000)],
            left in 0..300_000usize,
            wrong in any::<bool>(),
        ) {
            let mut all: Vec<u8> = commands.iter().flat_map(|c| command(c)).collect();
            if wrong {
                let at = all.len() - 1;
                all[at] = b'x';
            }
            let (mut w, mut framing) = (wire(), framing());
            framing.query_bytes_max = limit;
            let (mut rest, mut bytes) = (&all[..], Vec::<u8>::new());
            for (cut, raw) in cuts.iter().cycle().zip(raw.iter().cycle()) {
                if rest.len() < left || rest.is_empty() {
                    break;
                }
                // In raw mode, reads always go to the shared buffer.
                w.raw = *raw == 0;
                let sent = match w.raw {
                    true => {
                        let (now, later) = rest.split_at((*cut).min(rest.len()));
                        rest = later;
                        w.frame(now, &framing)
                    }
                    false => come(&mut w, &mut rest, *cut, &framing),
                };
                if sent {
                    bytes.extend(&w.batch.as_ref().expect("it is here").all_bytes()[..]);
                }
            }
            bytes.extend(w.into_parts().2);
            bytes.extend(rest);
            prop_assert!(bytes == all);
        }
    }
}
