//! Client-side caching commands: `CLIENT TRACKING`, `CACHING`, `TRACKINGINFO` and `GETREDIR`.

use crate::connection::ConnId;
use crate::connection::tracking::{ClientTracking, redirection};
use crate::core::Core;
use crate::executor::Executor;
use crate::rows::*;
use crate::texts::NOT_AN_INTEGER;
use holdfast_ids::ShardRole;
use holdfast_resp::quoting::excerpt;
use holdfast_resp::{parse_i64, write};
use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::ops::Bound;

/// Looks up a connection by its `CLIENT ID`.
fn connection_of(ex: &Executor, client: i64) -> Option<ConnId> {
    let mut all = ex.core.conns.iter();
    all.find(|c| c.id as i64 == client).map(|c| c.conn)
}

/// Parses the options after `ON` or `OFF`. Also returns the prefixes, in argument order.
fn parse<'a>(
    ex: &Executor,
    options: &[&'a [u8]],
) -> Result<(ClientTracking, Vec<&'a [u8]>), &'static str> {
    let mut wanted = ClientTracking::default();
    let mut bcast = false;
    let mut prefixes = Vec::new();
    let mut options = options.iter();
    while let Some(option) = options.next() {
        match option.to_ascii_lowercase().as_slice() {
            b"redirect" if !options.as_slice().is_empty() => {
                if wanted.redirect.is_some() {
                    return Err("ERR A client can only redirect to a single other client");
                }
                let client = options
                    .next()
                    .and_then(|n| parse_i64(n))
                    .ok_or(NOT_AN_INTEGER)?;
                let other = connection_of(ex, client)
                    .ok_or("ERR The client ID you want redirect to does not exist")?;
                wanted.redirect = Some((client as u64, other));
            }
            b"prefix" if !options.as_slice().is_empty() => prefixes.extend(options.next()),
            b"bcast" => bcast = true,
            b"optin" => wanted.optin = true,
            b"optout" => wanted.optout = true,
            b"noloop" => wanted.noloop = true,
            _ => return Err("ERR syntax error"),
        }
    }
    wanted.prefixes = bcast.then(BTreeSet::new);
    Ok((wanted, prefixes))
}

/// Returns whether this node is a witness of a durable server: a Raft voter that stores the log but
/// no keys. A witness never sees key changes, so it invalidates each key right after it was read.
pub(crate) fn is_witness(core: &Core) -> bool {
    let routing = core.shard.routing.as_deref();
    core.settings.mode.is_durable_server()
        && !core.settings.is_proxy
        && routing.is_some_and(|routing| routing.role == ShardRole::Witness)
}

/// Returns a member of `among` that is a prefix of `prefix` or vice versa. Such an overlap could
/// invalidate a key twice.
///
/// The members of `among` do not overlap each other, so only the two sorted neighbors of `prefix`
/// need to be checked.
fn overlapping<'a, P: Ord + Borrow<[u8]>>(among: &'a BTreeSet<P>, prefix: &[u8]) -> Option<&'a P> {
    let upto = (Bound::Unbounded, Bound::Included(prefix));
    let behind = (Bound::Excluded(prefix), Bound::Unbounded);
    let before = among.range::<[u8], _>(upto).next_back();
    let next = among.range::<[u8], _>(behind).next();
    before
        .filter(|other| prefix.starts_with((*other).borrow()))
        .or_else(|| next.filter(|other| (*other).borrow().starts_with(prefix)))
}

/// Checks that the requested options are consistent with each other and with the client's current
/// tracking state.
fn check(
    before: Option<&ClientTracking>,
    wanted: &ClientTracking,
    prefixes: &[&[u8]],
) -> Result<(), String> {
    if !wanted.is_bcast() && !prefixes.is_empty() {
        return Err("ERR PREFIX option requires BCAST mode to be enabled".into());
    }
    if before.is_some_and(|b| b.is_bcast() != wanted.is_bcast()) {
        return Err("ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it with a different mode.".into());
    }
    if wanted.is_bcast() && (wanted.optin || wanted.optout) {
        return Err("ERR OPTIN and OPTOUT are not compatible with BCAST".into());
    }
    if wanted.optin && wanted.optout {
        return Err("ERR You can't specify both OPTIN mode and OPTOUT mode".into());
    }
    if before.is_some_and(|b| wanted.optin && b.optout || wanted.optout && b.optin) {
        return Err("ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling it with a different mode.".into());
    }
    let text = |bytes: &[u8]| excerpt(bytes).into_owned();
    let existing = before.and_then(|b| b.prefixes.as_ref());
    let mut provided: BTreeSet<&[u8]> = BTreeSet::new();
    for prefix in prefixes {
        if let Some(other) = existing.and_then(|existing| overlapping(existing, prefix)) {
            return Err(format!(
                "ERR Prefix '{}' overlaps with an existing prefix '{}'. Prefixes for a single client must not overlap.",
                text(prefix),
                text(other)
            ));
        }
        if let Some(other) = overlapping(&provided, prefix) {
            return Err(format!(
                "ERR Prefix '{}' overlaps with another provided prefix '{}'. Prefixes for a single client must not overlap.",
                text(other),
                text(prefix)
            ));
        }
        provided.insert(prefix);
    }
    Ok(())
}

