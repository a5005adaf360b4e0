//! Detects the commands that would see only some keys, although their client is connected to a
//! proxy, which presents the cluster as one server.

use crate::connection::ConnId;
use crate::core::Core;
use crate::core::routing::Open;
use crate::table::{Entry, Run};
use holdfast_engine::policy::{AtProxy, Merge};
use holdfast_engine::{Group, key_slot};
use holdfast_ids::SLOTS;

/// Returns `None` unless a command works on all keys, and otherwise the only slot that it concerns,
/// if there is one.
fn scope(entry: &Entry, argv: &[&[u8]]) -> Option<Option<u16>> {
    let pattern = match entry.spec.at_proxy {
        _ if !matches!(entry.run, Run::Data(_)) => return None,
        AtProxy::AllShards(Merge::Concat) if entry.spec.group != Group::Module => argv.get(1),
        AtProxy::AllShards(Merge::Scan) => {
            let mut options = argv[2..].chunks(2);
            let last = options.rfind(|it| it[0].eq_ignore_ascii_case(b"match"));
            last.and_then(|it| it.get(1))
        }
        AtProxy::AllShards(_) | AtProxy::SingleShard => None,
        AtProxy::Local | AtProxy::Refused | AtProxy::Forward | AtProxy::Split(_) => return None,
    };
    Some(pattern.and_then(|it| slot_of_matches(it)))
}

/// Returns whether a command for all keys would miss those that this shard has moved with
/// `MIGRATE`. Their target does not list them until it owns the slot.
pub(crate) fn misses_migrating_keys(core: &Core, entry: &Entry, argv: &[&[u8]]) -> bool {
    let mut leaving = (core.shard.served.all_open()).filter(|(_, way)| *way != Open::In);
    entry.spec.at_proxy != AtProxy::AllShards(Merge::AnyValue)
        && scope(entry, argv)
            .is_some_and(|only| leaving.any(|it| only.is_none_or(|slot| slot == it.0)))
}

/// Returns whether a command that a script of `caller` calls would miss the keys of other shards.
pub(super) fn misses_shards(core: &Core, caller: ConnId, entry: &Entry, argv: &[&[u8]]) -> bool {
    let Some(only) = scope(entry, argv) else {
        return false;
    };
    let client = core.conns.get(caller).and_then(|c| c.forwarded_client());
    let is_proxied = core.settings.mode.is_cluster() && client.is_some_and(|it| it.is_proxied);
    let owned = core.shard.served.owned().filter(|_| is_proxied);
    owned.is_some_and(|owned| match only {
        _ if misses_migrating_keys(core, entry, argv) => true,
        Some(slot) => !owned.contains(slot),
        None => owned.len() < usize::from(SLOTS),
    })
}

/// Returns the slot of all keys that match `pattern`, if no wildcard can affect it.
fn slot_of_matches(pattern: &[u8]) -> Option<u16> {
    let literal = pattern.split(|byte| b"*?[\\".contains(byte)).next()?;
    let mut after_brace = literal.iter().skip_while(|byte| **byte != b'{').skip(1);
    let has_tag = after_brace.position(|byte| *byte == b'}') > Some(0);
    (has_tag || literal == pattern).then(|| key_slot(literal))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_literal_tag_or_key_fixes_the_slot() {
        for pattern in ["a", "{a}*", "x{a}[12]"] {
            assert_eq!(slot_of_matches(pattern.as_bytes()), Some(key_slot(b"a")));
        }
        for pattern in ["*", "a*", "{a*}", "*{a}", "{}{a}*", "a}*"] {
            assert_eq!(slot_of_matches(pattern.as_bytes()), None, "{pattern}");
        }
    }
}
