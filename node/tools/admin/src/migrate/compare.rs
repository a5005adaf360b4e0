//! Verifies that two servers have the same data, while writes are paused on the primary and the
//! replica has caught up.
//!
//! `DEBUG DIGEST` compares everything, but it blocks a server while it reads the whole dataset, and
//! many servers disable it. The fallback compares key counts and a sample of keys, and requires
//! that the replica has not rejected any command from its primary.

use super::config_check::modules;
use crate::common::facts::{Facts, Software};
use crate::common::peer::{Peer, PeerError};
use crate::common::screen::counted;
use holdfast_client::Reply;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Digests are used only for datasets up to this many keys and bytes, which take a second or two.
const DIGEST_KEYS_MAX: u64 = 200_000;
const DIGEST_BYTES_MAX: u64 = 256 << 20;

/// Timeout for each digest.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of keys to sample, and the time limit for sampling.
const SAMPLES: usize = 100;
const SAMPLING_MAX: Duration = Duration::from_secs(1);

/// Sampling continues for this much longer while it has compared fewer than this many values.
const OVERTIME_MAX: Duration = Duration::from_secs(3);
const SAMPLES_MIN: u64 = 10;

/// Time limit for finding the streams of one database.
const STREAM_SCAN_MAX: Duration = Duration::from_millis(100);

/// Limits on how much of a value is compared: string bytes, list elements and set members. Larger
/// sets and hashes are compared by size only.
const BYTES: &str = "9999";
const ELEMENTS: &str = "9";
const MEMBERS: i64 = 100;

const JSON_TYPE: &[u8] = b"ReJSON-RL";

/// Marks a difference that sampling found. It must not be retried, because the next sample may omit
/// the key.
pub const KEY_DIFFERS: &str = "differs in its value";

/// The result of a comparison, with a description of what was compared or what differs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Equal(String),
    Differs(String),
}

/// The part of [`compare`] that reads no individual key. Returns `None` if the counts are equal and
/// the digests are unavailable or inconclusive.
///
/// # Errors
/// Fails if a server does not respond.
pub fn compare_totals(
    peers: [&mut Peer; 2],
    facts: [&Facts; 2],
) -> Result<Option<Verdict>, PeerError> {
    let [a, b] = peers;
    let [of_a, of_b] = facts;
    if of_a.keys != of_b.keys {
        return Ok(Some(Verdict::Differs(counts(of_a, of_b))));
    }
    if let (Some(first), Some(second)) = (of_a.libraries, of_b.libraries)
        && first != second
    {
        return Ok(Some(Verdict::Differs(format!(
            "the number of function libraries is {first} at {} and {second} at {}",
            of_a.place, of_b.place
        ))));
    }
    let is_small = of_a.keys_total() <= DIGEST_KEYS_MAX
        && of_a.memory_bytes.max(of_b.memory_bytes) <= DIGEST_BYTES_MAX;
    if is_small
        && !facts.iter().any(|it| it.has_redis_field_expiry)
        && let Some(first) = digest(a)?
        && let Some(second) = digest(b)?
    {
        if first == second {
            let total = of_a.keys_total();
            return Ok(Some(Verdict::Equal(format!(
                "the digests of all keys ({total})"
            ))));
        }
        // The digests differ. That proves nothing if the two servers use different modules, which
        // may digest the same value differently or not at all. In that case, fall back to sampling.
        let [modules, others] = [modules(a)?, modules(b)?];
        if modules.is_empty() || others.is_empty() || modules == others {
            // Mention `PFCOUNT` as a possible false alarm. On a replica it caches the cardinality
            // inside the value, which changes only the replica's digest.
            return Ok(Some(Verdict::Differs(format!(
                "the digests are {first} and {second} (PFCOUNT on a replica also changes its \
                 digest)"
            ))));
        }
    }
    Ok(refused(of_b).map(Verdict::Differs))
}