fn client_tracking(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let (mut wanted, prefixes) = match parse(ex, &argv[3..]) {
        Ok(parsed) => parsed,
        Err(text) => return ex.core.reply_error(id, text),
    };
    if argv[2].eq_ignore_ascii_case(b"on") {
        // A redirected invalidation could be processed before the reply that it concerns.
        if is_witness(&ex.core) && (wanted.is_bcast() || wanted.redirect.is_some()) {
            let text = "ERR A witness does not see key changes. Connect to a data node";
            return ex.core.reply_error(id, text);
        }
        if let Err(text) = check(ex.core.conns[id].tracking.as_deref(), &wanted, &prefixes) {
            return ex.core.reply_error(id, &text);
        }
        if let Some(set) = &mut wanted.prefixes {
            match prefixes.as_slice() {
                // The empty prefix matches all keys.
                [] => drop(set.insert(Box::default())),
                some => set.extend(some.iter().map(|p| Box::from(*p))),
            }
        }
        ex.caching.start(&mut ex.core, id, wanted);
    } else if argv[2].eq_ignore_ascii_case(b"off") {
        ex.caching.stop(&mut ex.core, id);
    } else {
        return ex.core.reply_error(id, "ERR syntax error");
    }
    write::ok(ex.core.out(id));
}

fn client_caching(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    let Some(tracking) = &mut ex.core.conns[id].tracking else {
        return ex.core.reply_error(
            id,
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
        );
    };
    let error = match argv[2].to_ascii_lowercase().as_slice() {
        b"yes" if tracking.optin => None,
        b"yes" => {
            Some("ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.")
        }
        b"no" if tracking.optout => None,
        b"no" => {
            Some("ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.")
        }
        _ => Some("ERR syntax error"),
    };
    if let Some(text) = error {
        return ex.core.reply_error(id, text);
    }
    tracking.caching = true;
    write::ok(ex.core.out(id));
}

fn client_getredir(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    let c = &mut ex.core.conns[id];
    write::int(&mut c.out.buf, redirection(c.tracking.as_deref()));
}

fn client_trackinginfo(ex: &mut Executor, id: ConnId, _: &[&[u8]]) {
    reply_bounded(ex, id, |ex, out, proto| {
        let tracking = ex.core.conns[id].tracking.as_deref();
        let words: Vec<&str> = match tracking {
            None => vec!["off"],
            Some(t) => [
                (true, "on"),
                (t.is_bcast(), "bcast"),
                (t.optin, "optin"),
                (t.optin && t.caching, "caching-yes"),
                (t.optout, "optout"),
                (t.optout && t.caching, "caching-no"),
                (t.noloop, "noloop"),
                (t.broken, "broken_redirect"),
            ]
            .into_iter()
            .filter_map(|(is_so, word)| is_so.then_some(word))
            .collect(),
        };
        out.map(proto, 3);
        out.bulk(b"flags");
        out.set(proto, words.len());
        for word in words {
            out.bulk(word.as_bytes());
        }
        out.bulk(b"redirect");
        out.int(redirection(tracking));
        out.bulk(b"prefixes");
        let prefixes = tracking.and_then(|t| t.prefixes.as_ref());
        out.array(prefixes.map_or(0, BTreeSet::len));
        for prefix in prefixes.into_iter().flatten() {
            out.bulk(prefix);
        }
    });
}

pub(crate) const TRACKING: Row = Row::command("tracking", -3, client_tracking)
    .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
    // Invalidations would be missed during a delay.
    .in_transaction(InTransaction::Refused)
    .flags("noscript loading stale")
    .args(
        "(ON | OFF)<status> [REDIRECT=client-id:int] [PREFIX=prefix...+] [BCAST<BCAST>] \
         [OPTIN<OPTIN>] [OPTOUT<OPTOUT>] [NOLOOP<NOLOOP>]",
    )
    .docs("6.0.0", "O(1)")
    .summary("Notifies this client when keys it has read change.");

pub(crate) const CACHING: Row = Row::command("caching", 3, client_caching)
    .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
    // Invalidations would be missed during a delay.
    .in_transaction(InTransaction::Refused)
    .flags("noscript loading stale allow_busy")
    .args("(YES | NO)<mode>")
    .docs("6.0.0", "O(1)")
    .summary("Controls whether the keys of the next command are tracked.");

pub(crate) const TRACKINGINFO: Row = Row::command("trackinginfo", 2, client_trackinginfo)
    .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
    .flags("noscript loading stale")
    .docs("6.2.0", "O(1)")
    .summary("Describes how this connection tracks keys.");

pub(crate) const GETREDIR: Row = Row::command("getredir", 2, client_getredir)
    .policy(Runs::Local, AtProxy::Local, Repeat::NotForwarded)
    .flags("noscript loading stale allow_busy")
    .docs("6.0.0", "O(1)")
    .summary("Returns the client that receives this connection's invalidations.");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_prefixes_are_found_among_many() {
        let among: BTreeSet<&[u8]> = [&b"a:1"[..], b"a:2:", b"a:3", b"b"].into();
        for (prefix, other) in [
            ("a:2:x", Some("a:2:")),
            ("a:2", Some("a:2:")),
            ("a:3", Some("a:3")),
            ("a:20", None),
            ("a:", Some("a:1")),
            ("bb", Some("b")),
            ("", Some("a:1")),
            ("c", None),
        ] {
            let found = overlapping(&among, prefix.as_bytes()).copied();
            assert_eq!(found, other.map(str::as_bytes), "{prefix}");
        }
        let all: BTreeSet<&[u8]> = [&b""[..]].into();
        assert!(overlapping(&all, b"x").is_some());
    }
}
