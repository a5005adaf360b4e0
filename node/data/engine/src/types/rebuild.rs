//! Turns a large collection into short commands that rebuild it on another node.
//!
//! A partly rebuilt collection is an ordinary key, so the receiver can log, replicate and save it
//! between any two commands. Every version of Holdfast understands them, and so does Valkey.

use holdfast_resp::{format_double, format_i64};
use smallvec::SmallVec;

use super::hash_value::NO_EXPIRY;
use super::list_node::{Node, View};
use super::listpack::Elem;
use super::record_table::RecordTable;
use super::stream_group::StreamGroup;
use super::stream_id::StreamId;
use super::{HashValue, ListValue, SetValue, StreamValue};
use crate::codec::ValueCodec;
use crate::snapshot::is_divisible;
use crate::value::ValueRef;

/// A step ends after about this many arguments or bytes. The simulator's collections are small.
const STEP_WORDS: usize = if cfg!(madsim) { 32 } else { 1024 };
const STEP_BYTES: usize = 64 << 10;
/// Number of a consumer group's pending entries per step.
const STEP_PENDING: usize = STEP_WORDS / 8;
/// Every command repeats the key, so a longer one could multiply the size of the value.
const KEY_BYTES_MAX: usize = 4096;

/// Receives the arguments of each command.
pub type Emit<'a> = &'a mut dyn FnMut(&[&[u8]]);

/// Returns whether a key should be sent with [`step`].
pub fn is_suitable(key: &[u8], value: ValueRef<'_>) -> bool {
    key.len() <= KEY_BYTES_MAX
        && !matches!(value, ValueRef::Boxed(_))
        && is_divisible(value)
        && !matches!(value, ValueRef::Stream(it) if !is_regular(it))
}

/// Returns `false` for IDs and counters that `RESTORE` accepts, but `XADD` or `XSETID` do not.
fn is_regular(
    StreamValue {
        entries, groups, ..
    }: &StreamValue,
) -> bool {
    (entries.len() as u64..=i64::MAX as u64).contains(&entries.entries_added)
        && entries.max_deleted_id <= entries.last_id
        && entries.get(StreamId::MIN).is_none()
        && !groups
            .iter()
            .any(|(_, it)| it.pending().contains(StreamId::MIN))
}

