//! Serialization of Bloom filters: the RDB formats of valkey-bloom and RedisBloom, and the formats
//! of `BF.SCANDUMP` and `BF.LOAD`.
//!
//! The input is untrusted, so every count is validated before it is used.

use holdfast_engine::boxed::{LoadItems, SaveItems};

use super::layer::{Extra, Layer, redis_hashes};
use super::{
    BYTES_MAX, FIXED_SEED, Filter, Form, HASHES_MAX, REDIS_LAYERS_MAX, VALKEY_LAYERS_MAX, Valkey,
    redis_option,
};
use crate::chunks::{CHUNK, Chunks};

pub const VALKEY_VERSION: u16 = 1;
pub const REDIS_VERSION: u16 = 4;

/// Size of the header that precedes a valkey-bloom layer's bits: a version, the byte count, the
/// hash count and the seed.
pub const HEADER: usize = 1 + 8 + 4 + 32;

fn header(layer: &Layer, with: &Valkey) -> [u8; HEADER] {
    let mut header = [0; HEADER];
    header[0] = 1;
    header[1..9].copy_from_slice(&(layer.bytes.len() as u64).to_le_bytes());
    header[9..13].copy_from_slice(&layer.hashes.to_le_bytes());
    header[13..].copy_from_slice(&with.seed);
    header
}

/// A save cursor holds the layer index from this bit up, and the chunk index below it.
const LAYER: u32 = 32;

/// Saves about one chunk of the filter, starting at the cursor `from`. Returns the next cursor, or
/// `None` when done.
pub fn save(filter: &Filter, from: usize, out: &mut dyn SaveItems) -> Option<usize> {
    let layers = &filter.layers;
    if from == 0 {
        match &filter.form {
            Form::Valkey(with) => {
                out.integer(layers.len() as u64);
                out.integer(with.expansion.into());
                out.double(with.error);
                out.double(with.tightening);
                out.integer((with.seed != FIXED_SEED).into());
            }
            Form::Redis { options, growth } => {
                out.integer(filter.items());
                out.integer(layers.len() as u64);
                out.integer((*options).into());
                out.integer((*growth).into());
            }
        }
    }
    let (mut number, mut chunk) = (from >> LAYER, from & ((1 << LAYER) - 1));
    let mut given = 0;
    while let Some(layer) = layers.get(number) {
        if given >= CHUNK {
            return Some(number << LAYER | chunk);
        }
        if chunk == 0 {
            begin_layer(filter, layer, number + 1 == layers.len(), out);
        }
        let bytes = layer.bytes.chunk(chunk);
        out.piece(bytes);
        given += bytes.len();
        chunk += 1;
        if chunk == layer.bytes.count() {
            if let Form::Redis { .. } = filter.form {
                out.integer(layer.items);
            }
            (number, chunk) = (number + 1, 0);
        }
    }
    None
}

fn begin_layer(filter: &Filter, layer: &Layer, is_last: bool, out: &mut dyn SaveItems) {
    out.integer(layer.capacity);
    match &filter.form {
        Form::Valkey(with) => {
            // Only the last layer's item count is stored, because all earlier layers are full.
            if is_last {
                out.integer(layer.items);
            }
            out.begin_string(HEADER + layer.bytes.len());
            out.piece(&header(layer, with));
        }
        Form::Redis { .. } => {
            out.double(layer.error);
            out.integer(layer.hashes.into());
            out.double(layer.extra.bits_per_item);
            out.integer(bits_in_redis(layer));
            out.integer(layer.extra.used_log2.into());
            out.begin_string(layer.bytes.len());
        }
    }
}

/// Returns the bit count that RedisBloom stores, which includes unused bits.
fn bits_in_redis(layer: &Layer) -> u64 {
    match layer.extra.used_log2 {
        0 => layer.bits(),
        _ => layer.bytes.len() as u64 * 8,
    }
}

fn is_share(number: f64) -> bool {
    number > 0.0 && number < 1.0
}

/// Decodes a valkey-bloom layer and its seed from the module's serialized bytes.
fn valkey_layer(
    header: &[u8; HEADER],
    bits: Chunks,
    (capacity, items): (u64, Option<u64>),
    error: f64,
) -> Option<(Layer, [u8; 32])> {
    let len = u64::from_le_bytes(*header[1..].first_chunk()?);
    let hashes = u32::from_le_bytes(*header[9..].first_chunk()?);
    let is_sound = header[0] == 1
        && len == bits.len() as u64
        && (1..=HASHES_MAX).contains(&hashes)
        && (1..=i64::MAX as u64).contains(&capacity);
    if !is_sound {
        return None;
    }
    let numbers = (capacity, items.unwrap_or(capacity));
    let how = (error, hashes, Extra::default());
    let layer = Layer::of(numbers, how, len * 8, bits)?;
    Some((layer, *header[13..].first_chunk()?))
}

