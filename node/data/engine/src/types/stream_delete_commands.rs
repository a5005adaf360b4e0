//! Deletion that takes consumer groups into account: `XDELEX`, `XACKDEL`, and trimming with
//! `KEEPREF`, `DELREF` or `ACKED`.
//!
//! The effects are `XACK`, `XDEL` and `XTRIM MAXLEN`, which every server can apply.

use super::StreamValue;
use super::stream_entries::{Trim, TrimBy};
use super::stream_id::{IdText, StreamId, parse_strict};
use super::stream_value::StreamGroups;
use crate::args::int_in;
use crate::{Call, CmdError, CmdResult, DONE, Engine, EventClass};
use holdfast_resp::format_i64;
use smallvec::SmallVec;

pub(super) type Ids = SmallVec<StreamId, 8>;

/// Maximum number of IDs in one effect.
const EFFECT_IDS_MAX: usize = 1024;
/// The memory for one ID in an effect, with its copies in the log and in the links.
const LOGGED_ID_BYTES: usize = 128;

/// The reply for an ID that was not found, was deleted, or is still needed by a group.
const MISSING: i64 = -1;
const DELETED: i64 = 1;
const NEEDED: i64 = 2;

/// How a deletion treats the consumer groups that refer to an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum References {
    /// The entry stays pending.
    #[default]
    Keep,
    /// The entry is removed from all pending lists.
    Delete,
    /// The entry is deleted only if every group has read and acknowledged it.
    Acked,
}

impl References {
    /// Returns the memory for the names that the effects of deleting `ids` entries repeat.
    pub fn name_bytes(self, call: &Call<'_>, groups: &StreamGroups, ids: usize) -> usize {
        let key = call.arg(1);
        let mut bytes = call.effects_bytes(ids / EFFECT_IDS_MAX, key.len());
        if self == References::Delete {
            for (name, group) in groups.iter() {
                let effects = ids.min(group.pending().len()).div_ceil(EFFECT_IDS_MAX);
                bytes += call.effects_bytes(effects, key.len() + name.len());
            }
        }
        bytes
    }

    pub fn parse(word: &[u8]) -> Option<References> {
        match () {
            () if word.eq_ignore_ascii_case(b"KEEPREF") => Some(References::Keep),
            () if word.eq_ignore_ascii_case(b"DELREF") => Some(References::Delete),
            () if word.eq_ignore_ascii_case(b"ACKED") => Some(References::Acked),
            () => None,
        }
    }
}

pub(super) fn parse_ids(texts: &[&[u8]]) -> Result<Ids, CmdError> {
    texts.iter().map(|id| parse_strict(id)).collect()
}

/// Propagates `command` followed by `ids`, unless there are none.
fn propagate(call: &mut Call<'_>, command: &[&[u8]], ids: &[StreamId]) {
    if !call.fx.enabled() {
        return;
    }
    for ids in ids.chunks(EFFECT_IDS_MAX) {
        let texts: SmallVec<IdText, 4> = ids.iter().map(|id| id.text()).collect();
        let mut argv = SmallVec::<&[u8], 8>::from(command);
        argv.extend(texts.iter().map(IdText::as_ref));
        call.rewrite(&argv);
    }
}

fn report_acknowledged(call: &mut Call<'_>, group: &[u8], ids: &[StreamId]) {
    if !ids.is_empty() {
        let key = call.arg(1);
        propagate(call, &[b"XACK", key, group], ids);
        call.modified_within(key, ids.len() as u64);
    }
}

fn report_deleted(call: &mut Call<'_>, ids: &[StreamId]) {
    if !ids.is_empty() {
        let key = call.arg(1);
        propagate(call, &[b"XDEL", key], ids);
        call.notify(EventClass::STREAM, "xdel", key);
        call.modified(key, ids.len() as u64);
    }
}

fn acknowledge_in_all(call: &mut Call<'_>, groups: &mut StreamGroups, ids: &[StreamId]) {
    for (name, group) in groups.iter_mut() {
        let done: Ids = ids
            .iter()
            .copied()
            .filter(|id| group.acknowledge(*id))
            .collect();
        report_acknowledged(call, name, &done);
    }
}

