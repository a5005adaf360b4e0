//! Exchange of definitions with RediSearch and valkey-search.
//!
//! Their stored indexes are translated into the arguments of `FT.CREATE`, so they pass the same
//! validation as a client's. Their index contents are not used: indexes are rebuilt from the keys.
//!
//! | file | contents |
//! |---|---|
//! | `redisearch.rs`, `dictionaries.rs` | RediSearch's records in RDB files |
//! | `valkey.rs` | valkey-search's record in RDB files, and its replicated metadata |
//! | `commands.rs` | the commands that their primaries replicate, and `FT._EXPORT` |

pub(crate) mod commands;
mod dictionaries;
mod redisearch;
mod valkey;

use holdfast_engine::linkme;
use holdfast_index::{Args, Schema};
use holdfast_rdb::{AUX_FORMATS, AuxFormat};

use crate::definitions::body_of;
use crate::reader::Reader;

#[linkme::distributed_slice(AUX_FORMATS)]
#[linkme(crate = linkme)]
static FORMATS: AuxFormat = |name, version| match (name, version) {
    ("ft_index0", 17..=27) => Some(Box::new(redisearch::Indexes::new(version))),
    ("scdtype00", 1) => Some(Box::<dictionaries::Dictionaries>::default()),
    ("Vk-Search", 1) => Some(Box::<valkey::Sections>::default()),
    _ => None,
};

const UNEXPECTED: &str = "an item is missing or has an unexpected type";

/// Validates a translated index, and returns the body of its definition.
fn index_body(name: &[u8], mut options: Args, fields: Vec<Args>) -> Result<Vec<u8>, String> {
    let refused = |reason: String| {
        let name = name[..name.len().min(128)].escape_ascii();
        format!("search index '{name}': {reason}")
    };
    let mut fields = fields.into_iter().map(|field| field.0);
    options.push("SCHEMA");
    options.0.extend(fields.next().unwrap_or_default());
    let lists: Vec<_> = [options.0].into_iter().chain(fields).collect();
    let schema = Schema::from_lists(&lists).map_err(|error| refused(error.0))?;
    Reader::new(&schema).map_err(refused)?;
    Ok(body_of(&schema))
}

/// Removes the NUL byte that ends most of RediSearch's strings.
fn unterminated(text: &[u8]) -> Result<&[u8], &'static str> {
    text.strip_suffix(&[0]).ok_or("a string has no terminator")
}
