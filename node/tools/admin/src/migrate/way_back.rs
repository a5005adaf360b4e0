//! Preserves the state that Holdfast's replication does not carry to Redis or Valkey by default.

use crate::common::facts::Software;
use crate::common::peer::{Peer, PeerError};
use holdfast_client::Reply;

const STREAM_DIRECTIVE: &str = "stream-redis-replication";

/// If `old` is Redis 8.8, makes `new` replicate idempotent producers and released stream entries in
/// that version's form. Returns a note for the user if this changes the setting.
pub fn keep_stream_state(old: &mut Peer, new: &mut Peer) -> Result<Option<String>, PeerError> {
    let facts = old.facts()?;
    let is_redis8 = facts.software == Software::Redis && facts.release() >= (8, 8);
    if !is_redis8 || new.directive(STREAM_DIRECTIVE)?.as_deref() != Some("no") {
        return Ok(None);
    }
    new.call(&["CONFIG", "SET", STREAM_DIRECTIVE, "yes"])?;
    Ok(Some(format!(
        "Set '{STREAM_DIRECTIVE} yes' on {} for the way back. Turn it off before Valkey or an \
         older Redis replicates from there.",
        new.place
    )))
}

type Command = Vec<Vec<u8>>;

/// The commands that define a Holdfast server's search indexes, by database.
#[derive(Default)]
pub struct Indexes(Vec<(String, Vec<Command>)>);

fn items(reply: &Reply) -> &[Reply] {
    match reply {
        Reply::Array(items) | Reply::Set(items) => items,
        _ => &[],
    }
}

fn words(reply: &Reply) -> Command {
    items(reply)
        .iter()
        .filter_map(Reply::as_bytes)
        .map(<[u8]>::to_vec)
        .collect()
}

/// Formats a command for `valkey-cli`.
fn quoted(command: &Command) -> String {
    let words = command
        .iter()
        .map(|word| format!("\"{}\"", word.escape_ascii()));
    words.collect::<Vec<_>>().join(" ")
}

impl Indexes {
    /// Returns nothing if `target` is Holdfast, which receives definitions by replication.
    pub fn read(server: &mut Peer, target: &mut Peer) -> Result<Indexes, PeerError> {
        let mut indexes = Indexes::default();
        if target.facts()?.software == Software::Holdfast {
            return Ok(indexes);
        }
        let facts = server.facts()?;
        let count = server
            .info(&["INFO", "search"])?
            .number("search_number_of_indexes");
        let has_indexes = count.is_some_and(|count| count > 0);
        // Database 0 may have dictionaries even without an index. It comes last, to stay selected.
        for db in (0..facts.databases.filter(|_| has_indexes).unwrap_or(1)).rev() {
            let db = db.to_string();
            server.call(&["SELECT", &db])?;
            let reply = match server.call(&["FT._EXPORT"]) {
                Err(PeerError::Refused(_)) if !has_indexes => break,
                reply => reply?,
            };
            if !items(&reply).is_empty() {
                indexes
                    .0
                    .push((db, items(&reply).iter().map(words).collect()));
            }
        }
        Ok(indexes)
    }

    /// Defines the indexes on the target, now a primary. Returns notes for the user, which
    /// include each command that it rejects.
    pub fn recreate(&self, server: &mut Peer) -> Result<Vec<String>, PeerError> {
        let mut notes = Vec::new();
        if self.0.is_empty() {
            return Ok(notes);
        }
        let facts = server.facts()?;
        let place = &facts.place;
        for (db, commands) in &self.0 {
            server.call(&["SELECT", db])?;
            let mut kept = match server.call(&["FT._LIST"]) {
                Err(PeerError::Refused(_)) => Vec::new(),
                reply => words(&reply?),
            };
            // The server rejects replicated changes of definitions, so its own may be stale.
            if facts.refused > 0 {
                for name in kept.drain(..) {
                    server.call(&[b"FT.DROPINDEX".as_slice(), &name])?;
                }
            }
            for command in commands {
                let [verb, name, ..] = &command[..] else {
                    continue;
                };
                if (verb == b"FT.CREATE" || verb == b"FT.ALTER") && kept.contains(name) {
                    continue;
                }
                match server.call(command) {
                    Ok(_) if verb == b"FT.CREATE" => notes.push(format!(
                        "{place} rebuilds the index '{}'. Until then, queries miss documents.",
                        name.escape_ascii()
                    )),
                    Ok(_) => {}
                    Err(PeerError::Refused(reason)) => notes.push(format!(
                        "Warning: {place} rejects this definition in database {db} ({reason}): {}",
                        quoted(command)
                    )),
                    Err(silent) => return Err(silent),
                }
            }
        }
        Ok(notes)
    }
}
