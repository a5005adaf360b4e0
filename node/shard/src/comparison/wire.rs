//! The messages between data nodes, which `proto/proto/journal.proto` specifies.

use bytes::{Buf, Bytes};
use holdfast_engine::compare::Cursor;
use holdfast_ids::MemberId;
pub use holdfast_proto::Message;
pub use holdfast_proto::journal::member_request::Body;
pub use holdfast_proto::journal::probe_reply::Outcome;
pub use holdfast_proto::journal::{
    EntryRef, MemberRequest, Probe, ProbeReply, ProbedKey, SnapshotHead,
};
use holdfast_raft_log::EntryId;

pub fn encode_request(body: Body) -> Bytes {
    MemberRequest { body: Some(body) }.encode_to_vec().into()
}

pub fn encode_entry(entry: EntryId) -> EntryRef {
    EntryRef {
        term: entry.term,
        leader: Bytes::copy_from_slice(&entry.leader.0),
        index: entry.index,
    }
}

pub fn decode_entry(entry: &EntryRef) -> Option<EntryId> {
    Some(EntryId {
        term: entry.term,
        leader: MemberId(entry.leader[..].try_into().ok()?),
        index: entry.index,
    })
}

pub(super) fn encode_cursor(Cursor { key, offset }: Cursor) -> Bytes {
    let (section, index) = (offset.0.to_be_bytes(), offset.1.to_be_bytes());
    [&key.to_be_bytes()[..], &section, &index].concat().into()
}

pub(super) fn decode_cursor(mut bytes: &[u8]) -> Option<Cursor> {
    let key = bytes.try_get_u128().ok()?;
    let offset = (bytes.try_get_u64().ok()?, bytes.try_get_u128().ok()?);
    Some(Cursor { key, offset })
}
