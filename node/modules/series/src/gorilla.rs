//! Sample compression as in Facebook's Gorilla. This is RedisTimeSeries' RDB format, and also the
//! in-memory format here.
//!
//! A sample is encoded as the delta-of-delta of its timestamp and the XOR of its value with the
//! previous value. A leading 0 bit means no change, so a sample with the same interval and value as
//! the previous one takes two bits.
//!
//! ```text
//! time   0 | 10 +5 bits | 110 +8 | 1110 +11 | 11110 +15 | 111110 +32 | 111111 +64
//! value  0 | 10 +bits in the previous window | 11 +5 (leading zeros) +6 (width - 1) +bits
//! ```
//!
//! Bits are stored starting at the least significant bit of each word.

use crate::chunk::Sample;

/// Width of the delta-of-delta, indexed by the number of 1 bits in its prefix.
const STEP_BITS: [u32; 7] = [0, 5, 8, 11, 15, 32, 64];
const LEADING_MAX: u32 = 31;
/// Increment by which a chunk grows when an insertion or update makes it overflow.
const GROWTH_BYTES: u32 = 32;

#[derive(Clone, Debug)]
pub struct Packed {
    words: Vec<u64>,
    /// The number of bits in use.
    len: u32,
    /// The capacity in bytes.
    size: u32,
    count: u32,
    first: Sample,
    state: State,
}

/// The encoder state, against which the next sample is encoded.
#[derive(Clone, Copy, Debug, PartialEq)]
struct State {
    time: u64,
    step: i64,
    value: u64,
    /// The previous XOR window, given by its `leading` and `trailing` zero bits.
    leading: u8,
    trailing: u8,
}

impl State {
    fn new(first: Sample) -> State {
        State {
            time: first.time,
            step: 0,
            value: first.value.to_bits(),
            leading: 32,
            trailing: 32,
        }
    }
}

/// A bit string, least significant bit first.
#[derive(Clone, Copy)]
struct Bits(u128);

/// An encoded sample: the bits and bit count of its timestamp and value, and the resulting state.
struct Code {
    time: (Bits, u32),
    value: (Bits, u32),
    next: State,
}

/// Returns the index of the smallest width in [`STEP_BITS`] that fits a signed difference.
fn class_of(difference: i64) -> usize {
    let fits = |bits: &u32| *bits == 64 || difference >> (bits - 1) == difference >> 63;
    match difference {
        0 => 0,
        _ => STEP_BITS[1..].iter().position(fits).map_or(6, |at| at + 1),
    }
}

fn encode(state: &State, sample: Sample) -> Code {
    let step = sample.time.wrapping_sub(state.time) as i64;
    let difference = step.wrapping_sub(state.step);
    let class = class_of(difference);
    let bits = STEP_BITS[class];
    // The prefix of the last class has no terminating 0.
    let head = (class as u32 + 1).min(6);
    let low = difference as u64 & (u64::MAX >> (64 - bits.max(1)));
    let time = u128::from(low) << head | ((1 << class) - 1);

    let value = sample.value.to_bits();
    let differs = value ^ state.value;
    let mut next = State {
        time: sample.time,
        step,
        value,
        ..*state
    };
    let value = if differs == 0 {
        (Bits(0), 1)
    } else {
        let leading = differs.leading_zeros().min(LEADING_MAX);
        let trailing = differs.trailing_zeros();
        let width = 64 - leading - trailing;
        let (old_leading, old_trailing) = (u32::from(state.leading), u32::from(state.trailing));
        let old_width = 64 - old_leading - old_trailing;
        if leading >= old_leading && trailing >= old_trailing && old_width < 11 + width {
            let bits = u128::from(differs >> old_trailing);
            (Bits(bits << 2 | 0b01), 2 + old_width)
        } else {
            (next.leading, next.trailing) = (leading as u8, trailing as u8);
            let head = 0b11 | leading << 2 | (width - 1) << 7;
            let bits = u128::from(differs >> trailing);
            (Bits(bits << 13 | u128::from(head)), 13 + width)
        }
    };
    Code {
        time: (Bits(time), head + bits),
        value,
        next,
    }
}

impl Packed {
    pub fn new(size: u32) -> Packed {
        let first = Sample::default();
        Packed {
            words: Vec::new(),
            len: 0,
            size,
            count: 0,
            first,
            state: State::new(first),
        }
    }

