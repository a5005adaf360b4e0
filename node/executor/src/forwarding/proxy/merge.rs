//! Combines the replies of a cluster's shards into the reply of a standalone server.

use holdfast_engine::key_slot;
use holdfast_engine::policy::Merge;
use holdfast_ids::{SLOTS, ShardId};
use holdfast_resp::reply::{self, Reply};
use holdfast_resp::skip::Skip;
use holdfast_resp::{Proto, parse_i64, write};
use std::cmp::Reverse;
use std::collections::BTreeMap;

const SLOT_BITS: u32 = SLOTS.trailing_zeros();
/// With these, a cursor fits in the 53 bits of a JavaScript number.
const POSITION_BITS: u32 = 25;
const TAG_BITS: u32 = 14;

fn parse_cursor(cursor: &[u8]) -> Option<u64> {
    std::str::from_utf8(cursor).ok()?.parse().ok()
}

/// Returns the slot in a node's or a client's `SCAN` cursor.
pub(crate) fn slot_of_cursor(cursor: &[u8]) -> u16 {
    (parse_cursor(cursor).unwrap_or(0) % u64::from(SLOTS)) as u16
}

/// The slots that one `SCAN` call covers: from that of its cursor to `last_slot`, all on `shard`.
///
/// Shards hash their keys differently, so a position within a slot is valid only on the shard that
/// returned it. The client's cursor names that shard, and the slot is restarted if it has moved.
/// The name is in the highest bits, which a node ignores if an old proxy passes them on.
///
/// ```text
/// node's cursor:   position | slot (14 bits)
/// client's cursor: start of the shard's ID, or 0 at position 0 | position | slot
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ScanRange {
    pub last_slot: u16,
    pub shard: ShardId,
}

impl ScanRange {
    fn tag(&self) -> u64 {
        u64::from(u16::from_le_bytes([self.shard.0[0], self.shard.0[1]])) % (1 << TAG_BITS)
    }

    /// Translates a client's cursor, unless it is invalid.
    pub fn cursor_for_node(&self, cursor: &[u8]) -> Option<u64> {
        let tagged = parse_cursor(cursor)? >> SLOT_BITS;
        let position = match tagged >> POSITION_BITS == self.tag() {
            true => tagged % (1 << POSITION_BITS),
            false => 0,
        };
        Some(position << SLOT_BITS | u64::from(slot_of_cursor(cursor)))
    }

    /// Translates a node's cursor. A node scans its slots in ascending order, and skips those of
    /// other shards. Once it has passed `last_slot`, the scan must continue at the next slot.
    fn cursor_for_client(&self, cursor: &[u8]) -> u64 {
        let slot = slot_of_cursor(cursor);
        match parse_cursor(cursor).unwrap_or(0) >> SLOT_BITS {
            _ if cursor == b"0" || slot > self.last_slot => ((self.last_slot + 1) % SLOTS).into(),
            0 => slot.into(),
            position => (self.tag() << POSITION_BITS | position) << SLOT_BITS | u64::from(slot),
        }
    }
}

/// Appends the combination of `replies`, of which there is at least one. `range` is used only for
/// [`Merge::Scan`].
pub(crate) fn merge_replies(
    merge: Merge,
    range: ScanRange,
    replies: &[Vec<u8>],
    proto: Proto,
    out: &mut Vec<u8>,
) {
    let first = |is_wanted: fn(&[u8]) -> bool| replies.iter().find(|it| is_wanted(it));
    let chosen = match merge {
        Merge::AnySuccess => {
            first(|it| !it.starts_with(b"-")).or_else(|| first(|it| !it.starts_with(b"-NOTBUSY")))
        }
        _ => first(|it| it.starts_with(b"-")),
    };
    if let Some(reply) = chosen {
        // One shard's error may say that nothing was changed.
        if merge == Merge::Same && first(|it| !it.starts_with(b"-")).is_some() {
            out.extend_from_slice(reply.trim_ascii_end());
            return out.extend_from_slice(b" (the command succeeded on other shards)\r\n");
        }
        return out.extend_from_slice(reply);
    }
    let mut parsed = (replies.iter()).filter_map(|it| Some(reply::parse(it).ok()??.0));
    match merge {
        Merge::Same | Merge::AnySuccess => out.extend_from_slice(&replies[0]),
        Merge::Sum => write::int(out, parsed.map(|it| number(&it)).sum()),
        Merge::Min => write::int(out, parsed.map(|it| number(&it)).min().unwrap_or(0)),
        Merge::Concat | Merge::CommandLog | Merge::AclLog => concatenate(replies, out),
        Merge::AnyValue => {
            let at = parsed.position(|it| it != Reply::Null);
            out.extend_from_slice(&replies[at.unwrap_or(0)]);
        }
        Merge::AllFlags => {
            // The replies differ only in their digits.
            let start = out.len();
            out.extend_from_slice(&replies[0]);
            for reply in &replies[1..] {
                let bytes = out[start..].iter_mut().zip(reply);
                bytes.for_each(|(all, one)| *all = *one.min(all));
            }
        }
        Merge::Info => {
            let text = |it: Reply| String::from_utf8_lossy(bytes(&it)).into_owned();
            let text = info(&parsed.map(text).collect::<Vec<_>>());
            write::verbatim(out, proto, b"txt", text.as_bytes());
        }
        Merge::Scan => {
            scan(out, &replies[0], range).unwrap_or_else(|| out.extend_from_slice(&replies[0]))
        }
    }
}

