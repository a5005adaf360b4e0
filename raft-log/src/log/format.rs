//! The on-disk record format of the log.
//!
//! A segment file is a sequence of 8-byte aligned records:
//!
//! ```text
//!  0        4        8                16   17   20       24       28       32
//!  +--------+--------+----------------+----+----+--------+--------+--------+------ ... +-----+
//!  | magic  | length | synced         |kind| 0  | crc    | running| salt   | body      | 0.. |
//!  +--------+--------+----------------+----+----+--------+--------+--------+------ ... +-----+
//! ```
//!
//! All integers are little-endian. `length` is the length of the body without padding. `synced` is
//! the number of bytes of this file that were durable when the record was written. `crc` is the
//! crc32c of bytes 0..20 and the body, so each record can be validated on its own. `running` is the
//! crc32c of the previous record's `running` and this record's `crc`. This chain starts in the
//! first segment and ties every record to its position.
//!
//! # Salt
//!
//! A client's value may contain bytes that look like a record. Recovery scans for records after a
//! torn one ([`super::recover`]), and must not mistake such bytes for a record. Each segment
//! therefore has a random [`Salt`] that clients cannot know. Its upper half is stored in each
//! record, and its lower half is the initial value of `crc`. A segment's first record is unsalted,
//! because it contains the salt.
//!
//! Version 1 has no salt, which is equivalent to a salt of 0. The log starts a salted segment once
//! all members of the shard support [`SALTED`]. Until then, a node can be downgraded.
//!
//! # Record bodies
//!
//! Sizes are in bytes. An *id* is term 8, node 20, index 8. `?` marks an optional value: one byte
//! that is 0 or 1, followed by the value if it is 1.
//!
//! | kind | body |
//! |---|---|
//! | 1 segment | version 4, shard 20, node 20, number 8, running 4, vote `?`, purged id `?`, committed id `?`, last id `?`, salt 8 (since version 2) |
//! | 2 entry | id, 0 blank / 1 normal / 2 membership, then the payload |
//! | 3 vote | term 8, node 20, committed 1 |
//! | 4 committed | id |
//! | 5 truncate | id `?`: removes the entries after it |
//! | 6 purge | id: removes the entries up to and including it |

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_ids::{MemberId, ShardId};
use holdfast_proto::Message;

use crate::raft::{
    Entry, LeaderId, LogId, Payload, Vote, log_id, membership_from_wire, membership_to_wire, normal,
};

/// The format versions with and without a salt, stored in each segment's first record.
const VERSION: u32 = 2;
const VERSION_WITHOUT_SALT: u32 = 1;
/// The format level ([`crate::types::Member::level`]) from which members can read salted segments.
pub const SALTED: u32 = 4;
const MAGIC: u32 = u32::from_le_bytes(*b"HfL1");
/// Size of a record header in bytes.
pub const HEADER: usize = 32;
/// Alignment of records in bytes.
pub const ALIGN: usize = 8;
/// Maximum size of a record body, which also bounds the size of a proposal.
pub const BODY_MAX: usize = 1 << 30;
const _: () =
    assert!(HEADER.is_multiple_of(ALIGN) && BODY_MAX < u32::MAX as usize - HEADER - ALIGN);

/// A random per-segment value that keeps client data from being mistaken for records. See the
/// module documentation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Salt(u64);

impl Salt {
    /// The salt of version 1 segments, and of each segment's first record.
    pub const NONE: Salt = Salt(0);

    pub fn draw() -> Salt {
        Salt(crate::group::rand_u64() | 1)
    }

    /// Returns the half of the salt that is stored in each record.
    fn mark(self) -> [u8; 4] {
        ((self.0 >> 32) as u32).to_le_bytes()
    }

    /// Computes a record's checksum. `header` is the record's first 20 bytes.
    fn crc(self, header: &[u8], body: &[u8]) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c_append(self.0 as u32, header), body)
    }
}

