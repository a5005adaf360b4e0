//! Builds the commands of the search workload and parses their replies.

use crate::check::queries::{Answer, COLOURS, Hit, PLACES, Query, colour_of, place_of};
use crate::rng::Rng;
use crate::sim::cluster_client::number;
use crate::sim::resp::text;
use holdfast_resp::reply::Reply;

/// The key prefix of documents.
pub const PREFIX: &str = "doc:";
/// A result limit that exceeds the number of documents.
pub const ALL: usize = 10_000;

pub type Words = Vec<String>;

fn words(line: &str) -> Words {
    line.split(' ').map(Into::into).collect()
}

pub fn create() -> Words {
    words(&format!(
        "FT.CREATE documents PREFIX 1 {PREFIX} SCHEMA version NUMERIC SORTABLE colour TAG \
         place VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"
    ))
}

/// Encodes 2²³ + `place` as a little-endian `f32`. The offset makes all four bytes ASCII.
fn vector(place: u64) -> String {
    format!("{}\0\0K", char::from(place as u8))
}

/// A write to a document.
#[derive(Clone, Copy, Debug)]
pub enum Write {
    Set { version: u64 },
    Delete,
    Expire { ms: u64 },
    ExpireFields { ms: u64 },
}

impl Write {
    pub fn words(self, key: &str) -> Words {
        match self {
            Write::Set { version } => {
                let colour = colour_of(version);
                let line = format!("HSET {key} version {version} colour c{colour} place");
                [words(&line), vec![vector(place_of(version))]].concat()
            }
            Write::Delete => words(&format!("DEL {key}")),
            Write::Expire { ms } => words(&format!("PEXPIRE {key} {ms}")),
            Write::ExpireFields { ms } => words(&format!(
                "HPEXPIRE {key} {ms} FIELDS 3 version colour place"
            )),
        }
    }
}

/// The result format of a query. Only `Content` requires reading the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    Keys,
    Content,
    Total,
    /// `Rows` and `Groups` use `FT.AGGREGATE`.
    Rows,
    Groups,
}

#[derive(Clone, Copy, Debug)]
pub struct Request(pub Query, pub Form);

impl Request {
    /// Generates a random request. `newest` is the latest version written.
    pub fn draw(rng: &mut Rng, newest: u64) -> Request {
        use Form::{Content, Groups, Keys, Rows, Total};
        let query = match rng.below(5) {
            0 => Query::All,
            1 | 2 => Query::Colour(rng.below(COLOURS)),
            3 => {
                let from = newest.saturating_sub(rng.below(30));
                Query::Versions(from, from + rng.below(30))
            }
            _ => {
                let (count, to) = (1 + rng.index(6), rng.below(PLACES));
                let form = *rng.pick(&[Keys, Content, Rows]);
                return Request(Query::Nearest { count, to }, form);
            }
        };
        let forms = [Keys, Keys, Content, Content, Rows, Rows, Total, Groups];
        Request(query, *rng.pick(&forms))
    }

    fn is_nearest(self) -> bool {
        matches!(self.0, Query::Nearest { .. })
    }

    pub fn words(self) -> Words {
        let query = match self.0 {
            Query::All => "*".into(),
            Query::Colour(colour) => format!("@colour:{{c{colour}}}"),
            Query::Versions(from, to) => format!("@version:[{from} {to}]"),
            Query::Nearest { count, .. } => format!("*=>[KNN {count} @place $to AS distance]"),
        };
        let (command, options) = match self.1 {
            Form::Keys if self.is_nearest() => ("FT.SEARCH", "RETURN 1 distance "),
            Form::Keys => ("FT.SEARCH", "NOCONTENT "),
            Form::Content | Form::Total => ("FT.SEARCH", ""),
            Form::Rows => ("FT.AGGREGATE", "LOAD 2 @__key @version "),
            Form::Groups => (
                "FT.AGGREGATE",
                "GROUPBY 1 @version REDUCE COUNT 0 AS count ",
            ),
        };
        let limit = if self.1 == Form::Total { 0 } else { ALL };
        let mut all = vec![command.into(), "documents".into(), query];
        all.extend(words(&format!("{options}LIMIT 0 {limit} DIALECT 2")));
        if let Query::Nearest { to, .. } = self.0 {
            all.extend(words("PARAMS 2 to"));
            all.push(vector(to));
        }
        all
    }