    pub fn len(&self) -> usize {
        self.count as usize
    }

    /// Returns the capacity in bytes.
    pub fn size(&self) -> u32 {
        self.size
    }

    pub fn first(&self) -> Option<Sample> {
        (self.count > 0).then_some(self.first)
    }

    pub fn last(&self) -> Option<Sample> {
        (self.count > 0).then_some(Sample {
            time: self.state.time,
            value: f64::from_bits(self.state.value),
        })
    }

    pub fn memory(&self) -> usize {
        self.words.capacity() * size_of::<u64>()
    }

    /// Releases unused memory.
    pub fn shrink(&mut self) {
        self.words.shrink_to_fit();
    }

    /// Appends a sample. Returns `false` if the chunk is full.
    pub fn push(&mut self, sample: Sample) -> bool {
        if self.count == 0 {
            (self.first, self.state) = (sample, State::new(sample));
            self.count = 1;
            return true;
        }
        let code = encode(&self.state, sample);
        if self.len + code.time.1 + code.value.1 > self.size * 8 {
            return false;
        }
        self.put(code.time);
        self.put(code.value);
        self.state = code.next;
        self.count += 1;
        true
    }

    /// Like [`push`](Self::push), but grows the chunk if it is full.
    pub fn push_growing(&mut self, sample: Sample) {
        while !self.push(sample) {
            self.size += GROWTH_BYTES;
        }
    }

    fn put(&mut self, (Bits(bits), len): (Bits, u32)) {
        let (at, shift) = (self.len as usize / 64, self.len % 64);
        self.len += len;
        let end = (self.len as usize).div_ceil(64);
        if self.words.len() < end {
            self.words.resize(end, 0);
        }
        let (low, high) = (bits as u64, (bits >> 64) as u64);
        let mut carry = low << shift;
        let mut rest = low >> 1 >> (63 - shift) | high << shift;
        for word in &mut self.words[at..end] {
            *word |= carry;
            (carry, rest) = (rest, high >> 1 >> (63 - shift));
        }
    }

    pub fn iter(&self) -> Iter<'_> {
        Iter {
            words: &self.words,
            at: 0,
            left: self.count,
            is_first: true,
            state: State::new(self.first),
        }
    }

    /// Keeps the samples before `time`, and returns the rest from `copy`, a clone of this chunk.
    /// Decoding it at once could take 64 times the chunk's memory.
    pub fn split_off<'a>(&mut self, copy: &'a Packed, time: u64) -> Iter<'a> {
        let mut iter = copy.iter();
        loop {
            let rest = iter.clone();
            match iter.next() {
                Some(sample) if sample.time < time => continue,
                Some(_) => self.cut(rest.at, rest.state, copy.count - rest.left),
                None => {}
            }
            return rest;
        }
    }

    fn cut(&mut self, len: usize, state: State, count: u32) {
        (self.len, self.state, self.count) = (len as u32, state, count);
        self.words.truncate(len.div_ceil(64));
        if !len.is_multiple_of(64)
            && let Some(word) = self.words.last_mut()
        {
            *word &= (1 << (len % 64)) - 1;
        }
    }

    /// Reduces the capacity to about the size in use, as RedisTimeSeries does when it splits a
    /// chunk.
    pub fn trim(&mut self) {
        let unused = (self.size * 8 - self.len) / 8;
        if unused > 1 {
            let size = self.size - unused + 1;
            self.size = size + 8 - size % 8;
        }
        self.shrink();
    }
}

/// An iterator that decodes the samples of a chunk in order.
#[derive(Clone, Debug)]
pub struct Iter<'a> {
    words: &'a [u64],
    at: usize,
    left: u32,
    is_first: bool,
    state: State,
}