/// A segment's first record. It holds enough state for all earlier segments to be deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentHead {
    pub shard: ShardId,
    pub node: MemberId,
    pub number: u64,
    /// Running checksum of the previous segment's last record.
    pub running: u32,
    pub state: State,
    /// The salt of the segment's remaining records.
    pub salt: Salt,
}

/// The log's metadata, that is, everything except its entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    pub vote: Option<Vote>,
    /// The last entry removed by compaction.
    pub purged: Option<LogId>,
    pub committed: Option<LogId>,
    /// The last entry, or `purged` if there is none.
    pub last: Option<LogId>,
}

impl State {
    /// Returns whether the log contains the committed entry `id`: it must be long enough, and its
    /// last entry must be from `id`'s leader or a later one.
    ///
    /// The result is reliable only if no truncation is pending. Until it is truncated, the log may
    /// end with entries of a later leader that never had `id`.
    pub fn has(&self, id: &LogId) -> bool {
        self.last
            .is_some_and(|last| last.index >= id.index && last.leader_id >= id.leader_id)
    }

    /// Returns the last entry of this log that is known to be committed. This can be earlier than
    /// `self.committed`: after a crash, the log may lack committed entries, or may still end with
    /// entries that a later leader replaced.
    pub fn committed_here(&self) -> Option<LogId> {
        match (self.committed, self.last) {
            (Some(committed), Some(_)) if self.has(&committed) => Some(committed),
            (Some(committed), Some(last)) if last.leader_id == committed.leader_id => Some(last),
            _ => self.purged,
        }
    }
}

#[derive(Clone, Debug)]
pub enum Record {
    Segment(SegmentHead),
    Entry(Entry),
    Vote(Vote),
    Committed(LogId),
    Truncate(Option<LogId>),
    Purge(LogId),
}

/// The reason why a record could not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bad {
    /// The file ends within the record or at its start.
    Short,
    /// The bytes are not a valid record.
    Damaged(&'static str),
}

impl Bad {
    pub fn describe(self) -> &'static str {
        match self {
            Bad::Short => "the file ends within a record",
            Bad::Damaged(what) => what,
        }
    }
}

/// The header of a record whose own checksum is valid. Its position in the checksum chain has not
/// been verified.
#[derive(Debug)]
pub struct Frame {
    /// Number of bytes of the file that were durable when the record was written.
    pub synced: u64,
    pub kind: u8,
    pub crc: u32,
    pub running: u32,
    /// Range of the body within the buffer.
    pub body: std::ops::Range<usize>,
    /// Total length of the record, including padding.
    pub len: usize,
}

/// Returns the running checksum after a record with checksum `crc`.
pub fn chain(running: u32, crc: u32) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&running.to_le_bytes()), &crc.to_le_bytes())
}

/// Rewrites the running checksums of the records in `buf`, so that they follow a record whose
/// running checksum is `running`. Returns the last record's new running checksum.
pub fn relink(buf: &mut [u8], mut running: u32) -> u32 {
    let mut at = 0;
    while let Some(record) = buf.get_mut(at..)
        && let Ok(len) = peek_len(record)
    {
        running = chain(running, u32_at(record, 20));
        record[24..28].copy_from_slice(&running.to_le_bytes());
        at += len;
    }
    running
}

/// Returns the padded size of a record with a body of `body` bytes.
pub fn padded(body: usize) -> usize {
    (HEADER + body).next_multiple_of(ALIGN)
}

/// Returns the padded length of the record at the start of `buf`, if its header is complete and
/// plausible.
pub fn peek_len(buf: &[u8]) -> Result<usize, Bad> {
    let header = buf.get(..HEADER).ok_or(Bad::Short)?;
    if u32_at(header, 0) != MAGIC {
        return Err(Bad::Damaged("no record at this offset"));
    }
    let body = u32_at(header, 4) as usize;
    if body > BODY_MAX {
        return Err(Bad::Damaged("impossible length"));
    }
    Ok(padded(body))
}

