//! The formats of hashes with expiring fields. Times are Unix milliseconds, u64 LE.
//!
//! ```text
//! Valkey, type 22  | count | (field, value, time or -1) … |
//! Redis, type 24   | base time | count | (length: 0, or time - base + 1; field, value) … |
//! Redis, type 25   | unreliable earliest time | listpack of (field, value, time or 0) … |
//! ```

use crate::decode::{DUPLICATE_FIELD, Decoded, Input, Stop, broken};
use holdfast_engine::Value;
use holdfast_engine::types::hash_value::{ALL_FIELDS, FieldSet, FieldTtl, NO_EXPIRY};
use holdfast_engine::types::listpack::{Elem, Listpack};
use holdfast_engine::types::{HashValue, TypeLimits};

/// The latest field expiry that Redis loads, in the year 10889.
const REDIS_TIME_MAX: u64 = (1 << 48) - 1;

/// Where a hash stores the expiry of each field.
#[derive(Clone, Copy)]
pub(crate) enum Expiries {
    None,
    AfterValue,
    /// `offset` belongs to the field that is being read.
    BeforeField {
        base: u64,
        offset: u64,
    },
}

impl Expiries {
    /// Reads what precedes a field's name.
    #[inline]
    pub fn begin_field(&mut self, input: &mut Input<'_>) -> Result<(), Stop> {
        if let Expiries::BeforeField { offset, .. } = self {
            *offset = input.length()?;
        }
        Ok(())
    }

    /// Reads what follows a field's value, and returns the field's expiry.
    #[inline]
    pub fn end_field(self, input: &mut Input<'_>) -> Result<FieldTtl, Stop> {
        match self {
            Expiries::None | Expiries::BeforeField { offset: 0, .. } => Ok(FieldTtl::Clear),
            Expiries::BeforeField { base, offset } => checked(base.saturating_add(offset - 1)),
            Expiries::AfterValue => match input.u64_le()? {
                NO_EXPIRY => Ok(FieldTtl::Clear),
                at => checked(at),
            },
        }
    }
}

fn checked(at: u64) -> Result<FieldTtl, Stop> {
    match i64::try_from(at) {
        Ok(_) => Ok(FieldTtl::At(at)),
        Err(_) => Err("hash field with a negative expiry".into()),
    }
}

/// Encodes an expiry for type 24 with a base time of 0, which saves a search for the earliest one.
pub(crate) fn redis_offset(expire_at_ms: u64) -> u64 {
    match expire_at_ms {
        NO_EXPIRY => 0,
        at => at.clamp(1, REDIS_TIME_MAX) + 1,
    }
}

/// Decodes the listpack of type 25.
pub(crate) fn decode_triples(bytes: Vec<u8>, limits: &TypeLimits) -> Result<Decoded, Stop> {
    let broken = broken("Hash listpack");
    let pack = Listpack::from_bytes(bytes).map_err(&broken)?;
    let (mut hash, mut items) = (HashValue::new(), pack.iter());
    let (mut field_digits, mut value_digits) = (None, None);
    while let Some(field) = items.next() {
        let (value, ttl) = match (items.next(), items.next()) {
            (Some(value), Some(Elem::Int(0))) => (value, FieldTtl::Clear),
            (Some(value), Some(Elem::Int(at))) => (value, checked(at as u64)?),
            _ => return Err(broken("field without a valid expiry")),
        };
        let (field, value) = (
            field.bytes(&mut field_digits),
            value.bytes(&mut value_digits),
        );
        if hash.put(field, value, ttl, ALL_FIELDS, limits) != FieldSet::Added {
            return Err(DUPLICATE_FIELD.into());
        }
    }
    Ok(match hash.is_empty() {
        true => Decoded::Empty,
        false => Decoded::Value(Value::Hash(hash)),
    })
}
