//! Hashes of Redis 8.10 whose field names are in a shared template. They load as ordinary hashes.
//!
//! ```text
//! template record | id | count | name … |
//! in a file       | values |
//! in a payload    | 0, listpack of names  or  1, count, name … | values |
//! packed values   | listpack of the template's id and the values |
//! other values    | template id (only in a file) | value … |
//! ```

use crate::decode::{DUPLICATE_FIELD, Input, Stop, TOO_LONG, broken};
use crate::format::kind;
use holdfast_engine::types::hash_value::{ALL_FIELDS, FieldSet, FieldTtl};
use holdfast_engine::types::listpack::Listpack;
use holdfast_engine::types::{HashValue, TypeLimits};
use std::collections::BTreeMap;
use std::sync::Arc;

type Names = Arc<[Vec<u8>]>;
/// The templates that a file has declared, by id.
pub(crate) type Templates = BTreeMap<u64, Names>;

/// The memory that a name takes besides its bytes, including its share of a growing vector.
const NAME_BYTES: usize = 64;

/// Collects the names of one template. They are decoded in one step, so together they must respect
/// the limit of one string.
fn collect_names(
    names: impl Iterator<Item = Result<Vec<u8>, Stop>>,
    bytes_max: usize,
) -> Result<Names, Stop> {
    let mut bytes = 0;
    let limit = |name: Result<Vec<u8>, Stop>| {
        bytes += name.as_ref().map_or(0, |it| it.len() + NAME_BYTES);
        match bytes <= bytes_max {
            true => name,
            false => Err(Stop::Bad(format!(
                "hash template {TOO_LONG} of {bytes_max}"
            ))),
        }
    };
    names.map(limit).collect()
}

pub(crate) fn read_names(input: &mut Input<'_>) -> Result<Names, Stop> {
    let (count, bytes_max) = (input.length()?, input.string_max);
    collect_names((0..count).map(|_| input.string()), bytes_max)
}

fn read_packed_names(input: &mut Input<'_>) -> Result<Names, Stop> {
    let pack = read_listpack(input)?;
    collect_names(pack.iter().map(|it| Ok(it.to_vec())), input.string_max)
}

fn read_listpack(input: &mut Input<'_>) -> Result<Listpack, Stop> {
    Listpack::from_bytes(input.string()?).map_err(broken("Hash template listpack"))
}

pub(crate) struct TemplateDecoder {
    names: Names,
    /// The template's id and the values, unless they are still in the input.
    packed: Option<Listpack>,
    hash: HashValue,
}

impl TemplateDecoder {
    pub fn start(kind: u8, input: &mut Input<'_>, templates: &Templates) -> Result<Self, Stop> {
        let own_names = match kind {
            kind::HASH_TEMPLATE_LISTPACK | kind::HASH_TEMPLATE => Some(match input.length()? {
                0 => read_packed_names(input)?,
                1 => read_names(input)?,
                _ => return Err("hash template of unknown kind".into()),
            }),
            _ => None,
        };
        let is_packed = kind <= kind::HASH_TEMPLATE_LISTPACK_REF;
        let packed = is_packed.then(|| read_listpack(input)).transpose()?;
        let names = match (own_names, &packed) {
            (Some(names), _) => Some(names),
            (None, None) => templates.get(&input.length()?).cloned(),
            (None, Some(pack)) => {
                let id = pack.iter().next().and_then(|it| it.to_int());
                id.and_then(|id| templates.get(&(id as u64))).cloned()
            }
        };
        let names = names.ok_or("unknown hash template")?;
        if names.is_empty() || (packed.as_ref()).is_some_and(|it| it.len() != 1 + names.len()) {
            return Err("hash template with a wrong number of fields".into());
        }
        Ok(TemplateDecoder {
            names,
            packed,
            hash: HashValue::new(),
        })
    }

    /// Adds the next value, or all packed ones. Returns the hash once it is complete.
    pub fn step(
        &mut self,
        input: &mut Input<'_>,
        limits: &TypeLimits,
    ) -> Result<Option<HashValue>, Stop> {
        let (names, hash) = (&self.names, &mut self.hash);
        let mut add = |value: &[u8]| match hash.put(
            &names[hash.len()],
            value,
            FieldTtl::Clear,
            ALL_FIELDS,
            limits,
        ) {
            FieldSet::Added => Ok(()),
            _ => Err(Stop::from(DUPLICATE_FIELD)),
        };
        match &self.packed {
            Some(pack) => (pack.iter().skip(1)).try_for_each(|it| add(it.bytes(&mut None)))?,
            None => add(&input.string()?)?,
        }
        Ok((hash.len() == names.len()).then(|| std::mem::take(hash)))
    }
}