/// Sets the elements of an encoded array of flags for which `flags` is true. Leaves an error as is.
pub(crate) fn set_flags(reply: &mut [u8], flags: &[bool]) {
    let elements = reply.split_mut(|byte| *byte == b'\n').skip(1);
    for (is_set, element) in flags.iter().zip(elements) {
        if let (true, [b':', digit, b'\r']) = (is_set, element) {
            *digit = b'1';
        }
    }
}

fn number(reply: &Reply) -> i64 {
    match reply {
        Reply::Int(number) => *number,
        _ => 0,
    }
}

fn bytes(reply: &Reply) -> &[u8] {
    reply.as_bytes().unwrap_or_default()
}

/// Splits an encoded array, set or map into its length and its elements.
fn aggregate(reply: &[u8]) -> Option<(i64, &[u8])> {
    let (_, rest) = reply.split_first().filter(|it| b"*~%".contains(it.0))?;
    let (len, elements) = rest.split_at(rest.iter().position(|it| *it == b'\n')? + 1);
    Some((parse_i64(len.trim_ascii_end())?, elements))
}

/// Joins aggregates of one type. Other replies, such as that to `ACL LOG RESET`, are all the same.
fn concatenate(replies: &[Vec<u8>], out: &mut Vec<u8>) {
    let parts: Option<Vec<_>> = replies.iter().map(|it| aggregate(it)).collect();
    let Some(parts) = parts else {
        return out.extend_from_slice(&replies[0]);
    };
    let len: i64 = parts.iter().map(|it| it.0).sum();
    out.push(replies[0][0]);
    out.extend_from_slice(format!("{len}\r\n").as_bytes());
    parts.iter().for_each(|it| out.extend_from_slice(it.1));
}

/// Reduces the concatenated logs of all shards to their `count` newest entries. `time` selects the
/// line of an encoded entry that has its timestamp.
pub(crate) fn newest_entries(
    reply: &[u8],
    count: usize,
    time: fn(&[u8]) -> Option<&[u8]>,
) -> Option<Vec<u8>> {
    let (mut rest, mut entries) = (aggregate(reply)?.1, Vec::new());
    while !rest.is_empty() {
        let (len, _) = Skip::default().on_bytes(rest).ok()?;
        entries.push(rest.split_off(..len)?);
    }
    let time = |entry| parse_i64(time(entry)?.strip_prefix(b":")?.trim_ascii_end());
    entries.sort_by_cached_key(|it| Reverse(time(*it)));
    entries.truncate(count);
    let mut out = Vec::new();
    write::array(&mut out, entries.len());
    out.extend(entries.concat());
    Some(out)
}

/// Translates a shard's page. Its keys are parsed one at a time, because there can be millions.
fn scan(out: &mut Vec<u8>, page: &[u8], range: ScanRange) -> Option<()> {
    let (_, rest) = aggregate(page).filter(|it| it.0 == 2)?;
    let (cursor, len) = reply::parse(rest).ok()??;
    let (_, mut rest) = aggregate(&rest[len..])?;
    let (mut keys, mut count) = (Vec::with_capacity(rest.len()), 0);
    while let Some((key, len)) = reply::parse(rest).ok()? {
        if key_slot(bytes(&key)) <= range.last_slot {
            keys.extend_from_slice(&rest[..len]);
            count += 1;
        }
        rest = &rest[len..];
    }
    write::array(out, 2);
    write::bulk(
        out,
        range
            .cursor_for_client(bytes(&cursor))
            .to_string()
            .as_bytes(),
    );
    write::array(out, count);
    out.extend_from_slice(&keys);
    Some(())
}

/// Adds the proxy's own [tracking counts](crate::caching::Caching::figures) to an `INFO` reply.
/// Returns `None` for an error.
pub(crate) fn add_tracking(reply: &[u8], counts: [usize; 4], proto: Proto) -> Option<Vec<u8>> {
    const FIELDS: [&str; 4] = ["clients", "total_keys", "total_items", "total_prefixes"];
    let (parsed, _) = reply::parse(reply)
        .ok()?
        .filter(|_| !reply.starts_with(b"-"))?;
    let add = |line: &str| {
        let (name, value) = line.strip_prefix("tracking_")?.split_once(':')?;
        let own = counts[FIELDS.iter().position(|it| *it == name)?];
        let sum = value.trim_end().parse::<usize>().ok()? + own;
        Some(format!("tracking_{name}:{sum}\r\n"))
    };
    let text = String::from_utf8_lossy(bytes(&parsed));
    let lines = text.split_inclusive('\n');
    let text: String = lines
        .map(|it| add(it).unwrap_or_else(|| it.into()))
        .collect();
    let mut out = Vec::new();
    write::verbatim(&mut out, proto, b"txt", text.as_bytes());
    Some(out)
}