/// Compares a primary and its replica. `facts` must be current, and in the same order as `peers`.
///
/// # Errors
/// Fails if a server does not respond.
pub fn compare(peers: [&mut Peer; 2], facts: [&Facts; 2]) -> Result<Verdict, PeerError> {
    let ([a, b], [of_a, _]) = (peers, facts);
    if let Some(verdict) = compare_totals([a, b], facts)? {
        return Ok(verdict);
    }
    let deadline = Instant::now() + SAMPLING_MAX;
    let mut compared = 0u64;
    for db in of_a.keys.keys() {
        let db = db.to_string();
        a.call(&["SELECT", db.as_str()])?;
        b.call(&["SELECT", db.as_str()])?;
        let count = SAMPLES.div_ceil(of_a.keys.len());
        let mut keys = sample(a, &[], count, deadline)?;
        // Redis replicates some of the trims that version 8.2 added incorrectly.
        if of_a.software == Software::Redis && of_a.release() >= (8, 2) {
            let until = deadline.min(Instant::now() + STREAM_SCAN_MAX);
            keys.extend(sample(
                a,
                &[b"TYPE", b"stream", b"COUNT", b"1000"],
                count,
                until,
            )?);
        }
        let mut seen = BTreeSet::new();
        for key in keys.into_iter().filter(|key| seen.insert(key.clone())) {
            let there = value(a, &key)?;
            // Re-read the key, so that one that expires during the comparison is not reported.
            if let Some(first) = &there
                && !value(b, &key)?.is_some_and(|second| is_same(first, &second))
                && there == value(a, &key)?
            {
                let key = String::from_utf8_lossy(&key);
                return Ok(Verdict::Differs(format!(
                    "the key '{key}' in database {db} {KEY_DIFFERS}"
                )));
            }
            // Of most module types, only the name was compared.
            compared += u64::from(there.is_some_and(|parts| parts.len() > 1));
            let overtime = OVERTIME_MAX * u32::from(compared < SAMPLES_MIN);
            if Instant::now() > deadline + overtime {
                break;
            }
        }
    }
    let total = of_a.keys_total();
    Ok(Verdict::Equal(format!(
        "the number of keys ({total}), and the values of {compared} of them"
    )))
}

/// Returns about `count` keys from the start of a scan. They are in hash order, and a
/// repeated run mostly gets the same ones.
fn sample(
    peer: &mut Peer,
    options: &[&[u8]],
    count: usize,
    deadline: Instant,
) -> Result<Vec<Vec<u8>>, PeerError> {
    let (mut keys, mut cursor) = (Vec::new(), b"0".to_vec());
    loop {
        let mut words = Vec::new();
        let scan = [&[b"SCAN".as_slice(), &cursor][..], options].concat();
        texts(&peer.call(&scan)?, &mut words);
        let mut words = words.into_iter();
        cursor = words.next().unwrap_or_default();
        keys.extend(words);
        if cursor == b"0" || keys.len() >= count || Instant::now() > deadline {
            return Ok(keys);
        }
    }
}

/// Returns an error message if the replica has rejected commands from its primary. It then lacks
/// those writes, which comparing a sample of keys could miss.
///
/// Redis 6.2 is exempt, because it is expected to reject one command: the one with which Holdfast
/// replicates a consumer group's read counter. That version has no such counter, so nothing is
/// lost.
pub fn refused(replica: &Facts) -> Option<String> {
    let lacks = replica.refused > 0 && replica.reads_copies();
    lacks.then(|| {
        format!(
            "{} has refused {} of its primary (see its log). Remove the cause, and copy again with \
             --replace. With --no-compare, clients move without those writes. If it has completed \
             a full sync since, run CONFIG RESETSTAT there",
            replica.place,
            counted(replica.refused, "command")
        )
    })
}

/// Returns the server's `DEBUG DIGEST`, or `None` if the command is refused.
fn digest(peer: &mut Peer) -> Result<Option<String>, PeerError> {
    match peer.call_within(&["DEBUG", "DIGEST"], DIGEST_TIMEOUT) {
        Ok(reply) => Ok(reply
            .as_bytes()
            .map(|digest| String::from_utf8_lossy(digest).into_owned())),
        Err(PeerError::Refused(_)) => Ok(None),
        Err(trouble) => Err(trouble),
    }
}