fn u32_at(buf: &[u8], at: usize) -> u32 {
    let mut bytes = [0; 4];
    bytes.copy_from_slice(&buf[at..at + 4]);
    u32::from_le_bytes(bytes)
}

fn u64_at(buf: &[u8], at: usize) -> u64 {
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&buf[at..at + 8]);
    u64::from_le_bytes(bytes)
}

/// Validates the record at the start of `buf`, without checking the chain. `salt` is the segment's
/// salt, or [`Salt::NONE`] for its first record.
pub fn frame(buf: &[u8], salt: Salt) -> Result<Frame, Bad> {
    let len = peek_len(buf)?;
    let whole = buf.get(..len).ok_or(Bad::Short)?;
    let body = HEADER..HEADER + u32_at(whole, 4) as usize;
    let crc = u32_at(whole, 20);
    // Compare the salt first, because that is cheap. A client's value may imitate millions of
    // headers of large records, and computing a CRC for each would make recovery very slow.
    if whole[28..32] != salt.mark() || crc != salt.crc(&whole[..20], &whole[body.clone()]) {
        return Err(Bad::Damaged("checksum does not match"));
    }
    if whole[17..20] != [0; 3] || whole[body.end..].iter().any(|b| *b != 0) {
        return Err(Bad::Damaged("padding is not zero"));
    }
    Ok(Frame {
        synced: u64_at(whole, 8),
        kind: whole[16],
        crc,
        running: u32_at(whole, 24),
        body,
        len,
    })
}

/// Returns the unpadded length of the record whose header is at the start of `buf`.
pub fn unpadded_len(buf: &[u8]) -> usize {
    HEADER + u32_at(buf, 4) as usize
}

/// Returns the padded record lengths that result from flipping each bit of the length field in
/// `header`.
pub fn lengths_one_bit_away(header: &[u8]) -> impl Iterator<Item = usize> + use<> {
    body_lengths_one_bit_away(header).map(|body| padded(body as usize))
}

fn body_lengths_one_bit_away(header: &[u8]) -> impl Iterator<Item = u32> + use<> {
    let body = u32_at(header, 4);
    (0..u32::BITS).map(move |bit| body ^ (1 << bit))
}

/// Returns the XOR of the stored checksum and that of a body of `body_len` bytes, if `buf` has them.
fn syndrome(buf: &[u8], salt: Salt, body_len: u32) -> Option<u32> {
    let body = &buf.get(..padded(body_len as usize))?[HEADER..][..body_len as usize];
    let mut header = [0; 20];
    header.copy_from_slice(&buf[..20]);
    header[4..8].copy_from_slice(&body_len.to_le_bytes());
    Some(salt.crc(&header, body) ^ u32_at(buf, 20))
}

/// Like [`is_one_bit_away`], for the bits of the length field only.
pub fn has_flipped_length(buf: &[u8], salt: Salt) -> bool {
    body_lengths_one_bit_away(buf).any(|len| syndrome(buf, salt, len) == Some(0))
}

/// Returns whether the record at the start of `buf` would match its checksum after flipping at most
/// one bit. `buf` must contain at least a header. Arbitrary content matches by chance, in 0.2 % of
/// cases per MiB.
pub fn is_one_bit_away(buf: &[u8], salt: Salt) -> bool {
    /// The CRC-32C polynomial, reflected.
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    if has_flipped_length(buf, salt) {
        return true;
    }
    let body_len = u32_at(buf, 4);
    let Some(found) = syndrome(buf, salt, body_len) else {
        return false;
    };
    // A CRC is linear, so a flipped bit changes it by a value that depends only on the bit's
    // distance from the end. Generate these values in order and compare each with the actual
    // difference. The first 32 stand for a flip in the stored CRC itself.
    let next = |value: &u32| Some((value >> 1) ^ ((value & 1) * POLYNOMIAL));
    let changes = std::iter::successors(Some(1 << 31), next);
    let bits = (4 + 20 + body_len as usize) * 8;
    found == 0 || changes.take(bits).any(|change| change == found)
}

