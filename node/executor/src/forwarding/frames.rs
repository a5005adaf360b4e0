//! The wire format of the links that carry forwarded commands.
//!
//! ```text
//! payload length and kind (8 bytes) | session (8 bytes) | payload
//! ```
//!
//! Numbers are little-endian. Frames of unknown kind and bytes after the known fields are skipped,
//! so later versions can extend the protocol.
//!
//! The node that dials a link forwards commands over it. The node that accepts the link executes
//! them.

/// Defines an enum whose variants have one-byte codes on the wire, with `from_code` to decode one.
macro_rules! wire_enum {
    ($vis:vis enum $name:ident { $($(#[$about:meta])* $variant:ident = $code:literal,)* }) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        $vis enum $name { $($(#[$about])* $variant = $code,)* }

        impl $name {
            fn from_code(code: u8) -> Option<$name> {
                match code {
                    $($code => Some($name::$variant),)*
                    _ => None,
                }
            }
        }
    };
}
pub(super) use wire_enum;

mod recovery;

pub use crate::connection::forwarded_client::Ticket;
pub use crate::core::recorder::{Offer, Recover};
pub use recovery::{PROBE, Recovered, WatchMark};

use crate::connection::auth::Login;
use crate::connection::forwarded_client::{End, Origin, Session};
use crate::connection::{ConnId, DurabilityChoice};
use bytes::{Buf, BufMut, TryGetError};
use holdfast_ids::NodeId;
use holdfast_raft_log::batch_sizes::varied;
use holdfast_resp::{Limits, Proto};
use std::ops::Range;

const HEAD: usize = 16;
/// Bit offset of the kind in the first header field.
const KIND_SHIFT: u32 = 56;
/// Maximum payload of a frame that carries commands or replies. Longer data is split into several
/// frames.
pub const PIECE_BYTES: usize = 1 << 20;
/// The session number of frames that belong to no client.
pub const NO_CLIENT: Session = Session(0);
/// Maximum valid payload length. It is large because a transaction is sent in a single frame.
const REST_BYTES_MAX: u64 = 1 << 40;
/// Parser limits for the commands in frames, which their sender has already checked.
pub const LIMITS: Limits = Limits {
    bulk_bytes_max: usize::MAX,
    authenticated: true,
};

wire_enum! {
    pub enum Kind {
        /// Sent to the executing node: opens a session or changes its settings. The payload is a
        /// [`Choices`].
        Open = 1,
        /// Sent to the executing node: commands in RESP, split at arbitrary points.
        Commands = 2,
        /// Sent to the executing node: the commands of a transaction, ending with `EXEC`.
        Transaction = 3,
        /// Sent to the executing node: the client has closed its sending side.
        InputOver = 4,
        /// Sent to the executing node: unblocks the client. The payload is 1 if the client gets an
        /// error reply (8 bytes), then the command's number (8 bytes), which earlier versions omit.
        Unblock = 5,
        /// Sent to the executing node: closes the session, because the client has disconnected or
        /// starts a new one.
        Close = 6,
        /// Sent to the executing node for flow control. The payload is the number of reply bytes
        /// delivered to the client.
        Room = 7,
        /// Sent by the executing node: reply bytes.
        Replies = 8,
        /// Sent by the executing node: it has ended the session, and will not answer the remaining
        /// commands. The payload is an [`End`].
        Ended = 9,
        /// Sent by the executing node: close the client's connection after the replies sent so far.
        Closed = 10,
        /// Sent to the primary, outside any session. The payload is 1 if the sender wants keyspace
        /// events, otherwise 0.
        WantEvents = 11,
        /// Sent by the primary, outside any session: a keyspace event. The payload is the channel
        /// name's length (4 bytes), the name, and the message.
        Event = 12,
        /// Sent in both directions: announces that the sender shares its [script
        /// cache](super::scripts). A `Script` frame for each cached script follows.
        ShareScripts = 13,
        /// Sent in both directions: one cached script.
        Script = 14,
        /// Sent by the primary: `SCRIPT FLUSH` was executed.
        FlushScripts = 15,
        /// Up: marks a [peer link](super::peers), with payload 1 if `MONITOR` lines are wanted.
        /// Down: the confirmation, with payload 1 if the sender understands `Published`.
        Watch = 16,
        /// A status update: the number of [subscribers](super::subscribers) of one channel or
        /// pattern on the sender.
        Subscribers = 17,
        /// A status update: the primary's `INFO keyspace` lines.
        Keyspace = 18,
        /// A status update: one line of `MONITOR` output.
        Monitored = 19,
        /// Sent by the dialling node: a [request](super::gather) about the other node's clients,
        /// such as `CLIENT LIST`. The session field holds the request number.
        Request = 20,
        /// The response to a `Request`.
        Response = 21,
        /// Up, on a peer link: a [published](super::published) message.
        Published = 22,
        /// Down: a script of a tracking client has read this key without declaring it. Precedes the
        /// script's reply.
        UndeclaredRead = 23,
        /// Down: like `UndeclaredRead`, for more keys than are reported individually.
        UndeclaredReads = 24,
        /// Sent to the executing node, outside any session: asks for its current and future offers.
        WantTicket = 25,
        /// Sent by the executing node, outside any session. The payload is an [`Offer`].
        Offer = 26,
        /// Sent to the executing node: the number of the session's commands whose replies have
        /// arrived completely. Those replies can no longer be recovered.
        Answered = 27,
        /// Sent to a primary. The payload is a [`Recover`].
        Recover = 28,
        /// The response to `Recover`. The payload is a [`Recovered`].
        Recovered = 29,
        /// Sent by the executing node: the form in which a blocked command must be sent again. The
        /// payload is the command's number in the session (8 bytes), and the command in RESP.
        Rewritten = 30,
        /// Sent by the executing node before the reply to `WATCH`. The payload is the command's
        /// number in the session (8 bytes), and a [`WatchMark`] for each key.
        Watched = 31,
        /// Sent to the executing node after `Open`: the marks of keys watched in earlier sessions.
        Rewatch = 32,
        /// A status update: the ID of the primary that the sender's Sentinel port has announced.
        Announced = 33,
        /// Sent by a replica, and returned by the primary with the
        /// [read index](super::read_index).
        ReadIndex = 34,
        /// Both directions: the [epochs](super::scripts) of the last flush and of the next scripts.
        ScriptEpochs = 35,
        /// Sent by the dialling node, and returned by the other if it takes `Prelude` frames and
        /// sends `State` frames.
        WantPreludes = 36,
        /// Sent to the executing node, before a command or its `Transaction` frame: the command's
        /// number (8 bytes), a database (2 bytes), whether to select it, and whether to unwatch.
        Prelude = 37,
        /// Sent by the executing node, before the reply to a command that has selected a database
        /// or watched keys: its number (8 bytes), the database (2 bytes), whether keys are watched.
        State = 38,
        /// Both directions: a message between a proxy and a node. Its first byte is the type.
        Proxy = 64,
    }
}

/// Appends a frame whose payload is written by `write`.
pub fn put(out: &mut Vec<u8>, kind: Kind, session: Session, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    put_head(out, kind, session, 0);
    write(out);
    let len = out.len() - start - HEAD;
    out[start..start + 8].copy_from_slice(&head(kind, len));
}

/// Appends the header of a frame. The caller must send a payload of `len` bytes after it.
pub fn put_head(out: &mut Vec<u8>, kind: Kind, session: Session, len: usize) {
    out.extend_from_slice(&head(kind, len));
    out.extend_from_slice(&session.0.to_le_bytes());
}

fn head(kind: Kind, len: usize) -> [u8; 8] {
    (len as u64 | (kind as u64) << KIND_SHIFT).to_le_bytes()
}

/// Appends a frame with the given payload.
pub fn put_bytes(out: &mut Vec<u8>, kind: Kind, session: Session, payload: &[u8]) {
    put_head(out, kind, session, payload.len());
    out.extend_from_slice(payload);
}

/// Appends a frame whose payload is a number. Frames without a value use 0.
pub fn put_number(out: &mut Vec<u8>, kind: Kind, session: Session, number: u64) {
    put_bytes(out, kind, session, &number.to_le_bytes());
}

/// Appends a byte stream, split into as many frames as needed.
pub fn put_stream(out: &mut Vec<u8>, kind: Kind, session: Session, bytes: &[u8]) {
    for piece in bytes.chunks(varied(PIECE_BYTES, 16)) {
        put_bytes(out, kind, session, piece);
    }
}

/// Decodes a numeric payload. Returns 0 if the payload is too short.
pub fn number(rest: &[u8]) -> u64 {
    rest.first_chunk().copied().map_or(0, u64::from_le_bytes)
}

/// The other node violated the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Invalid;

impl From<TryGetError> for Invalid {
    fn from(_: TryGetError) -> Invalid {
        Invalid
    }
}

/// Takes `N` bytes from the start of a payload.
pub fn take<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], Invalid> {
    let mut bytes = [0; N];
    rest.try_copy_to_slice(&mut bytes)?;
    Ok(bytes)
}

/// Appends a field of variable size: its length (4 bytes), then its bytes.
pub fn put_sized(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32_le(bytes.len() as u32);
    out.extend_from_slice(bytes);
}

/// Takes a field that [`put_sized`] has written.
pub fn take_sized<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], Invalid> {
    let len = rest.try_get_u32_le()? as usize;
    rest.split_off(..len).ok_or(Invalid)
}

/// Appends the ID of a proxy's connection: its index and its serial (4 bytes each).
pub fn put_client(out: &mut Vec<u8>, id: ConnId) {
    out.put_u32_le(id.index);
    out.put_u32_le(id.serial);
}

/// Takes a field that [`put_client`] has written.
pub fn take_client(rest: &mut &[u8]) -> Result<ConnId, Invalid> {
    let (index, serial) = (rest.try_get_u32_le()?, rest.try_get_u32_le()?);
    Ok(ConnId { index, serial })
}

/// A frame located in a receive buffer.
#[derive(Debug, PartialEq, Eq)]
pub struct Frame {
    /// `None` if this version does not know the kind.
    pub kind: Option<Kind>,
    pub session: Session,
    /// The range of the payload in the buffer.
    pub rest: Range<usize>,
}

/// Returns the frame that starts at `at`, or `None` if it is incomplete.
///
/// # Errors
/// Fails if the payload length is invalid.
pub fn next(bytes: &[u8], at: usize) -> Result<Option<Frame>, Invalid> {
    Ok(announced(bytes, at)?.filter(|frame| frame.rest.end <= bytes.len()))
}

/// Like [`next`], but also returns a frame whose payload has not arrived yet.
///
/// # Errors
/// Fails if the header is invalid.
#[inline]
pub fn announced(bytes: &[u8], at: usize) -> Result<Option<Frame>, Invalid> {
    let Some((head, session)) = bytes.get(at..at + HEAD).map(|head| head.split_at(8)) else {
        return Ok(None);
    };
    let (head, session) = (number(head), number(session));
    let rest = head & ((1 << KIND_SHIFT) - 1);
    if rest > REST_BYTES_MAX {
        return Err(Invalid);
    }
    let begin = at + HEAD;
    let end = begin + usize::try_from(rest).map_err(|_| Invalid)?;
    let frame = Frame {
        kind: Kind::from_code((head >> KIND_SHIFT) as u8),
        session: Session(session),
        rest: begin..end,
    };
    Ok(Some(frame))
}

/// Wire codes for how a session ended, used in an [`End`].
const REFUSED: u64 = 1;
const COMMITTED: u64 = 2;

/// The session settings of a client that affect how its commands execute.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Choices {
    pub db: u16,
    pub proto: Proto,
    pub durability: DurabilityChoice,
    pub no_touch: bool,
    pub wants_flat_search: bool,
    pub import_source: bool,
    /// Whether the client has written before, so that `WAIT` must cover those writes too.
    pub has_written: bool,
    /// Whether the last write was or may have been lost. If so, `WAIT` counts no replicas for it.
    pub has_lost: bool,
    /// Whether this frame opens a new session. If not, it updates an existing session, and is
    /// ignored if that session has ended.
    pub is_new: bool,
    /// Whether the user needs no password on the client's own node.
    pub is_free: bool,
    /// Whether the next command runs as if after `ASKING`, because its slot is migrating to the
    /// receiver.
    pub is_asking: bool,
    /// Time that the first command has already been blocked elsewhere.
    pub waited_ms: u64,
    pub user: Box<[u8]>,
    /// The name set by `CLIENT SETNAME`.
    pub name: Box<[u8]>,
    /// The client's address as text. Empty for a Unix socket.
    pub peer: Box<[u8]>,
    /// Extra data for a command that is one shard's [part](holdfast_engine::fanout::Part) of a
    /// request to all shards. Empty for an ordinary forwarded command.
    pub note: Vec<u8>,
    /// Whether this part of an all-shard request is exempt from the user's ACL rules.
    pub is_internal: bool,
    /// Whether the client tracks the keys that it reads.
    pub tracks_reads: bool,
    /// Whether the session has only reads, which a replica may execute.
    pub is_replica_read: bool,
    /// The `databases` setting of the client's own node, or 0 if it is unknown.
    pub databases: u16,
    /// The [`Ticket::nonce`] under which a new session is recorded, or 0 for none.
    pub ticket: u64,
    /// How long the client's own node waits for a primary, or 0 if that is unknown.
    pub timeout_ms: u64,
    /// The client's login, if its own node has recorded it.
    pub login: Option<Login>,
    /// Set if the client's proxy must recognize the client's own changes (`NOLOOP`).
    pub origin: Option<Origin>,
    /// Whether `maxmemory-clients` applies, because the client has not set `CLIENT NO-EVICT`.
    pub is_evictable: bool,
}