/// Describes the first database whose key counts differ.
fn counts(a: &Facts, b: &Facts) -> String {
    let count = |facts: &Facts, db: u32| facts.keys.get(&db).copied().unwrap_or(0);
    let mut all = a.keys.keys().chain(b.keys.keys()).copied();
    let db = all.find(|db| count(a, *db) != count(b, *db)).unwrap_or(0);
    format!(
        "database {db} has {} at {} and {} at {}",
        counted(count(a, db), "key"),
        a.place,
        count(b, db),
        b.place
    )
}

/// Returns a key's type, size and part of its value, in a canonical order. Returns `None` if the
/// key does not exist.
fn value(peer: &mut Peer, key: &[u8]) -> Result<Option<Vec<Vec<u8>>>, PeerError> {
    let kind = peer.call(&[b"TYPE".as_slice(), key])?;
    let kind = kind.as_bytes().unwrap_or_default().to_vec();
    let (size, part): (&[u8], &[&str]) = match kind.as_slice() {
        b"none" => return Ok(None),
        b"string" => (b"STRLEN", &["GETRANGE", "0", BYTES]),
        b"list" => (b"LLEN", &["LRANGE", "0", ELEMENTS]),
        b"zset" => (b"ZCARD", &["ZRANGE", "0", ELEMENTS, "WITHSCORES"]),
        b"stream" => (b"XLEN", &["XRANGE", "-", "+", "COUNT", ELEMENTS]),
        b"set" => (b"SCARD", &["SMEMBERS"]),
        b"hash" => (b"HLEN", &["HGETALL"]),
        JSON_TYPE => {
            let text = peer.call(&[b"JSON.GET".as_slice(), key])?;
            let text = text.as_bytes().unwrap_or_default().to_vec();
            return Ok(Some(vec![kind, text]));
        }
        // For other module types, compare only the type name.
        _ => return Ok(Some(vec![kind])),
    };
    let size = match peer.call(&[size, key])? {
        Reply::Int(size) => size,
        _ => 0,
    };
    let mut found = vec![kind, size.to_string().into_bytes()];
    if let [command, rest @ ..] = part
        && (!rest.is_empty() || size <= MEMBERS)
    {
        let mut args: Vec<&[u8]> = vec![command.as_bytes(), key];
        args.extend(rest.iter().map(|word| word.as_bytes()));
        let begin = found.len();
        texts(&peer.call(&args)?, &mut found);
        normalize(command, &mut found[begin..]);
    }
    Ok(Some(found))
}

/// Removes the differences between servers from the reply to `command`: the order of members and
/// fields, and the notation and last digits of scores.
fn normalize(command: &str, words: &mut [Vec<u8>]) {
    match command {
        "SMEMBERS" => words.sort_unstable(),
        "HGETALL" => words.as_chunks_mut::<2>().0.sort_unstable(),
        "ZRANGE" => {
            for [_, score] in words.as_chunks_mut().0 {
                if let Ok(value) = String::from_utf8_lossy(score).parse::<f64>() {
                    // Adding zero turns -0 into 0.
                    *score = format!("{:.12e}", value + 0.0).into_bytes();
                }
            }
        }
        _ => {}
    }
}

/// Compares two results of [`value`].
fn is_same(a: &[Vec<u8>], b: &[Vec<u8>]) -> bool {
    match (a, b) {
        ([kind, a], [other, b]) if kind == JSON_TYPE && other == JSON_TYPE => is_same_json(a, b),
        _ => a == b,
    }
}