/// Appends a record to `buf` and returns the new running checksum. See [`frame`] for `salt`.
pub fn encode(
    buf: &mut impl BufMut,
    record: &Record,
    synced: u64,
    running: u32,
    salt: Salt,
) -> u32 {
    let mut head = BytesMut::with_capacity(4 * HEADER);
    head.put_u32_le(MAGIC);
    head.put_u32_le(0);
    head.put_u64_le(synced);
    head.put_u8(kind(record));
    head.put_bytes(0, 11);
    head.put_slice(&salt.mark());
    let data = put_fields(&mut head, record);
    let body_len = head.len() - HEADER + data.len();
    assert!(body_len <= BODY_MAX, "a record of {body_len} bytes");
    head[4..8].copy_from_slice(&(body_len as u32).to_le_bytes());
    let crc = crc32c::crc32c_append(salt.crc(&head[..20], &head[HEADER..]), &data);
    let running = chain(running, crc);
    head[20..24].copy_from_slice(&crc.to_le_bytes());
    head[24..28].copy_from_slice(&running.to_le_bytes());
    buf.put_slice(&head);
    buf.put(data);
    buf.put_bytes(0, padded(body_len) - HEADER - body_len);
    running
}

fn kind(record: &Record) -> u8 {
    match record {
        Record::Segment(_) => 1,
        Record::Entry(_) => 2,
        Record::Vote(_) => 3,
        Record::Committed(_) => 4,
        Record::Truncate(_) => 5,
        Record::Purge(_) => 6,
    }
}

fn put_id(buf: &mut BytesMut, id: &LogId) {
    buf.put_u64_le(id.leader_id.term);
    buf.put_slice(&id.leader_id.node_id.0);
    buf.put_u64_le(id.index);
}

fn put_opt_id(buf: &mut BytesMut, id: &Option<LogId>) {
    buf.put_u8(u8::from(id.is_some()));
    if let Some(id) = id {
        put_id(buf, id);
    }
}

fn put_vote(buf: &mut BytesMut, vote: &Vote) {
    buf.put_u64_le(vote.leader_id.term);
    buf.put_slice(&vote.leader_id.node_id.0);
    buf.put_u8(u8::from(vote.committed));
}

/// Appends a record's body up to the data of a proposal, and returns that data.
fn put_fields(buf: &mut BytesMut, record: &Record) -> Bytes {
    match record {
        Record::Segment(head) => {
            buf.put_u32_le(match head.salt {
                Salt::NONE => VERSION_WITHOUT_SALT,
                _ => VERSION,
            });
            buf.put_slice(&head.shard.0);
            buf.put_slice(&head.node.0);
            buf.put_u64_le(head.number);
            buf.put_u32_le(head.running);
            buf.put_u8(u8::from(head.state.vote.is_some()));
            if let Some(vote) = &head.state.vote {
                put_vote(buf, vote);
            }
            put_opt_id(buf, &head.state.purged);
            put_opt_id(buf, &head.state.committed);
            put_opt_id(buf, &head.state.last);
            if head.salt != Salt::NONE {
                buf.put_u64_le(head.salt.0);
            }
        }
        Record::Entry(entry) => {
            put_id(buf, &entry.id);
            match &entry.payload {
                Payload::Blank => buf.put_u8(0),
                Payload::Normal(proposal) => {
                    buf.put_u8(1);
                    return proposal.data.clone();
                }
                Payload::Membership(membership) => {
                    buf.put_u8(2);
                    buf.put_slice(&membership_to_wire(membership).encode_to_vec());
                }
            }
        }
        Record::Vote(vote) => put_vote(buf, vote),
        Record::Committed(id) | Record::Purge(id) => put_id(buf, id),
        Record::Truncate(id) => put_opt_id(buf, id),
    }
    Bytes::new()
}

/// A cursor that consumes fields from a record body.
struct Body(Bytes);