/// Assembles a valkey-bloom filter from at least one layer, all with the same seed. Files store
/// only the last layer's item count, so all other layers must be exactly full, and the last must
/// not be overfull.
fn valkey_filter(with: Valkey, layers: Vec<(Layer, [u8; 32])>) -> Option<Filter> {
    let ((last, seed), others) = layers.split_last()?;
    let is_full = |(layer, other): &(Layer, _)| layer.items == layer.capacity && other == seed;
    let is_sound = last.items <= last.capacity && others.iter().all(is_full);
    let form = Form::Valkey(Valkey {
        seed: *seed,
        ..with
    });
    let layers = layers.into_iter().map(|(layer, _)| layer).collect();
    is_sound.then(|| Filter::of(form, layers))
}

pub fn load_valkey(version: u16, items: &mut dyn LoadItems) -> Result<Filter, String> {
    if version != VALKEY_VERSION {
        return Err(format!("a Bloom filter of version {version}"));
    }
    let layers_len = items.integer()?;
    let expansion = u32::try_from(items.integer()?).map_err(|_| "an expansion beyond 32 bits")?;
    let (error, tightening) = (items.double()?, items.double()?);
    let _has_seed_of_its_own = items.integer()?;
    if !is_share(error)
        || !is_share(tightening)
        || !(1..=VALKEY_LAYERS_MAX as u64).contains(&layers_len)
    {
        return Err("a Bloom filter with impossible numbers".into());
    }
    let with = Valkey {
        seed: FIXED_SEED,
        error,
        tightening,
        expansion,
    };
    let mut layers = Vec::new();
    for number in 0..layers_len as usize {
        let is_last = number + 1 == layers_len as usize;
        let capacity = items.integer()?;
        let has = is_last.then(|| items.integer()).transpose()?;
        let error = with.error_at(number).map_err(|_| "too many layers")?;
        let mut header = [0; HEADER];
        let bits = Chunks::load_after(&mut header, items)?;
        let layer = valkey_layer(&header, bits, (capacity, has), error);
        layers.push(layer.ok_or("a malformed layer of a Bloom filter")?);
    }
    valkey_filter(with, layers).ok_or_else(|| "layers that do not fit together".into())
}

pub fn load_redis(version: u16, items: &mut dyn LoadItems) -> Result<Filter, String> {
    if version > REDIS_VERSION {
        return Err(format!("a Bloom filter of version {version}"));
    }
    let mut numbers = || items.integer();
    let (_, layers_len) = (numbers()?, numbers()?);
    let options = if version >= 2 { numbers()? } else { 0 };
    let growth = if version >= 4 { numbers()? } else { 2 };
    let narrow = |number: u64| u32::try_from(number).map_err(|_| "a number beyond 32 bits");
    let form = redis_form(narrow(options)?, narrow(growth)?, layers_len)
        .ok_or("a Bloom filter with impossible numbers")?;
    let mut layers = Vec::new();
    for _ in 0..layers_len {
        let (capacity, error) = (items.integer()?, items.double()?);
        let (hashes, bits_per_item) = (narrow(items.integer()?)?, items.double()?);
        let (bits, used_log2) = match version {
            0 => ((capacity as f64 * bits_per_item) as u64, 0),
            _ => (items.integer()?, items.integer()?),
        };
        let bytes = Chunks::load(items)?;
        let numbers = (capacity, items.integer()?);
        let how = (error, hashes, bits_per_item);
        let layer = redis_layer(numbers, how, (bits, used_log2), bytes);
        layers.push(layer.ok_or("a malformed layer of a Bloom filter")?);
    }
    Ok(Filter::of(form, layers))
}

fn redis_form(options: u32, growth: u32, layers: u64) -> Option<Form> {
    let is_sound =
        options & !redis_option::ALL == 0 && (1..=REDIS_LAYERS_MAX as u64).contains(&layers);
    is_sound.then_some(Form::Redis { options, growth })
}

fn redis_layer(
    (capacity, items): (u64, u64),
    (error, hashes, bits_per_item): (f64, u32, f64),
    (bits, used_log2): (u64, u64),
    bytes: Chunks,
) -> Option<Layer> {
    let is_sound = is_share(error)
        && (1..=HASHES_MAX).contains(&hashes)
        && used_log2 < 64
        && bits <= bytes.len() as u64 * 8;
    let used = if used_log2 == 0 {
        bits
    } else {
        1 << used_log2.min(63)
    };
    let extra = Extra {
        bits_per_item,
        used_log2: used_log2 as u8,
    };
    let layer = Layer::of((capacity, items), (error, hashes, extra), used, bytes);
    layer.filter(|_| is_sound)
}