/// Compares JSON texts, ignoring the notation and the last digits of floating-point numbers, which
/// RedisJSON parses inexactly.
fn is_same_json(a: &[u8], b: &[u8]) -> bool {
    let is_numeral = |byte: &u8| b"0123456789.eE+-".contains(byte);
    let [a, b] = [a, b].map(|text| text.chunk_by(|a, b| is_numeral(a) == is_numeral(b)));
    let float = |run: &[u8]| {
        let text = str::from_utf8(run).ok()?;
        text.parse::<f64>()
            .ok()
            .filter(|_| text.parse::<i128>().is_err())
    };
    let is_close = |(a, b): (f64, f64)| (a - b).abs() <= a.abs() * 1e-12;
    let (a, b): (Vec<_>, Vec<_>) = (a.collect(), b.collect());
    let (mut is_quoted, mut is_escaped) = (false, false);
    a.len() == b.len()
        && std::iter::zip(a, b).all(|(a, b)| {
            for &byte in a {
                is_quoted ^= byte == b'"' && !is_escaped;
                is_escaped = byte == b'\\' && !is_escaped;
            }
            a == b || !is_quoted && float(a).zip(float(b)).is_some_and(is_close)
        })
}

/// Appends all strings in a possibly nested reply to `out`.
pub fn texts(reply: &Reply, out: &mut Vec<Vec<u8>>) {
    match reply {
        Reply::Array(items) | Reply::Set(items) => items.iter().for_each(|item| texts(item, out)),
        reply => out.push(reply.as_bytes().unwrap_or_default().to_vec()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(port: u16, version: &str, more: &str) -> Facts {
        let info =
            format!("redis_version:{version}\r\nrole:master\r\ndb0:keys=1,expires=0\r\n{more}");
        let place = holdfast_client::Place {
            host: "10.0.0.1".to_owned(),
            port,
        };
        Facts::read(place, &info.into(), None).expect("facts")
    }

    #[test]
    fn the_database_that_differs_is_named() {
        let (a, b) = (
            facts(1, "7.0.0", "db3:keys=9,expires=0"),
            facts(2, "7.0.0", ""),
        );
        assert_eq!(
            counts(&a, &b),
            "database 3 has 9 keys at 10.0.0.1:1 and 0 at 10.0.0.1:2"
        );
    }

    #[test]
    fn values_and_scores_are_compared_with_their_names() {
        for (command, replies, is_equal) in [
            ("HGETALL", ["a 1 b 2", "b 2 a 1"], true),
            ("HGETALL", ["a 1 b 2", "a 2 b 1"], false),
            ("ZRANGE", ["a -0 b 0.1", "a 0 b 0.10000000000000001"], true),
            ("ZRANGE", ["a 1", "a 2"], false),
        ] {
            let [a, b] = replies.map(|reply| {
                let mut words: Vec<_> = reply.split(' ').map(Vec::from).collect();
                normalize(command, &mut words);
                words
            });
            assert_eq!(a == b, is_equal, "{replies:?}");
        }
    }

    #[test]
    fn json_numbers_are_compared_by_value() {
        let equal = |a: &str, b: &str| is_same_json(a.as_bytes(), b.as_bytes());
        assert!(equal("[19.99,0.000025]", "[19.990000000000002,2.5e-5]"));
        assert!(!equal(r#""\"1.10""#, r#""\"1.1""#));
        assert!(equal("9.109e-31", "9.109000000000001e-31"));
        assert!(!equal("12345678901234567", "12345678901234568"));
        assert!(equal("[0.24285714285714285]", "[0.24285714285714283]"));
        assert!(!equal("[0.25,1]", "[0.25,2]"));
        assert!(!equal(
            r#"{"a":"a long text, not a number"}"#,
            r#"{"a":""}"#
        ));
    }

    /// A replica that has rejected commands must fail the comparison, because a rejected command
    /// may have affected any key.
    #[test]
    fn replica_with_rejected_commands_fails_comparison() {
        for (version, count, is_copy) in
            [("7.0.0", 0, true), ("7.0.0", 3, false), ("6.2.7", 3, true)]
        {
            let more = format!("unexpected_error_replies:{count}");
            let refused = refused(&facts(1, version, &more));
            assert_eq!(refused.is_none(), is_copy, "{version} {count}: {refused:?}");
        }
    }
}