/// Returns whether a group has yet to read or acknowledge an entry.
fn is_needed(groups: &StreamGroups, id: StreamId) -> bool {
    groups
        .iter()
        .any(|(_, group)| group.last_id < id || group.pending().contains(id))
}

/// Parses the mode and `IDS`, in any order, starting at argument `i`.
fn parse<'a>(call: &Call<'a>, mut i: usize) -> Result<(References, &'a [&'a [u8]]), CmdError> {
    let (mut references, mut ids) = (None, None);
    while i < call.argv.len() {
        if call.arg_is(i, "IDS") && i + 1 < call.argv.len() {
            let error = "ERR Number of IDs must be a positive integer";
            let count = int_in(call, i + 1, 1..=i64::MAX, error)? as usize;
            ids = Some(call.argv[i + 2..].get(..count).ok_or(CmdError::Static(
                "ERR The `numids` parameter must match the number of arguments",
            ))?);
            i += 2 + count;
        } else {
            let mode = References::parse(call.arg(i)).filter(|_| references.is_none());
            references = Some(mode.ok_or(CmdError::SYNTAX)?);
            i += 1;
        }
    }
    Ok((references.unwrap_or_default(), ids.ok_or(CmdError::SYNTAX)?))
}

pub(super) fn xdelex(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let stream = engine.write::<StreamValue>(call, call.arg(1))?;
    let (references, ids) = parse(call, 2)?;
    call.reply_array(ids.len());
    let Some(stream) = stream else {
        ids.iter().for_each(|_| call.reply_int(MISSING));
        return DONE;
    };
    call.check_room(references.name_bytes(call, &stream.groups, ids.len()))?;
    let (ids, mut deleted) = (parse_ids(ids)?, Ids::new());
    for &id in &ids {
        if references == References::Acked && is_needed(&stream.groups, id) {
            call.reply_int(NEEDED);
        } else if stream.entries.delete(id) {
            deleted.push(id);
            call.reply_int(DELETED);
        } else {
            call.reply_int(MISSING);
        }
    }
    if references == References::Delete {
        acknowledge_in_all(call, &mut stream.groups, &ids);
    }
    report_deleted(call, &deleted);
    DONE
}

pub(super) fn xackdel(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let name = call.arg(2);
    let stream = engine.write::<StreamValue>(call, call.arg(1))?;
    let (references, ids) = parse(call, 3)?;
    call.reply_array(ids.len());
    let Some(stream) = stream.filter(|stream| stream.groups.get(name).is_some()) else {
        ids.iter().for_each(|_| call.reply_int(MISSING));
        return DONE;
    };
    let own_bytes = call.effects_bytes(ids.len() / EFFECT_IDS_MAX, call.arg(1).len() + name.len());
    call.check_room(own_bytes + references.name_bytes(call, &stream.groups, ids.len()))?;
    let (mut acknowledged, mut deleted) = (Ids::new(), Ids::new());
    for id in parse_ids(ids)? {
        let group = stream.groups.get_mut(name);
        if !group.is_some_and(|group| group.acknowledge(id)) {
            call.reply_int(MISSING);
            continue;
        }
        acknowledged.push(id);
        if references == References::Acked && is_needed(&stream.groups, id) {
            call.reply_int(NEEDED);
            continue;
        }
        if stream.entries.delete(id) {
            deleted.push(id);
        }
        call.reply_int(DELETED);
    }
    report_acknowledged(call, name, &acknowledged);
    if references == References::Delete {
        acknowledge_in_all(call, &mut stream.groups, &acknowledged);
    }
    report_deleted(call, &deleted);
    DONE
}