/// Returns the first shard's `INFO` text without cluster mode, and with the keys of all shards.
fn info(texts: &[String]) -> String {
    fn database(line: &str) -> Option<(u16, &str)> {
        let (db, fields) = line.strip_prefix("db")?.split_once(':')?;
        Some((db.parse().ok()?, fields))
    }
    let mut databases: BTreeMap<u16, [u128; 3]> = BTreeMap::new();
    for (db, fields) in texts.iter().flat_map(|it| it.lines()).filter_map(database) {
        let field = |name: &str| {
            let value = fields.split(',').find_map(|it| it.strip_prefix(name));
            u128::from(value.and_then(|it| it.parse::<u64>().ok()).unwrap_or(0))
        };
        let [keys, expires, ttl_sum] = databases.entry(db).or_default();
        *keys += field("keys=");
        *expires += field("expires=");
        *ttl_sum += field("expires=") * field("avg_ttl=");
    }
    let mut out = String::new();
    let lines = texts.iter().take(1).flat_map(|it| it.lines());
    for line in lines.filter(|it| database(it).is_none()) {
        out += match line {
            "cluster_enabled:1" => "cluster_enabled:0",
            "redis_mode:cluster" => "redis_mode:standalone",
            "server_mode:cluster" => "server_mode:standalone",
            line => line,
        };
        out += "\r\n";
        for (db, [keys, expires, ttl_sum]) in databases.iter().filter(|_| line == "# Keyspace") {
            let ttl = ttl_sum / expires.max(&1);
            out += &format!("db{db}:keys={keys},expires={expires},avg_ttl={ttl}\r\n");
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(merge: Merge, replies: &[&str], expected: &str) {
        check_up_to(merge, SLOTS - 1, replies, expected);
    }

    #[track_caller]
    fn check_up_to(merge: Merge, last_slot: u16, replies: &[&str], expected: &str) {
        let encode = |text: &str| format!("{text} ").replace(' ', "\r\n");
        let replies: Vec<Vec<u8>> = replies.iter().map(|it| encode(it).into()).collect();
        let mut out = Vec::new();
        let shard = ShardId::default();
        merge_replies(
            merge,
            ScanRange { last_slot, shard },
            &replies,
            Proto::Resp2,
            &mut out,
        );
        assert_eq!(String::from_utf8_lossy(&out), encode(expected));
    }

    #[test]
    fn replies_are_combined() {
        check(Merge::Sum, &[":1", ":2"], ":3");
        check(Merge::Min, &[":10", ":9"], ":9");
        check(Merge::Same, &["-ERR", "-OOM"], "-ERR");
        check(Merge::Concat, &["*1 :1", "*0", "*1 *1 :2"], "*2 :1 *1 :2");
        check(Merge::Concat, &["%1 +a :1", "%1 +b :2"], "%2 +a :1 +b :2");
        check(Merge::Concat, &["+OK", "+OK"], "+OK");
        check(Merge::AnyValue, &["$-1", "$1 a"], "$1 a");
        check(Merge::AnySuccess, &["-NOTBUSY", "+OK"], "+OK");
        check(Merge::AnySuccess, &["-NOTBUSY", "-ERR"], "-ERR");
        check(Merge::AllFlags, &["*2 :1 :1", "*2 :0 :1"], "*2 :0 :1");
    }

    #[test]
    fn an_error_says_whether_other_shards_have_succeeded() {
        let (replies, mut out) = ([b"+OK\r\n".to_vec(), b"-OOM\r\n".to_vec()], Vec::new());
        let range = ScanRange::default();
        merge_replies(Merge::Same, range, &replies, Proto::Resp2, &mut out);
        assert_eq!(out, b"-OOM (the command succeeded on other shards)\r\n");
    }

    #[test]
    fn scan_restarts_a_slot_that_has_moved() {
        let [source, target] = [1, 2].map(|byte| ScanRange {
            last_slot: 100,
            shard: ShardId([byte; 20]),
        });
        let within_slot = 5 << SLOT_BITS | 7;
        let cursor = source.cursor_for_client(format!("{within_slot}").as_bytes());
        let cursor = cursor.to_string().into_bytes();
        assert_eq!(source.cursor_for_node(&cursor), Some(within_slot));
        assert_eq!(target.cursor_for_node(&cursor), Some(7));
        assert_eq!(target.cursor_for_node(b"x"), None);
    }

    #[test]
    fn scan_does_not_skip_the_slots_of_other_shards() {
        // `b` is in slot 3300, and `a` in slot 15495.
        let first = |replies, expected| check_up_to(Merge::Scan, 4000, replies, expected);
        first(&["*2 $5 15496 *2 $1 b $1 a"], "*2 $4 4001 *1 $1 b");
        first(&["*2 $1 7 *0"], "*2 $1 7 *0");
        first(&["*2 $1 0 *0"], "*2 $4 4001 *0");
        check(Merge::Scan, &["*2 $1 0 *0"], "*2 $1 0 *0");
    }
}