impl Choices {
    pub fn encode(&self, out: &mut Vec<u8>) {
        let durability = match self.durability {
            DurabilityChoice::Server => 0,
            DurabilityChoice::Async => 1,
            DurabilityChoice::Quorum => 2,
        };
        let flags = [
            self.no_touch,
            self.has_written,
            self.is_new,
            self.is_free,
            self.is_asking,
            self.has_lost,
            self.import_source,
            self.is_internal,
        ];
        let flags =
            (flags.into_iter().zip(0..)).fold(0, |all, (is_set, at)| all | u8::from(is_set) << at);
        out.put_u16_le(self.db);
        out.extend_from_slice(&[u8::from(self.proto == Proto::Resp3), durability, flags]);
        out.extend(
            [
                self.wants_flat_search,
                self.tracks_reads,
                self.is_replica_read,
            ]
            .map(u8::from),
        );
        out.put_u64_le(self.waited_ms);
        for text in [&self.user[..], &self.name, &self.peer, &self.note] {
            put_sized(out, text);
        }
        out.put_u16_le(self.databases);
        out.put_u64_le(self.ticket);
        out.put_u64_le(self.timeout_ms);
        Login::encode(self.login.as_ref(), out);
        if let Some(origin) = self.origin {
            out.put_u64_le(origin.proxy);
            put_client(out, origin.client);
        }
        // Earlier versions ignore this byte, which is too short to be an origin.
        out.push(self.is_evictable.into());
    }

