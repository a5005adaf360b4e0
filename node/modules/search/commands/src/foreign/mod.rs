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
use holdfast_index::{Schema, VectorOptions};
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

/// The arguments for the options of an index, or for one of its fields.
#[derive(Default)]
struct Args(Vec<Vec<u8>>);

impl Args {
    fn push(&mut self, arg: impl AsRef<[u8]>) {
        self.0.push(arg.as_ref().to_vec());
    }

    fn flag(&mut self, name: &str, is_set: bool) {
        if is_set {
            self.push(name);
        }
    }

    fn pair(&mut self, name: &str, value: impl AsRef<[u8]>) {
        self.push(name);
        self.push(value);
    }

    fn number(&mut self, name: &str, value: impl ToString) {
        self.pair(name, value.to_string());
    }

    fn list(&mut self, name: &str, values: Vec<Vec<u8>>) {
        self.number(name, values.len());
        self.0.extend(values);
    }

    /// Adds an option whose value is stored as an index into `names`. An unknown value is kept as a
    /// number, so that validation rejects this index instead of the whole record.
    fn choice(&mut self, name: &str, value: u64, names: &[&str]) {
        match usize::try_from(value).ok().and_then(|at| names.get(at)) {
            Some(value) => self.pair(name, value),
            None => self.number(name, value),
        }
    }

    /// Adds the parameters of an HNSW graph, reduced to Holdfast's limits.
    fn graph(&mut self, links: u64, ef_construction: u64, ef_runtime: u64) {
        self.number("M", links.min(VectorOptions::LINKS_MAX));
        self.number(
            "EF_CONSTRUCTION",
            ef_construction.min(VectorOptions::EF_CONSTRUCTION_MAX),
        );
        self.number("EF_RUNTIME", ef_runtime);
    }
}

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