impl Iter<'_> {
    /// Returns the next 64 bits, zero-padded past the end.
    #[inline(always)]
    fn window(&self) -> u64 {
        let (word, shift) = (self.at / 64, self.at % 64);
        let get = |at: usize| self.words.get(at).copied().unwrap_or(0);
        get(word) >> shift | get(word + 1) << 1 << (63 - shift)
    }

    #[inline(always)]
    fn step(&mut self) {
        let window = self.window();
        if window & 1 == 0 {
            self.at += 1;
            return;
        }
        let class = window.trailing_ones().min(6);
        let head = (class + 1).min(6);
        let bits = STEP_BITS[class as usize];
        self.at += head as usize;
        let low = match class {
            6 => self.window(),
            _ => window >> head,
        };
        let difference = (low << (64 - bits)) as i64 >> (64 - bits);
        self.at += bits as usize;
        self.state.step = self.state.step.wrapping_add(difference);
    }

    #[inline(always)]
    fn value(&mut self) {
        let window = self.window();
        if window & 1 == 0 {
            self.at += 1;
            return;
        }
        if window & 2 == 0 {
            self.at += 2;
        } else {
            let leading = (window >> 2) as u8 & 31;
            let width = ((window >> 7) as u8 & 63) + 1;
            self.state.leading = leading;
            // Saturate, because corrupt input could make this negative.
            self.state.trailing = 64u8.saturating_sub(leading + width);
            self.at += 13;
        }
        let (leading, trailing) = (self.state.leading, self.state.trailing);
        let width = 64 - u32::from(leading) - u32::from(trailing);
        let bits = match width {
            0 => 0,
            _ => self.window() << (64 - width) >> (64 - width),
        };
        self.at += width as usize;
        self.state.value ^= bits << (trailing % 64);
    }
}

impl Iterator for Iter<'_> {
    type Item = Sample;

    #[inline(always)]
    fn next(&mut self) -> Option<Sample> {
        self.left = self.left.checked_sub(1)?;
        if self.is_first {
            self.is_first = false;
        } else {
            self.step();
            self.state.time = self.state.time.wrapping_add(self.state.step as u64);
            self.value();
        }
        Some(Sample {
            time: self.state.time,
            value: f64::from_bits(self.state.value),
        })
    }
}

/// The header of a compressed chunk in an RDB file.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Head {
    pub size: u64,
    pub count: u64,
    pub len: u64,
    pub first_value: u64,
    pub first_time: u64,
    pub last_time: u64,
    pub last_step: u64,
    pub last_value: u64,
    pub leading: u64,
    pub trailing: u64,
}

impl Packed {
    pub fn head(&self) -> Head {
        Head {
            size: self.size.into(),
            count: self.count.into(),
            len: self.len.into(),
            first_value: self.first.value.to_bits(),
            first_time: self.first.time,
            last_time: self.state.time,
            last_step: self.state.step as u64,
            last_value: self.state.value,
            leading: self.state.leading.into(),
            trailing: self.state.trailing.into(),
        }
    }

    /// Returns the encoded bits, without padding up to the chunk's capacity.
    pub fn words(&self) -> &[u64] {
        &self.words
    }

    /// Loads a chunk from its RDB form. The encoder state is recomputed from the data instead of
    /// being trusted from the header.
    ///
    /// # Errors
    ///
    /// Fails if the header and the data are inconsistent.
    pub fn from_file(head: &Head, bytes: &[u8]) -> Result<Packed, String> {
        let wrong = || "a chunk of samples is malformed".to_string();
        let size = u32::try_from(head.size).map_err(|_| wrong())?;
        let len = u32::try_from(head.len).map_err(|_| wrong())?;
        let count = u32::try_from(head.count).map_err(|_| wrong())?;
        let is_possible = bytes.len() == size as usize
            && size <= crate::chunk::SIZE_MAX
            && len <= size * 8
            && count.saturating_sub(1) <= len / 2;
        if !is_possible {
            return Err(wrong());
        }
        let mut words: Vec<u64> = bytes
            .chunks(8)
            .take((len as usize).div_ceil(64))
            .map(|part| {
                let mut word = [0; 8];
                word[..part.len()].copy_from_slice(part);
                u64::from_le_bytes(word)
            })
            .collect();
        words.shrink_to_fit();
        let first = Sample {
            time: head.first_time,
            value: f64::from_bits(head.first_value),
        };
        let mut chunk = Packed {
            words,
            len,
            size,
            count,
            first,
            state: State::new(first),
        };
        if count == 0 {
            return Ok(Packed::new(size));
        }
        let mut iter = chunk.iter();
        iter.by_ref().for_each(drop);
        let (at, state) = (iter.at, iter.state);
        if at != len as usize {
            return Err(wrong());
        }
        chunk.cut(at, state, count);
        Ok(chunk)
    }
}

holdfast_heap::relocate!(Packed { words });