/// A cursor that reads little-endian numbers from a byte slice.
struct Numbers<'a>(&'a [u8]);

impl<'a> Numbers<'a> {
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(bytes)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn f64(&mut self) -> Option<f64> {
        self.array().map(f64::from_le_bytes)
    }
}

/// Magic bytes that start the `BF.SCANDUMP` header of a valkey-bloom filter. A RedisBloom header
/// has the item count at this position.
const VALKEY_HEAD: &[u8; 8] = b"bloomflt";

/// Encodes the header that `BF.SCANDUMP` returns first: the parameters of all layers, without their
/// bits.
pub fn head(filter: &Filter) -> Vec<u8> {
    match &filter.form {
        Form::Valkey(with) => valkey_head(filter, with),
        Form::Redis { options, growth } => redis_head(filter, *options, *growth),
    }
}

/// Creates an empty filter from a `BF.SCANDUMP` header. The bits are loaded afterwards.
pub fn of_head(head: &[u8]) -> Option<Filter> {
    match head.strip_prefix(VALKEY_HEAD) {
        Some(rest) => of_valkey_head(rest),
        None => of_redis_head(head),
    }
}

/// Encodes the header of a valkey-bloom filter. valkey-bloom has no `BF.SCANDUMP`, so only Holdfast
/// reads this format.
fn valkey_head(filter: &Filter, with: &Valkey) -> Vec<u8> {
    let mut head = [&VALKEY_HEAD[..], &with.seed].concat();
    head.extend_from_slice(&with.error.to_le_bytes());
    head.extend_from_slice(&with.tightening.to_le_bytes());
    head.extend_from_slice(&with.expansion.to_le_bytes());
    for layer in &filter.layers {
        for number in [layer.bytes.len() as u64, layer.capacity, layer.items] {
            head.extend_from_slice(&number.to_le_bytes());
        }
        head.extend_from_slice(&layer.hashes.to_le_bytes());
    }
    head
}

fn of_valkey_head(head: &[u8]) -> Option<Filter> {
    let mut head = Numbers(head);
    let with = Valkey {
        seed: head.array()?,
        error: head.f64().filter(|it| is_share(*it))?,
        tightening: head.f64().filter(|it| is_share(*it))?,
        expansion: head.u32()?,
    };
    let (mut layers, mut room) = (Vec::new(), BYTES_MAX - HEADER);
    while layers.is_empty() || !head.0.is_empty() {
        let bytes = usize::try_from(head.u64()?).ok()?;
        let (capacity, items, hashes) = (head.u64()?, head.u64()?, head.u32()?);
        room = room.checked_sub(bytes)?;
        let is_sound = layers.len() < VALKEY_LAYERS_MAX
            && (1..=HASHES_MAX).contains(&hashes)
            && (1..=i64::MAX as u64).contains(&capacity);
        if !is_sound {
            return None;
        }
        let how = (with.error_at(layers.len()).ok()?, hashes, Extra::default());
        let bits = bytes as u64 * 8;
        let layer = Layer::of((capacity, items), how, bits, Chunks::zeros(bytes))?;
        layers.push((layer, with.seed));
    }
    valkey_filter(with, layers)
}

fn redis_head(filter: &Filter, options: u32, growth: u32) -> Vec<u8> {
    let mut head = filter.items().to_le_bytes().to_vec();
    for number in [filter.layers.len() as u32, options, growth] {
        head.extend_from_slice(&number.to_le_bytes());
    }
    for layer in &filter.layers {
        for number in [layer.bytes.len() as u64, bits_in_redis(layer), layer.items] {
            head.extend_from_slice(&number.to_le_bytes());
        }
        head.extend_from_slice(&layer.error.to_le_bytes());
        head.extend_from_slice(&layer.extra.bits_per_item.to_le_bytes());
        head.extend_from_slice(&layer.hashes.to_le_bytes());
        head.extend_from_slice(&layer.capacity.to_le_bytes());
        head.push(layer.extra.used_log2);
    }
    head
}

fn of_redis_head(head: &[u8]) -> Option<Filter> {
    let mut head = Numbers(head);
    let items = head.u64()?;
    let (layers_len, options, growth) = (head.u32()?, head.u32()?, head.u32()?);
    let form = redis_form(options, growth, layers_len.into())?;
    let (mut layers, mut sum, mut room) = (Vec::new(), 0_u64, BYTES_MAX);
    for _ in 0..layers_len {
        let (bytes, bits, has) = (head.u64()?, head.u64()?, head.u64()?);
        let (error, bits_per_item, hashes) = (head.f64()?, head.f64()?, head.u32()?);
        let (capacity, [used_log2]) = (head.u64()?, head.array()?);
        let bytes = usize::try_from(bytes).ok()?;
        room = room.checked_sub(bytes)?;
        sum = sum.checked_add(has)?;
        if bits != bytes as u64 * 8 || hashes != redis_hashes(bits_per_item) {
            return None;
        }
        layers.push(redis_layer(
            (capacity, has),
            (error, hashes, bits_per_item),
            (bits, used_log2.into()),
            Chunks::zeros(bytes),
        )?);
    }
    (sum == items && head.0.is_empty()).then(|| Filter::of(form, layers))
}

