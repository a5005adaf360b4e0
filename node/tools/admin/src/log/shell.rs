//! Formats a restore as shell commands.

use super::search::{Hit, Point, Search};
use super::sources::Source;
use holdfast_archive::{Location, format_time};
use holdfast_feed::Position;

/// The options of a suggested restore. It never has `--replace`: the log does not show whether the
/// later writes that this would discard are wanted.
#[derive(Default)]
pub struct Restore {
    pub patterns: Vec<Vec<u8>>,
    pub db: Option<u16>,
    /// Whether it writes a file instead of changing the server.
    pub is_export: bool,
    pub point: Point,
}

/// Returns the name of the file that an export writes.
pub fn file_name(hits: &[&Hit], point: Point) -> String {
    let point_ms = match point {
        Point::Until(time_ms) => time_ms,
        Point::Before | Point::Flushed => hits.iter().min().expect("a restore has a hit").time_ms,
    };
    let Position { index, place, .. } = hits[0].position;
    format!("before-{point_ms}-{index}-{place}.rdb")
}

/// Returns the commands of a restore.
pub fn commands(search: &Search, source: &Source, hits: &[&Hit], options: &Restore) -> Vec<String> {
    let Restore {
        patterns,
        db,
        is_export,
        point,
    } = options;
    let quote = |text: &dyn ToString| quoted(text.to_string().as_bytes());
    let mut lines = Vec::new();
    let (archive, address) = match source {
        Source::Archive(location) => (quote(location), "HOST:PORT".into()),
        Source::Nodes { seed, .. } => {
            let (dir, place) = (format!("undo-{}", hits[0].time_ms), quote(seed));
            lines.push(format!(
                "    holdfast backup {dir} --from {place} --history"
            ));
            (dir, place)
        }
    };
    let swap_ms = search.swap_after(hits, *point);
    let mut restore = match *is_export || swap_ms.is_some() {
        true => format!(
            "    holdfast restore {archive} --output {}",
            file_name(hits, *point)
        ),
        false => format!("    holdfast restore {archive} --to {address}"),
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
    restore.extend(db.map(|db| format!(" --db {db}")));
    restore.extend(patterns.iter().map(|it| format!(" --match {}", quoted(it))));
    restore.extend(search.query.skips_damage.then_some(" --damaged"));
    let positions = |name| {
        hits.iter()
            .map(move |it| format!(" \\\n        {name} {}", it.position))
    };
    match point {
        Point::Before => restore.extend(positions("--before")),
        Point::Flushed => restore.extend(positions("--undo-flush")),
        Point::Until(time_ms) => restore += &format!(" --until {}", format_time(*time_ms)),
    }
    lines.push(restore);
    lines.extend(swap_ms.map(|it| {
        format!(
            "\nThis only writes a file, because of a SWAPDB at {}. To restore it, first swap the\n\
         databases back to where they were at that point. A search for SWAPDB lists the swaps.",
            format_time(it)
        )
    }));
    lines
}

/// Returns the pattern that matches only `key`.
pub fn literal_pattern(key: &[u8]) -> Vec<u8> {
    let escape = |byte: &u8| {
        b"*?[\\"
            .contains(byte)
            .then_some(b'\\')
            .into_iter()
            .chain([*byte])
    };
    // A leading dash would look like an option.
    let start = key.starts_with(b"-").then_some(b'\\');
    start
        .into_iter()
        .chain(key.iter().flat_map(escape))
        .collect()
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