    /// Decodes the payload of an `Open` frame.
    ///
    /// # Errors
    /// Fails if the payload is truncated.
    pub fn decode(mut rest: &[u8]) -> Result<Choices, Invalid> {
        let db = rest.try_get_u16_le()?;
        let [proto, durability, flags, is_flat, tracks, reads] = take(&mut rest)?;
        Ok(Choices {
            db,
            proto: match proto {
                0 => Proto::Resp2,
                _ => Proto::Resp3,
            },
            durability: match durability {
                0 => DurabilityChoice::Server,
                1 => DurabilityChoice::Async,
                _ => DurabilityChoice::Quorum,
            },
            no_touch: flags & 1 != 0,
            wants_flat_search: is_flat != 0,
            has_written: flags & 2 != 0,
            is_new: flags & 4 != 0,
            is_free: flags & 8 != 0,
            is_asking: flags & 16 != 0,
            has_lost: flags & 32 != 0,
            import_source: flags & 64 != 0,
            is_internal: flags & 128 != 0,
            tracks_reads: tracks != 0,
            is_replica_read: reads != 0,
            waited_ms: rest.try_get_u64_le()?,
            user: take_sized(&mut rest)?.into(),
            name: take_sized(&mut rest)?.into(),
            peer: take_sized(&mut rest)?.into(),
            // Earlier versions omit the remaining fields.
            note: take_sized(&mut rest).unwrap_or_default().into(),
            databases: rest.try_get_u16_le().unwrap_or(0),
            ticket: rest.try_get_u64_le().unwrap_or(0),
            timeout_ms: rest.try_get_u64_le().unwrap_or(0),
            login: Login::decode(rest).map(|it| it.0),
            origin: {
                rest = rest.get(Login::BYTES..).unwrap_or_default();
                rest.try_get_u64_le().ok().and_then(|proxy| {
                    let client = take_client(&mut rest).ok()?;
                    Some(Origin { proxy, client })
                })
            },
            is_evictable: rest.first() == Some(&1),
        })
    }
}