/// Decodes the payload of valkey-bloom's `BF.LOAD`.
pub fn of_valkey_dump(dump: &[u8]) -> Result<Filter, &'static str> {
    const FAILED: &str = "ERR bloom object decoding failed";
    match dump.first() {
        None => return Err(FAILED),
        Some(1) => {}
        Some(_) => return Err("ERR bloom object decoding failed. Unsupported version"),
    }
    let mut numbers = Numbers(&dump[1..]);
    let mut head = || {
        Some((
            numbers.u32()?,
            numbers.f64()?,
            numbers.f64()?,
            numbers.array::<1>()?,
        ))
    };
    let (expansion, error, tightening, _) = head().ok_or(FAILED)?;
    if !is_share(error) || !is_share(tightening) {
        return Err("ERR (0 < error rate range < 1)");
    }
    let layers_len = numbers.u64().ok_or(FAILED)?;
    if layers_len > VALKEY_LAYERS_MAX as u64 {
        return Err("ERR bloom object reached max number of filters");
    }
    let with = Valkey {
        seed: FIXED_SEED,
        error,
        tightening,
        expansion,
    };
    let layer = |number| {
        let len = usize::try_from(numbers.u64()?).ok()?;
        let (header, bits) = numbers.take(len)?.split_first_chunk()?;
        let (items, capacity) = (numbers.u64()?, numbers.u64()?);
        let error = with.error_at(number).ok()?;
        valkey_layer(header, Chunks::of(bits), (capacity, Some(items)), error)
    };
    let layers: Option<Vec<_>> = (0..layers_len as usize).map(layer).collect();
    let filter = layers.and_then(|layers| valkey_filter(with.clone(), layers));
    filter.ok_or(FAILED)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_engine::Rng;

    /// Corrupted input must either be rejected or yield a usable filter.
    #[test]
    fn corrupted_headers_and_dumps() {
        let mut filter = Filter::redis(20, 0.01, Some(2)).expect("a small filter");
        for n in 0..100_u8 {
            filter.add(&[n], usize::MAX).expect("room");
        }
        let mut other = Filter::valkey(filter.as_valkey(), 20, usize::MAX).expect("a small filter");
        for n in 0..100_u8 {
            other.add(&[n], usize::MAX).expect("room");
        }
        let heads = [head(&filter), head(&other)];
        for sound in &heads {
            assert_eq!(head(&of_head(sound).expect("a sound head")), *sound);
        }

        let mut dump = vec![1];
        dump.extend_from_slice(&2_u32.to_le_bytes());
        dump.extend_from_slice(&0.01_f64.to_le_bytes());
        dump.extend_from_slice(&0.5_f64.to_le_bytes());
        dump.push(0);
        dump.extend_from_slice(&1_u64.to_le_bytes());
        let layer = Layer::valkey(100, 0.01);
        let with = filter.as_valkey();
        dump.extend_from_slice(&(HEADER as u64 + 120).to_le_bytes());
        dump.extend_from_slice(&header(&layer, &with));
        dump.extend_from_slice(&[0; 120]);
        dump.extend_from_slice(&[0; 8]);
        dump.extend_from_slice(&100_u64.to_le_bytes());
        assert_eq!(of_valkey_dump(&dump).map(|it| it.size()), Ok(384));

        let mut rng = Rng::new(1);
        let mut taken = 0;
        for round in 0..20_000 {
            let mut other = if round % 2 == 0 {
                heads[round / 2 % 2].clone()
            } else {
                dump.clone()
            };
            for _ in 0..=rng.below(2) {
                let at = rng.index(other.len());
                other[at] = [0, 1, 127, 255, rng.below(256) as u8][rng.index(5)];
            }
            if rng.below(10) == 0 {
                other.truncate(rng.index(other.len()));
            }
            let made = match round % 2 {
                0 => of_head(&other),
                _ => of_valkey_dump(&other).ok(),
            };
            if let Some(mut made) = made {
                taken += 1;
                if let Form::Valkey(_) = made.form {
                    assert!(made.items() <= made.capacity());
                }
                made.has(b"x");
                let _ = made.add(b"x", 1 << 20);
            }
        }
        assert!(taken > 1000, "{taken}");
    }
}
