//! Parses the names of the change stream, and an `XREAD` of it.

use super::page::PageLimit;
use crate::table::Entry;
use holdfast_ids::ShardId;
use holdfast_resp::parse_i64;

const PREFIX: &[u8] = b"__changes__";

/// How a name selects a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Name {
    /// `__changes__`, for the only shard of a durable server.
    Plain,
    /// `__changes__{tag}`, for the owner of the tag's slot.
    Tagged,
    /// `__changes__:ID`, which is not routed. It also reaches a shard without slots.
    Shard(ShardId),
}

impl Name {
    pub fn parse(key: &[u8]) -> Option<Name> {
        match key.strip_prefix(PREFIX)? {
            [] | b"{}" => Some(Name::Plain),
            [b'{', _, .., b'}'] => Some(Name::Tagged),
            [b':', id @ ..] => str::from_utf8(id).ok()?.parse().ok().map(Name::Shard),
            _ => None,
        }
    }

    /// Whether `key` has only the start of this shard's ID, as in the output of `holdfast status`.
    pub fn abbreviates(key: &[u8], shard: ShardId) -> bool {
        matches!(key.strip_prefix(PREFIX), Some([b':', id @ ..])
            if (8..40).contains(&id.len()) && shard.to_string().as_bytes().starts_with(id))
    }

    /// Returns the name in an `XREAD` of only the change stream.
    pub fn of_read(entry: &Entry, argv: &[&[u8]]) -> Option<Name> {
        match (entry.spec.name, argv) {
            ("xread", [.., word, key, _]) if word.eq_ignore_ascii_case(b"streams") => {
                Name::parse(key)
            }
            _ => None,
        }
    }
}

/// Whether a command may name the change stream. This is a cheap filter.
#[inline]
pub(crate) fn may_name_stream(argv: &[&[u8]]) -> bool {
    argv.iter().any(|it| it.starts_with(PREFIX))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum After {
    Oldest,
    Newest,
    Id((u64, u64)),
}

impl After {
    pub fn parse(word: &[u8]) -> Option<After> {
        Some(match word {
            b"0" | b"0-0" => After::Oldest,
            b"$" => After::Newest,
            _ => {
                let (index, sequence) = str::from_utf8(word).ok()?.split_once('-')?;
                let number = |text: &str| u64::try_from(text.parse::<i64>().ok()?).ok();
                After::Id((number(index)?, number(sequence)?))
            }
        })
    }

    /// Whether the ID has a history tag. The IDs that `XADD` generates have none.
    pub fn has_tag(self) -> bool {
        matches!(self, After::Id((_, sequence)) if sequence > u32::MAX.into())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub after: After,
    pub limit: PageLimit,
    /// The argument of `BLOCK`, where 0 means no timeout.
    pub block_ms: Option<u64>,
}

impl Request {
    /// Parses a command that [`Name::of_read`] has accepted.
    pub fn parse(argv: &[&[u8]]) -> Result<Request, &'static str> {
        let [_, options @ .., _, _, id] = argv else {
            return Err("ERR syntax error");
        };
        let mut request = Request {
            after: After::parse(id)
                .ok_or("ERR Invalid change stream ID: use $, 0 or the ID of an entry")?,
            limit: PageLimit::of_entries(usize::MAX),
            block_ms: None,
        };
        let positive = |word: &[u8], error| {
            let number = parse_i64(word).and_then(|it| usize::try_from(it).ok());
            number.filter(|it| *it > 0).ok_or(error)
        };
        let mut count = None;
        for option in options.chunks(2) {
            match option {
                [word, n] if word.eq_ignore_ascii_case(b"count") => {
                    let n = parse_i64(n).ok_or("ERR value is not an integer or out of range")?;
                    count = usize::try_from(n).ok().filter(|it| *it > 0);
                }
                [word, n] if word.eq_ignore_ascii_case(b"maxcount") => {
                    request.limit.entries = positive(n, "ERR MAXCOUNT must be a positive integer")?;
                }
                [word, n] if word.eq_ignore_ascii_case(b"maxsize") => {
                    request.limit.bytes = positive(n, "ERR MAXSIZE must be a positive integer")?;
                }
                [word, ms] if word.eq_ignore_ascii_case(b"block") => {
                    let ms =
                        parse_i64(ms).ok_or("ERR timeout is not an integer or out of range")?;
                    request.block_ms =
                        Some(u64::try_from(ms).map_err(|_| "ERR timeout is negative")?);
                }
                _ => return Err("ERR syntax error"),
            }
        }
        match count {
            Some(count) if count > request.limit.entries => {
                return Err("ERR MAXCOUNT must be greater than or equal to COUNT");
            }
            Some(count) => request.limit.entries = count,
            None => {}
        }
        Ok(request)
    }
}