/// Emits the next commands for a [suitable](is_suitable) key, which replace any key of that name.
/// `from` is 0 at first, and then the result of the previous call until that is `None`.
pub fn step(
    (key, expire_at_ms, value): (&[u8], Option<u64>, ValueRef<'_>),
    from: usize,
    codec: &dyn ValueCodec,
    emit: Emit<'_>,
) -> Option<usize> {
    let mut out = Commands {
        key,
        emit,
        pushed: Vec::new(),
        words: 0,
        bytes: 0,
    };
    if from == 0 {
        out.command(b"UNLINK", &[]);
    }
    let next = match value {
        ValueRef::Zset(zset) => {
            let members = zset.range(from..from + STEP_WORDS / 2, false);
            let next = from
                + out.fill(members, |out, (member, score)| {
                    out.push_copy(format_double(score).as_bytes());
                    out.push(member);
                });
            out.flush(b"ZADD");
            (next < zset.len()).then_some(next)
        }
        ValueRef::List(ListValue::Quick(list)) => {
            let next = from + out.fill(list.nodes_from(from), Commands::list_node);
            (next < list.nodes().len()).then_some(next)
        }
        ValueRef::Set(SetValue::Table(table)) => out.records(table, from, false),
        ValueRef::Hash(HashValue::Table(table)) => out.records(table, from, true),
        ValueRef::Stream(stream) => {
            if from == 0 {
                let payload = codec.dump(ValueRef::Stream(&without_entries(stream)));
                out.command(b"RESTORE", &[b"0", &payload]);
            }
            out.stream(stream, from)
        }
        _ => unreachable!("the value is divisible"),
    };
    if let (None, Some(at_ms)) = (next, expire_at_ms) {
        out.command(b"PEXPIREAT", &[decimal(at_ms).as_bytes()]);
    }
    next
}

fn decimal(n: u64) -> holdfast_resp::number::IntText {
    format_i64(n.try_into().unwrap_or(i64::MAX))
}

/// Returns a stream with the same groups, consumers and idempotency records.
fn without_entries(stream: &StreamValue) -> StreamValue {
    let mut empty = StreamValue::new();
    empty.entries.entries_added = stream.entries.entries_added;
    empty.idempotency = stream.idempotency.clone();
    for (name, group) in stream.groups.iter() {
        let mut copy = StreamGroup::new(group.last_id, group.entries_read);
        for it in group.consumers() {
            copy.load_consumer(&it.name, it.seen_ms, it.active_ms);
        }
        empty.groups.load(name, copy);
    }
    empty
}

/// An argument. Stored strings are borrowed, because they can be huge.
enum Word<'a> {
    Stored(&'a [u8]),
    Copied(SmallVec<u8, 24>),
}

/// The output of one step.
struct Commands<'a, 'e> {
    key: &'a [u8],
    emit: Emit<'e>,
    /// The arguments that wait for [`flush`](Self::flush).
    pushed: Vec<Word<'a>>,
    /// The size of all arguments so far.
    words: usize,
    bytes: usize,
}

impl<'a> Commands<'a, '_> {
    fn command(&mut self, name: &[u8], arguments: &[&[u8]]) {
        arguments.iter().for_each(|it| self.count(it));
        (self.emit)(&[&[name, self.key], arguments].concat());
    }

    fn count(&mut self, word: &[u8]) {
        self.words += 1;
        self.bytes += word.len();
    }

    fn push(&mut self, element: Elem<'a>) {
        let Elem::Str(word) = element else {
            return self.push_copy(element.bytes(&mut None));
        };
        self.count(word);
        self.pushed.push(Word::Stored(word));
    }

    fn push_copy(&mut self, word: &[u8]) {
        self.count(word);
        self.pushed.push(Word::Copied(SmallVec::from(word)));
    }

    /// Emits a command with the pushed arguments, if there are any.
    fn flush(&mut self, name: &[u8]) {
        if self.pushed.is_empty() {
            return;
        }
        let words = self.pushed.iter().map(|it| match it {
            Word::Stored(word) => *word,
            Word::Copied(word) => &word[..],
        });
        (self.emit)(&Vec::from_iter([name, self.key].into_iter().chain(words)));
        self.pushed.clear();
    }

    /// Adds items until the step is full, and at least one. Returns their number.
    fn fill<T>(&mut self, items: impl Iterator<Item = T>, add: impl Fn(&mut Self, T)) -> usize {
        let mut count = 0;
        for item in items {
            add(self, item);
            count += 1;
            if self.words >= STEP_WORDS || self.bytes >= STEP_BYTES {
                break;
            }
        }
        count
    }

    fn list_node(&mut self, node: &Node) {
        match node.view() {
            Ok(View::Pack(pack)) => {
                pack.iter()
                    .for_each(|it| self.push_copy(it.bytes(&mut None)));
                self.flush(b"RPUSH");
            }
            Ok(View::Plain(element)) => self.command(b"RPUSH", &[element]),
            Err(decompressed) => self.list_node(&decompressed),
        }
    }

    fn records(&mut self, table: &'a RecordTable, from: usize, is_hash: bool) -> Option<usize> {
        let mut records = table.iter_from(from);
        self.fill(&mut records, |out, it| {
            if !is_hash {
                out.push(Elem::Str(it.key));
            } else if it.expire_at_ms == NO_EXPIRY {
                out.push(Elem::Str(it.key));
                out.push(Elem::Str(it.value));
            } else {
                let at = decimal(it.expire_at_ms);
                out.command(
                    b"HSETEX",
                    &[b"PXAT", at.as_bytes(), b"FIELDS", b"1", it.key, it.value],
                );
            }
        });
        self.flush(if is_hash { b"HSET" } else { b"SADD" });
        let next = records.position();
        records.next().map(|_| next)
    }

    /// `from` counts each group's pending entries and its released ones, and then the nodes.
    fn stream(&mut self, stream: &'a StreamValue, from: usize) -> Option<usize> {
        let mut at = from;
        for (name, group) in stream.groups.iter() {
            let pending = group.pending();
            if at < pending.len() {
                let some = pending.iter_from(pending.nth(at)).take(STEP_PENDING);
                let owned = some.filter(|(_, it)| !it.is_released());
                self.claim(name, group, owned.map(|(id, _)| id).collect());
                return Some(from + STEP_PENDING.min(pending.len() - at));
            }
            at -= pending.len();
            if at < group.released_len() {
                self.claim(
                    name,
                    group,
                    group.released_from(at).take(STEP_PENDING).collect(),
                );
                return Some(from + STEP_PENDING.min(group.released_len() - at));
            }
            at -= group.released_len();
        }
        let entries = &stream.entries;
        let count = self.fill(entries.nodes_from(at), |out, (first, node)| {
            for entry in entries.range(first, StreamId::MAX).take(node.live()) {
                out.push_copy(&entry.id.text());
                for (field, value) in entry.fields() {
                    out.push(field);
                    out.push(value);
                }
                out.flush(b"XADD");
            }
        });
        if at + count < entries.nodes_len() {
            return Some(from + count);
        }
        let (last, deleted) = (entries.last_id.text(), entries.max_deleted_id.text());
        let added = decimal(entries.entries_added);
        self.command(
            b"XSETID",
            &[
                &last,
                b"ENTRIESADDED",
                added.as_bytes(),
                b"MAXDELETEDID",
                &deleted,
            ],
        );
        None
    }

    /// Makes `ids` pending while the receiver's stream is still empty. `XCLAIM` requires an entry,
    /// and the real one may have been deleted, so it gets a placeholder.
    fn claim(&mut self, name: &[u8], group: &StreamGroup, ids: Vec<StreamId>) {
        let mut sorted = ids.clone();
        sorted.sort_unstable();
        for id in sorted {
            self.command(b"XADD", &[&id.text(), b"", b""]);
        }
        for id in ids {
            let it = group
                .pending()
                .get(id)
                .expect("a released entry is pending");
            // This is also how `XNACK` is propagated.
            let (min_idle, time): (&[u8], _) = match it.is_released() {
                true => (b"-1", 0),
                false => (b"0", it.delivered_ms),
            };
            let (time, count) = (format_i64(time), decimal(it.deliveries));
            let entry: [&[u8]; 4] = [name, group.owner(it), min_idle, &id.text()];
            let state: [&[u8]; 4] = [b"TIME", time.as_bytes(), b"RETRYCOUNT", count.as_bytes()];
            self.command(
                b"XCLAIM",
                &[&entry[..], &state, &[b"FORCE", b"JUSTID"]].concat(),
            );
        }
        self.command(b"XTRIM", &[b"MAXLEN", b"0"]);
        self.command(b"XSETID", &[b"0-0"]);
    }
}
