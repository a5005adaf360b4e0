//! Formats the shell commands that undo the writes that a search has found.

use super::search::{Hit, Search};
use super::sources::Source;
use holdfast_archive::Location;

/// A command without keys reaches each shard separately. Occurrences on different shards count as
/// one if they are at most this far apart.
const SPREAD_MS_MAX: u64 = 300_000;

/// Commands that can be undone without overwriting any key.
const DELETIONS: [&[u8]; 4] = [b"FLUSHALL", b"FLUSHDB", b"DEL", b"UNLINK"];

/// Returns the lines to print after the hits.
pub fn advice(search: &Search, source: &Source) -> Vec<String> {
    let [firsts, mut lasts] =
        [0, 1].map(|at| Vec::from_iter(search.bounds.values().map(|it| &*it[at])));
    let Some(&last) = lasts.iter().max() else {
        return Vec::new();
    };
    lasts.retain(|it| match last.is_keyless() {
        true => it.words[0] == last.words[0] && last.time_ms - it.time_ms <= SPREAD_MS_MAX,
        false => *it == last,
    });
    let name = last.words[0].escape_ascii();
    if let Some(hit) = lasts.iter().find(|it| !it.can_be_undone) {
        return vec![format!(
            "\nThe last {name} cannot be undone from this log, because shard {} no longer has an \
             earlier snapshot. Use a backup.",
            hit.position.shard
        )];
    }
    let given = &search.query.patterns;
    let mut patterns = given.0.clone();
    if let Some(keys) = last.keys.as_ref().filter(|keys| !keys.is_empty()) {
        // An argument of a program cannot contain a NUL byte.
        if keys.iter().all(|key| !key.contains(&0)) {
            patterns = keys
                .iter()
                .filter(|key| given.select(key))
                .map(|key| literal_pattern(key))
                .collect();
        }
    }
    let replaces = !patterns.is_empty() && !DELETIONS.contains(&&last.words[0][..]);
    let mut lines = vec![format!("\nTo undo the last {name}:\n")];
    lines.extend(commands(source, &lasts, &patterns, replaces));
    if firsts != lasts && firsts.iter().all(|it| it.can_be_undone) {
        lines.push(
            "\nTo go back before the first match instead (--since narrows the search):\n".into(),
        );
        lines.extend(commands(source, &firsts, &given.0, false));
    }
    lines.push(
        "\nA restore deletes no keys, and overwrites existing ones only with --replace.".into(),
    );
    if let Source::Nodes { observer, .. } = source {
        lines
            .push("Take the backup now, because the nodes keep their history only briefly.".into());
        if observer.login().password.is_some() || observer.login().tls.is_some() {
            lines.push("Add your login and TLS options to both commands.".into());
        }
    }
    lines
}

fn commands(source: &Source, hits: &[&Hit], patterns: &[Vec<u8>], replaces: bool) -> Vec<String> {
    let quote = |text: &dyn ToString| quoted(text.to_string().as_bytes());
    let mut lines = Vec::new();
    let mut restore = match source {
        Source::Archive(location) => {
            format!("    holdfast restore {} --to HOST:PORT", quote(location))
        }
        Source::Nodes { seed, .. } => {
            let (dir, place) = (format!("undo-{}", hits[0].time_ms), quote(seed));
            lines.push(format!(
                "    holdfast backup {dir} --from {place} --history"
            ));
            format!("    holdfast restore {dir} --to {place}")
        }
    };
    if let Source::Archive(Location::S3 { options, .. }) = source {
        restore.extend(
            options
                .endpoint
                .iter()
                .map(|url| format!(" --s3-endpoint {}", quote(url))),
        );
        restore.extend(
            options
                .instance_credentials
                .then_some(" --s3-instance-credentials"),
        );
    }
    restore.extend(patterns.iter().map(|it| format!(" --match {}", quoted(it))));
    restore.extend(replaces.then_some(" --replace"));
    restore.extend(
        hits.iter()
            .map(|it| format!(" \\\n        --before {}", it.position)),
    );
    lines.push(restore);
    lines
}