const SHORT: &str = "the record body is truncated";

impl Body {
    fn take(&mut self, len: usize) -> Result<Bytes, &'static str> {
        if self.0.len() < len {
            return Err(SHORT);
        }
        Ok(self.0.split_to(len))
    }

    fn u8(&mut self) -> Result<u8, &'static str> {
        Ok(self.take(1)?[0])
    }

    fn u32(&mut self) -> Result<u32, &'static str> {
        Ok(u32_at(&self.take(4)?, 0))
    }

    fn u64(&mut self) -> Result<u64, &'static str> {
        Ok(u64_at(&self.take(8)?, 0))
    }

    fn flag(&mut self) -> Result<bool, &'static str> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err("a flag that is neither 0 nor 1"),
        }
    }

    fn node(&mut self) -> Result<MemberId, &'static str> {
        MemberId::from_slice(&self.take(20)?).map_err(|_| SHORT)
    }

    fn id(&mut self) -> Result<LogId, &'static str> {
        let term = self.u64()?;
        let node = self.node()?;
        // Recovery computes the next index.
        let index = Some(self.u64()?).filter(|it| *it < u64::MAX);
        Ok(log_id(term, node, index.ok_or("impossible index")?))
    }

    fn opt_id(&mut self) -> Result<Option<LogId>, &'static str> {
        if self.flag()? {
            Ok(Some(self.id()?))
        } else {
            Ok(None)
        }
    }

    fn vote(&mut self) -> Result<Vote, &'static str> {
        let term = self.u64()?;
        let node_id = self.node()?;
        Ok(Vote {
            leader_id: LeaderId { term, node_id },
            committed: self.flag()?,
        })
    }
}