    /// Parses a reply. Returns `None` if it does not fit this request or is inconsistent.
    pub fn answer(self, reply: &Reply) -> Option<Answer> {
        let (total, rows) = self.rows(reply)?;
        match self.1 {
            Form::Total => Some(Answer::Count(total)),
            Form::Groups => {
                let counts = rows.iter().map(|(_, row)| number(field(row, "count")?));
                Some(Answer::Count(counts.sum::<Option<u64>>()? as usize))
            }
            Form::Keys | Form::Content if total != rows.len() => None,
            Form::Keys | Form::Content | Form::Rows => {
                let hits = rows.iter().map(|(key, row)| self.hit(*key, row));
                hits.collect::<Option<_>>().map(Answer::Hits)
            }
        }
    }

    fn hit(self, key: Option<&Reply>, row: &Reply) -> Option<Hit> {
        let wanted = |is_wanted: bool, name: &str| match is_wanted {
            true => number(field(row, name)?).map(Some),
            false => Some(None),
        };
        Some(Hit {
            key: text(key.or_else(|| field(row, "__key"))?),
            version: wanted(self.1 != Form::Keys, "version")?,
            distance: wanted(self.is_nearest(), "distance")?,
        })
    }

    /// Extracts the total count and the rows from a RESP2 or RESP3 reply.
    fn rows(self, reply: &Reply) -> Option<(usize, Vec<Row<'_>>)> {
        const NONE: &Reply = &Reply::Null;
        let (total, rows) = match reply {
            Reply::Array(items) => {
                let (total, items) = items.split_first()?;
                let rows = match self.1 {
                    Form::Rows | Form::Groups => items.iter().map(|row| (None, row)).collect(),
                    Form::Keys if !self.is_nearest() => {
                        items.iter().map(|key| (Some(key), NONE)).collect()
                    }
                    _ => items
                        .chunks(2)
                        .map(|it| (it.first(), it.get(1).unwrap_or(NONE)))
                        .collect(),
                };
                (total, rows)
            }
            _ => {
                let Reply::Array(results) = field(reply, "results")? else {
                    return None;
                };
                let row = |it| {
                    (
                        field(it, "id"),
                        field(it, "extra_attributes").unwrap_or(NONE),
                    )
                };
                (
                    field(reply, "total_results")?,
                    results.iter().map(row).collect(),
                )
            }
        };
        Some((text(total).parse().ok()?, rows))
    }
}

/// Formats a reply on one line.
pub fn shown(reply: &Reply) -> String {
    let items: Vec<String> = match reply {
        Reply::Array(items) => items.iter().map(shown).collect(),
        Reply::Map(pairs) => pairs.iter().flat_map(|(a, b)| [a, b]).map(shown).collect(),
        other => return text(other).escape_debug().to_string(),
    };
    format!("[{}]", items.join(" "))
}

/// A result row: the key, if it is reported separately, and the fields.
type Row<'a> = (Option<&'a Reply>, &'a Reply);

/// Looks up a value in a map or in a flat array of name-value pairs.
fn field<'a>(reply: &'a Reply, name: &str) -> Option<&'a Reply> {
    let is_named = |it: &Reply| it.as_bytes() == Some(name.as_bytes());
    match reply {
        Reply::Map(pairs) => pairs.iter().find(|it| is_named(&it.0)).map(|it| &it.1),
        Reply::Array(items) => items.chunks(2).find(|it| is_named(&it[0]))?.get(1),
        _ => None,
    }
}