/// Returns the pattern that matches only `key`.
fn literal_pattern(key: &[u8]) -> Vec<u8> {
    let escape = |byte: &u8| {
        b"*?[\\"
            .contains(byte)
            .then_some(b'\\')
            .into_iter()
            .chain([*byte])
    };
    key.iter().flat_map(escape).collect()
}

/// Quotes a word for the shell. Clients choose key names, so no byte may keep a special meaning.
fn quoted(word: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_./:".contains(byte);
    let text = String::from_utf8_lossy(word);
    if !word.is_empty() && word.iter().all(is_plain) {
        text.into_owned()
    } else if word.iter().all(|byte| matches!(byte, b' '..=b'~')) {
        format!("'{}'", text.replace('\'', r"'\''"))
    } else {
        let escaped: String = word.iter().map(|byte| format!("\\x{byte:02x}")).collect();
        format!("$'{escaped}'")
    }
}

#[cfg(test)]
mod tests {
    use super::super::search::{Cursor, Query};
    use super::*;
    use holdfast_feed::{Body, Position, Record, ShardSlots, Tag};
    use holdfast_ids::ShardId;

    /// Searches one log per shard, whose records are `(index and seconds, command)`. Each log has a
    /// snapshot at index 1. Returns the advice with the positions as `SHARD@INDEX`.
    fn advise(command: &str, logs: &[&[(u64, &str)]]) -> String {
        let mut search = Search::new(Query {
            command: command.into(),
            patterns: Default::default(),
            since_ms: 0,
            limit: 1,
        });
        for (id, log) in (1..).zip(logs) {
            let shard = ShardId([id; 20]);
            let snapshot = Position::after(shard, 1, Tag(0));
            let mut cursor = Cursor::new(shard, &ShardSlots::new(shard), Some(snapshot));
            for &(index, line) in *log {
                let mut effects = Vec::new();
                holdfast_resp::write::command(&mut effects, &Vec::from_iter(line.split(' ')));
                let record = Record {
                    index,
                    tag: Tag(0),
                    time_ms: Some(index * 1000),
                    body: Body::Effects(effects.into()),
                    causes: Default::default(),
                };
                search.add(&mut cursor, &record).unwrap();
            }
        }
        let text = advice(&search, &Source::Archive(Location::Directory("a".into()))).join("\n");
        let words = text
            .split_whitespace()
            .filter(|it| !["\\", "--before"].contains(it));
        let short = |word: &str| match word.parse::<Position>() {
            Ok(it) => format!("{}@{}", it.shard.0[0], it.index),
            Err(_) => word.to_owned(),
        };
        Vec::from_iter(words.map(short)).join(" ")
    }

    #[test]
    fn a_flush_is_undone_on_each_shard_that_received_it() {
        let text = advise(
            "flush*",
            &[
                &[
                    (2, "FLUSHALL"),
                    (3, "SET a 1"),
                    (900, "FLUSHALL"),
                    (902, "FLUSHALL"),
                ],
                &[(901, "flushall")],
                &[(2, "FLUSHALL")],
            ],
        );
        assert!(text.contains("HOST:PORT 1@900 2@901 To go back"), "{text}");
        assert!(text.contains("HOST:PORT 1@2 2@901 3@2 A restore"), "{text}");
    }

    #[test]
    fn a_write_is_undone_only_for_its_keys() {
        let text = advise("*", &[&[(2, "SET a 1")], &[(3, "MSET it's* 1 \n 2")]]);
        let expected = r"--match 'it'\''s\*' --match $'\x0a' --replace 2@3 To go back";
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn a_write_before_the_oldest_snapshot_cannot_be_undone() {
        let text = advise("FLUSHALL", &[&[(1, "FLUSHALL")], &[(2, "FLUSHALL")]]);
        assert!(
            text.contains("cannot be undone") && !text.contains("holdfast"),
            "{text}"
        );
    }
}