/// Trims the stream in argument 1, propagates the result, and returns the number of entries removed.
pub(super) fn trim(
    call: &mut Call<'_>,
    stream: &mut StreamValue,
    trim: &Trim,
    references: References,
) -> u64 {
    let key = call.arg(1);
    let (from_front, others) = match references {
        References::Keep => (stream.entries.trim(trim), Ids::new()),
        References::Delete | References::Acked => {
            let (from_front, others) = select(call, stream, trim, references);
            let front = Trim {
                by: TrimBy::Length(stream.entries.len() as u64 - from_front),
                approximately: false,
                limit: 0,
            };
            (stream.entries.trim(&front), others)
        }
    };
    if from_front > 0 {
        let len = format_i64(stream.entries.len() as i64);
        call.rewrite(&[b"XTRIM", key, b"MAXLEN", len.as_bytes()]);
    }
    if !others.is_empty() {
        delete_read_entries(call, stream, &others);
    }
    from_front + others.len() as u64
}

/// Deletes entries that every group has read, without recording the gaps, which would make the
/// groups' lag unknown.
fn delete_read_entries(call: &mut Call<'_>, stream: &mut StreamValue, ids: &Ids) {
    let (key, entries) = (call.arg(1), &mut stream.entries);
    // `XDEL` records the gaps on replicas. `XSETID` undoes that, but it ignores the ID 0-0.
    let max_deleted = entries.max_deleted_id.max(StreamId { ms: 0, seq: 1 });
    for &id in ids {
        entries.delete(id);
    }
    propagate(call, &[b"XDEL", key], ids);
    if max_deleted < entries.max_deleted_id {
        entries.max_deleted_id = max_deleted;
        let [last, deleted] =
            [entries.last_id, max_deleted].map(|it| format!("{}-{}", it.ms, it.seq).into_bytes());
        call.rewrite(&[b"XSETID", key, &last, b"MAXDELETEDID", &deleted]);
    }
}

/// Selects the entries that a `DELREF` or `ACKED` trim removes, and for `DELREF` acknowledges them.
/// Returns the number of those before the first entry that stays, and the IDs of the others.
fn select(
    call: &mut Call<'_>,
    StreamValue {
        entries, groups, ..
    }: &mut StreamValue,
    trim: &Trim,
    references: References,
) -> (u64, Ids) {
    let len = entries.len() as u64;
    let read_by_all = groups.iter().map(|(_, group)| group.last_id).min();
    let end = read_by_all.filter(|_| references == References::Acked);
    let mut range = entries.range(StreamId::MIN, end.unwrap_or(StreamId::MAX));
    let (mut gone, mut has_kept) = (0, false);
    let (mut others, mut to_acknowledge) = (Ids::new(), Ids::new());
    let effects_before = call.fx.bytes().len();
    // As in a plain trim, the limit applies to whole nodes, and the first node that is not entirely
    // surplus is the last one examined. A replica of Redis must stop where its primary did.
    'nodes: for (_, node) in entries.nodes() {
        if trim.limit > 0 && gone + node.live() as u64 > trim.limit {
            break;
        }
        // The effects name each ID. A full node trims in several calls, which frees its memory.
        let bytes = others.len() * LOGGED_ID_BYTES + call.fx.bytes().len() - effects_before;
        let bytes = bytes + references.name_bytes(call, groups, others.len() + node.live());
        if call.mode != crate::Mode::Apply && call.check_room(bytes).is_err() {
            break;
        }
        let without_node = len - gone - node.live() as u64;
        for _ in 0..node.live() {
            let next = range
                .next()
                .map(|entry| entry.id)
                .filter(|id| match trim.by {
                    TrimBy::Length(most) => len - gone > most,
                    TrimBy::Id(from) => *id < from,
                });
            let Some(id) = next else { break 'nodes };
            if references == References::Delete {
                to_acknowledge.push(id);
                if to_acknowledge.len() == EFFECT_IDS_MAX {
                    acknowledge_in_all(call, groups, &to_acknowledge);
                    to_acknowledge.clear();
                }
            } else if is_needed(groups, id) {
                has_kept = true;
                continue;
            } else if has_kept {
                others.push(id);
            }
            gone += 1;
        }
        if matches!(trim.by, TrimBy::Length(most) if without_node < most) {
            break;
        }
    }
    acknowledge_in_all(call, groups, &to_acknowledge);
    (gone - others.len() as u64, others)
}