/// Decodes the body of a validated record. Payloads share memory with `body` instead of being
/// copied.
pub fn decode(kind: u8, body: Bytes) -> Result<Record, &'static str> {
    let mut body = Body(body);
    let record = match kind {
        1 => {
            let version = body.u32()?;
            if ![VERSION_WITHOUT_SALT, VERSION].contains(&version) {
                return Err("unsupported log format version");
            }
            let shard = ShardId::from_slice(&body.take(20)?).map_err(|_| SHORT)?;
            let node = body.node()?;
            let number = body.u64()?;
            let running = body.u32()?;
            let vote = if body.flag()? {
                Some(body.vote()?)
            } else {
                None
            };
            let state = State {
                vote,
                purged: body.opt_id()?,
                committed: body.opt_id()?,
                last: body.opt_id()?,
            };
            let salt = match version {
                VERSION_WITHOUT_SALT => Salt::NONE,
                _ => Salt(body.u64()?),
            };
            Record::Segment(SegmentHead {
                shard,
                node,
                number,
                running,
                state,
                salt,
            })
        }
        2 => {
            let id = body.id()?;
            let kind = body.u8()?;
            let rest = std::mem::take(&mut body.0);
            let payload = match kind {
                0 if rest.is_empty() => Payload::Blank,
                1 => normal(rest),
                2 => {
                    let wire = holdfast_proto::raft::Membership::decode(rest)
                        .map_err(|_| "malformed membership")?;
                    Payload::Membership(
                        membership_from_wire(wire).map_err(|malformed| malformed.0)?,
                    )
                }
                _ => return Err("an entry of unknown kind"),
            };
            Record::Entry(Entry { id, payload })
        }
        3 => Record::Vote(body.vote()?),
        4 => Record::Committed(body.id()?),
        5 => Record::Truncate(body.opt_id()?),
        6 => Record::Purge(body.id()?),
        _ => return Err("a record of unknown kind"),
    };
    if !body.0.is_empty() {
        return Err("the record body is too long");
    }
    Ok(record)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(data: &'static [u8]) -> Record {
        let id = log_id(7, MemberId([9; 20]), 5);
        Record::Entry(Entry {
            id,
            payload: normal(Bytes::from_static(data)),
        })
    }

    #[test]
    fn golden_bytes() {
        let mut buf = BytesMut::new();
        let running = encode(&mut buf, &entry(b"hello"), 4096, 0, Salt::NONE);
        let hex: String = buf.iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(buf.len() % ALIGN, 0);
        assert_eq!(
            &hex[..40],
            concat!("48664c31", "2a000000", "0010000000000000", "02", "000000")
        );
        assert_eq!(&hex[64..80], "0700000000000000");
        assert_eq!(&hex[80..120], "09".repeat(20));
        assert_eq!(
            &hex[120..148],
            concat!("0500000000000000", "01", "68656c6c6f")
        );
        assert_eq!(running, u32_at(&buf, 24));
        assert_eq!(running, chain(0, u32_at(&buf, 20)));
        // An unsalted record must match the version 1 format.
        assert_eq!(&hex[56..64], "00000000");
        let crc = crc32c::crc32c_append(crc32c::crc32c(&buf[..20]), &buf[32..74]);
        assert_eq!(crc, u32_at(&buf, 20));
    }

    #[test]
    fn records_with_another_salt_are_rejected() {
        let (salt, other) = (Salt((7 << 32) | 5), Salt((7 << 32) | 9));
        let mut buf = BytesMut::new();
        encode(&mut buf, &entry(b"hello"), 4096, 0, salt);
        assert!(frame(&buf, salt).is_ok());
        for wrong in [other, Salt(5), Salt::NONE] {
            let damaged = Bad::Damaged("checksum does not match");
            assert_eq!(frame(&buf, wrong).unwrap_err(), damaged, "{wrong:?}");
        }
    }

    #[test]
    fn segment_header_round_trips_its_salt() {
        for (salt, version) in [(Salt::NONE, 1), (Salt((1 << 40) | 3), 2)] {
            let head = SegmentHead {
                shard: ShardId([7; 20]),
                node: MemberId([9; 20]),
                number: 3,
                running: 5,
                state: State::default(),
                salt,
            };
            let mut buf = BytesMut::new();
            let record = Record::Segment(head.clone());
            encode(&mut buf, &record, 0, 5, Salt::NONE);
            let whole = frame(&buf, Salt::NONE).unwrap();
            assert_eq!(u32_at(&buf, HEADER), version);
            let body = buf.freeze().slice(whole.body);
            match decode(whole.kind, body) {
                Ok(Record::Segment(read)) => assert_eq!(read, head),
                other => panic!("{other:?}"),
            }
        }
    }

    proptest! {
        #[test]
        fn any_flipped_bit_is_detected(
            data in proptest::collection::vec(any::<u8>(), 0..64),
            bit in any::<usize>(),
            salt in any::<u64>(),
        ) {
            let salt = Salt(salt);
            let mut buf = BytesMut::new();
            let id = log_id(7, MemberId([9; 20]), 5);
            let record = Record::Entry(Entry { id, payload: normal(Bytes::from(data)) });
            let running = encode(&mut buf, &record, 64, 1, salt);
            let whole = frame(&buf, salt).unwrap();
            prop_assert_eq!(whole.running, running);
            let bit = bit % (buf.len() * 8);
            buf[bit / 8] ^= 1 << (bit % 8);
            // The flip is detected by either the record's own checks or the checksum chain.
            match frame(&buf, salt) {
                Err(_) => {}
                Ok(frame) => prop_assert_ne!(frame.running, chain(1, frame.crc)),
            }
        }

        #[test]
        fn any_truncation_is_detected(cut in 0usize..80) {
            let mut buf = BytesMut::new();
            encode(&mut buf, &entry(b"hello"), 64, 1, Salt::NONE);
            let cut = cut.min(buf.len() - 1);
            prop_assert_eq!(frame(&buf[..cut], Salt::NONE).unwrap_err(), Bad::Short);
        }

        #[test]
        fn nothing_makes_decoding_panic(kind in 0u8..9, body in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode(kind, Bytes::from(body));
        }
    }
}
