//! Whether two copies are equal, asked while writes wait at the one and the other has all of them.
//!
//! `DEBUG DIGEST` compares everything. It holds a server up for as long as it reads all data, and
//! many servers refuse it. Otherwise the numbers of keys are compared, and some keys. Then the
//! replica must not have refused any of its primary's commands.

use super::baggage::modules;
use crate::common::facts::Facts;
use crate::common::peer::{Peer, Trouble};
use holdfast_client::Reply;
use std::time::{Duration, Instant};

/// Digests are made of at most so many keys and bytes, which takes a second or two.
const DIGEST_KEYS_MAX: u64 = 200_000;
const DIGEST_BYTES_MAX: u64 = 256 << 20;

/// How long either digest may take.
const DIGEST_PATIENCE: Duration = Duration::from_secs(5);

/// How many keys are compared, and how long at most.
const SAMPLES: usize = 100;
const SAMPLING_MAX: Duration = Duration::from_secs(1);

/// Bytes of a string, elements of a list, and members of a set that are compared. Larger sets and
/// hashes are compared by their sizes.
const BYTES: &str = "9999";
const ELEMENTS: &str = "9";
const MEMBERS: i64 = 100;

/// What was compared, or what differs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Equal(String),
    Differs(String),
}

/// Compares. `facts` are of now, of either server.
///
/// # Errors
/// A server did not answer.
pub fn compare(peers: [&mut Peer; 2], facts: [&Facts; 2]) -> Result<Verdict, Trouble> {
    let [a, b] = peers;
    let [of_a, of_b] = facts;
    if of_a.keys != of_b.keys {
        return Ok(Verdict::Differs(counts(of_a, of_b)));
    }
    if let (Some(first), Some(second)) = (of_a.libraries, of_b.libraries)
        && first != second
    {
        return Ok(Verdict::Differs(format!(
            "there are {first} function libraries at {} and {second} at {}",
            of_a.place, of_b.place
        )));
    }
    let is_small = of_a.keys_total() <= DIGEST_KEYS_MAX
        && of_a.memory_bytes.max(of_b.memory_bytes) <= DIGEST_BYTES_MAX;
    if is_small
        && let Some(first) = digest(a)?
        && let Some(second) = digest(b)?
    {
        if first == second {
            let total = of_a.keys_total();
            return Ok(Verdict::Equal(format!("the digests of all {total} keys")));
        }
        // Each module has a digest of its own for the same value, or none.
        let [modules, others] = [modules(a)?, modules(b)?];
        if modules.is_empty() || others.is_empty() || modules == others {
            // A replica keeps what it has counted in the string, for itself.
            return Ok(Verdict::Differs(format!(
                "the digests are {first} and {second} (PFCOUNT at a replica changes its own, too)"
            )));
        }
    }
    if let Some(refused) = refused(of_b) {
        return Ok(Verdict::Differs(refused));
    }
    let deadline = Instant::now() + SAMPLING_MAX;
    let mut compared = 0u64;
    for db in of_a.keys.keys() {
        let db = db.to_string();
        a.call(&["SELECT", db.as_str()])?;
        b.call(&["SELECT", db.as_str()])?;
        for _ in 0..SAMPLES.div_ceil(of_a.keys.len()) {
            // Some versions of Redis never answer this while writes wait, unless they are replicas.
            let Reply::Bulk(key) = b.call(&["RANDOMKEY"])? else {
                break;
            };
            let there = value(a, &key)?;
            // A key whose time passes meanwhile is no difference.
            if there != value(b, &key)? && there.is_some() && there == value(a, &key)? {
                let key = String::from_utf8_lossy(&key);
                return Ok(Verdict::Differs(format!(
                    "the key '{key}' in database {db} differs"
                )));
            }
            compared += 1;
            if Instant::now() > deadline {
                break;
            }
        }
    }
    // Some may have been drawn twice.
    let (total, drawn) = (of_a.keys_total(), compared.min(of_a.keys_total()));
    Ok(Verdict::Equal(format!(
        "the number of keys ({total}), and the values of {drawn} of them"
    )))
}