impl End {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.begun);
        let how = match self.is_refused {
            true => REFUSED,
            false if self.is_committed => COMMITTED,
            false => 0,
        };
        out.put_u64_le(how);
        out.extend(self.asked.iter().flat_map(|node| node.0));
    }

    pub fn decode(rest: &[u8]) -> End {
        let (begun, rest) = rest.split_at(rest.len().min(8));
        let (how, asked) = rest.split_at(rest.len().min(8));
        End {
            begun: number(begun),
            is_refused: number(how) == REFUSED,
            is_committed: number(how) == COMMITTED,
            asked: asked.first_chunk().copied().map(NodeId),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_round_trip() {
        let choices = Choices {
            db: 700,
            proto: Proto::Resp3,
            durability: DurabilityChoice::Quorum,
            no_touch: true,
            is_evictable: true,
            wants_flat_search: true,
            import_source: true,
            has_written: false,
            has_lost: true,
            is_new: true,
            is_free: false,
            is_asking: true,
            waited_ms: 1 << 40,
            user: b"alice"[..].into(),
            name: Box::default(),
            peer: b"10.0.0.1:5"[..].into(),
            note: Vec::new(),
            is_internal: true,
            tracks_reads: true,
            is_replica_read: true,
            databases: 16,
            ticket: 5,
            timeout_ms: 30_000,
            login: Some(Login {
                password: Some(holdfast_acl::PasswordHash::of(b"secret")),
                was_open: false,
                at_ms: -7,
            }),
            origin: Some(Origin {
                proxy: 9,
                client: ConnId::LINK,
            }),
        };
        let mut bytes = Vec::new();
        put(&mut bytes, Kind::Open, Session(1 << 40), |out| {
            choices.encode(out)
        });
        let first = bytes.len();
        put_number(&mut bytes, Kind::Ended, Session(2), 7);
        put_stream(
            &mut bytes,
            Kind::Replies,
            Session(3),
            &vec![b'x'; PIECE_BYTES + 1],
        );
        for end in [0, HEAD - 1, HEAD, first - 1] {
            assert_eq!(next(&bytes[..end], 0), Ok(None), "{end}");
        }
        let mut at = 0;
        let mut read = || {
            let frame = next(&bytes, at).expect("a frame").expect("all of it");
            at = frame.rest.end;
            (frame.kind, frame.session.0, &bytes[frame.rest])
        };
        let (kind, session, rest) = read();
        assert_eq!((kind, session), (Some(Kind::Open), 1 << 40));
        assert_eq!(Choices::decode(rest).as_ref(), Ok(&choices));
        let without_note = &rest[..rest.len() - 80];
        let earlier = Choices {
            databases: 0,
            ticket: 0,
            timeout_ms: 0,
            login: None,
            origin: None,
            is_evictable: false,
            ..choices
        };
        assert_eq!(Choices::decode(without_note), Ok(earlier));
        assert_eq!(Choices::decode(&rest[..rest.len() - 81]), Err(Invalid));
        let (kind, session, rest) = read();
        assert_eq!((kind, session, number(rest)), (Some(Kind::Ended), 2, 7));
        assert_eq!((read().2.len(), read().2.len()), (PIECE_BYTES, 1));
        assert_eq!(next(&bytes, at), Ok(None));
    }

    #[test]
    fn end_decodes_shorter_format_of_earlier_versions() {
        let node = NodeId([7; 20]);
        let committed = End {
            begun: 3,
            is_committed: true,
            ..End::default()
        };
        let mut bytes = Vec::new();
        committed.encode(&mut bytes);
        assert_eq!(End::decode(&bytes), committed);
        let end = End {
            begun: 3,
            is_refused: true,
            asked: Some(node),
            ..End::default()
        };
        bytes.clear();
        end.encode(&mut bytes);
        assert_eq!(End::decode(&bytes), end);
        let asked = None;
        assert_eq!(End::decode(&bytes[..16]), End { asked, ..end });
    }

    #[test]
    fn unknown_frame_kind_is_skipped() {
        let mut bytes = Vec::new();
        put_number(&mut bytes, Kind::Close, Session(2), 7);
        bytes[7] = 200;
        let frame = next(&bytes, 0).expect("a frame").expect("all of it");
        assert_eq!((frame.kind, frame.rest.end), (None, bytes.len()));
        assert_eq!(next(&[0xff; 64], 0), Err(Invalid));
    }
}