/// What a replica lacks although some of its keys are right, if it says so.
///
/// Redis 6.2 does not know how Holdfast says how much a group has read, and needs nothing of that.
fn refused(replica: &Facts) -> Option<String> {
    let lacks = replica.refused > 0 && replica.reads_copies();
    lacks.then(|| {
        format!(
            "{} has refused {} commands of its primary, as its log says. With --no-compare clients \
             move without what these have written. If it has got a new copy since, say CONFIG \
             RESETSTAT there",
            replica.place, replica.refused
        )
    })
}

/// `None`: the server refuses it.
fn digest(peer: &mut Peer) -> Result<Option<String>, Trouble> {
    match peer.call_within(&["DEBUG", "DIGEST"], DIGEST_PATIENCE) {
        Ok(reply) => Ok(reply
            .as_bytes()
            .map(|digest| String::from_utf8_lossy(digest).into_owned())),
        Err(Trouble::Refused(_)) => Ok(None),
        Err(trouble) => Err(trouble),
    }
}

/// The database whose numbers of keys differ.
fn counts(a: &Facts, b: &Facts) -> String {
    let count = |facts: &Facts, db: u32| facts.keys.get(&db).copied().unwrap_or(0);
    let mut all = a.keys.keys().chain(b.keys.keys()).copied();
    let db = all.find(|db| count(a, *db) != count(b, *db)).unwrap_or(0);
    format!(
        "database {db} has {} keys at {} and {} at {}",
        count(a, db),
        a.place,
        count(b, db),
        b.place
    )
}

/// The type, the size and a part of a value, in an order that both servers have. `None`: there is
/// no such key.
fn value(peer: &mut Peer, key: &[u8]) -> Result<Option<Vec<Vec<u8>>>, Trouble> {
    let kind = peer.call(&[b"TYPE".as_slice(), key])?;
    let kind = kind.as_bytes().unwrap_or_default().to_vec();
    let (size, part): (&[u8], &[&str]) = match kind.as_slice() {
        b"none" => return Ok(None),
        b"string" => (b"STRLEN", &["GETRANGE", "0", BYTES]),
        b"list" => (b"LLEN", &["LRANGE", "0", ELEMENTS]),
        b"zset" => (b"ZCARD", &["ZRANGE", "0", ELEMENTS]),
        b"stream" => (b"XLEN", &["XRANGE", "-", "+", "COUNT", ELEMENTS]),
        b"set" => (b"SCARD", &["SMEMBERS"]),
        b"hash" => (b"HLEN", &["HGETALL"]),
        // A document.
        b"ReJSON-RL" => {
            let text = peer.call(&[b"JSON.GET".as_slice(), key])?;
            let text = without_long_numbers(text.as_bytes().unwrap_or_default());
            return Ok(Some(vec![kind, text]));
        }
        // Another module's.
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
        if rest.is_empty() {
            found[begin..].sort_unstable();
        }
    }
    Ok(Some(found))
}

/// RedisJSON reads numbers of 16 and 17 digits inexactly.
fn without_long_numbers(json: &[u8]) -> Vec<u8> {
    let is_numeral = |byte: u8| byte.is_ascii_digit() || byte == b'.';
    let runs = json.chunk_by(|a, b| is_numeral(*a) == is_numeral(*b));
    let is_short = |run: &&[u8]| run.len() < 16 || !is_numeral(run[0]);
    runs.filter(is_short).flatten().copied().collect()
}

/// All texts in a reply.
fn texts(reply: &Reply, out: &mut Vec<Vec<u8>>) {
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
    fn only_the_last_digits_of_long_numbers_are_passed_over() {
        let equal = |a: &str, b: &str| {
            without_long_numbers(a.as_bytes()) == without_long_numbers(b.as_bytes())
        };
        assert!(equal("[0.24285714285714285]", "[0.24285714285714283]"));
        assert!(!equal("[0.25,1]", "[0.25,2]"));
        assert!(!equal(
            r#"{"a":"a long text, not a number"}"#,
            r#"{"a":""}"#
        ));
    }

    /// What it lacks may be in any of its keys.
    #[test]
    fn a_replica_that_has_refused_commands_is_no_copy() {
        for (version, count, is_copy) in
            [("7.0.0", 0, true), ("7.0.0", 3, false), ("6.2.7", 3, true)]
        {
            let more = format!("unexpected_error_replies:{count}");
            let refused = refused(&facts(1, version, &more));
            assert_eq!(refused.is_none(), is_copy, "{version} {count}: {refused:?}");
        }
    }
}
