//! The suggestion dictionary: a chunked list sorted by lowercase text, so that the entries with a
//! given prefix are contiguous.

use std::ops::ControlFlow;
use std::sync::Arc;

use holdfast_engine::Content;
use holdfast_engine::boxed::{BoxedType, LoadItems, SaveItems};
use holdfast_engine::compare::Window;
use holdfast_engine::digest::ValueDigest;

/// Maximum number of entries in a chunk. Larger chunks are split.
const CHUNK_MAX: usize = 128;

#[derive(Clone, Debug, Default)]
pub struct Suggestions {
    /// No chunk is empty. Clones of the dictionary share chunks copy-on-write.
    chunks: Vec<Arc<Chunk>>,
    len: usize,
    entry_bytes: usize,
}

#[derive(Clone, Debug)]
struct Chunk {
    entries: Vec<Entry>,
    /// The highest score in the chunk.
    best: f32,
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    /// The lowercased text.
    pub folded: Box<str>,
    pub text: Box<[u8]>,
    pub score: f32,
    /// Empty if the entry has no payload.
    pub payload: Box<[u8]>,
}

/// Lowercases text, mapping each character to exactly one character.
pub(super) fn fold(text: &[u8]) -> String {
    let lower = |letter: char| letter.to_lowercase().next().unwrap_or(letter);
    String::from_utf8_lossy(text).chars().map(lower).collect()
}

impl Entry {
    fn key(&self) -> (&str, &[u8]) {
        (&self.folded, &self.text)
    }

    fn memory(&self) -> usize {
        size_of::<Entry>() + self.folded.len() + self.text.len() + self.payload.len()
    }
}

impl Chunk {
    fn of(entries: Vec<Entry>) -> Arc<Chunk> {
        let mut chunk = Chunk { entries, best: 0.0 };
        chunk.update_best();
        Arc::new(chunk)
    }

    fn update_best(&mut self) {
        let scores = self.entries.iter().map(|it| it.score);
        self.best = scores.fold(f32::NEG_INFINITY, f32::max);
    }
}

impl Suggestions {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the chunk and position of the first entry for which `is_before` is false, or else
    /// the end of the last chunk.
    fn seek(&self, is_before: impl Fn(&Entry) -> bool) -> (usize, usize) {
        let ends_before = |chunk: &Arc<Chunk>| chunk.entries.last().is_some_and(&is_before);
        let last = self.chunks.len().saturating_sub(1);
        let chunk = self.chunks.partition_point(ends_before).min(last);
        let entries = self.chunks.get(chunk).map_or(&[][..], |it| &it.entries);
        (chunk, entries.partition_point(is_before))
    }

    fn at(&self, (chunk, at): (usize, usize)) -> Option<&Entry> {
        self.chunks.get(chunk)?.entries.get(at)
    }

    /// Returns `Ok` with the position of the text, or `Err` with its insertion point.
    fn find(&self, folded: &str, text: &[u8]) -> Result<(usize, usize), (usize, usize)> {
        let place = self.seek(|it| it.key() < (folded, text));
        match self.at(place).is_some_and(|it| *it.text == *text) {
            true => Ok(place),
            false => Err(place),
        }
    }

    pub(super) fn get(&self, text: &[u8]) -> Option<&Entry> {
        self.at(self.find(&fold(text), text).ok()?)
    }

    /// Inserts or updates an entry. If `payload` is empty, an existing entry keeps its payload.
    pub(super) fn put(&mut self, text: &[u8], score: f32, payload: &[u8]) {
        let folded = fold(text).into_boxed_str();
        let place = self.find(&folded, text);
        let (Ok((number, at)) | Err((number, at))) = place;
        if self.chunks.is_empty() {
            self.chunks.push(Chunk::of(Vec::new()));
        }
        let chunk = Arc::make_mut(&mut self.chunks[number]);
        if place.is_err() {
            let entry = Entry {
                folded,
                text: text.into(),
                score,
                payload: Box::default(),
            };
            self.entry_bytes += entry.memory();
            self.len += 1;
            chunk.entries.insert(at, entry);
        }
        let entry = &mut chunk.entries[at];
        entry.score = score;
        if !payload.is_empty() {
            self.entry_bytes = self.entry_bytes + payload.len() - entry.payload.len();
            entry.payload = payload.into();
        }
        let is_full = chunk.entries.len() > CHUNK_MAX;
        let second = is_full.then(|| chunk.entries.split_off(CHUNK_MAX / 2));
        chunk.update_best();
        if let Some(second) = second {
            chunk.entries.shrink_to_fit();
            self.chunks.insert(number + 1, Chunk::of(second));
        }
    }

    pub(super) fn remove(&mut self, text: &[u8]) -> bool {
        let Ok((number, at)) = self.find(&fold(text), text) else {
            return false;
        };
        let chunk = Arc::make_mut(&mut self.chunks[number]);
        self.entry_bytes -= chunk.entries.remove(at).memory();
        self.len -= 1;
        chunk.update_best();
        let len = chunk.entries.len();
        chunk.entries.shrink_to(2 * len);
        if len == 0 {
            self.chunks.remove(number);
        }
        true
    }

    /// Returns the first entry for which `is_before` is false. The predicate must partition the
    /// list.
    pub(super) fn first(&self, is_before: impl Fn(&str) -> bool) -> Option<&Entry> {
        self.at(self.seek(|it| is_before(&it.folded)))
    }

    /// Visits the entries that start with `prefix`, in order. `visit` returns the minimum score it
    /// still needs, and chunks that cannot reach it are skipped.
    pub(super) fn each_with<'a>(&'a self, prefix: &str, visit: &mut dyn FnMut(&'a Entry) -> f32) {
        let (first, mut from) = self.seek(|it| &*it.folded < prefix);
        let mut needed = f32::NEG_INFINITY;
        let _ = self.chunks.iter().skip(first).try_for_each(|chunk| {
            for entry in &chunk.entries[std::mem::take(&mut from)..] {
                if !entry.folded.starts_with(prefix) {
                    return ControlFlow::Break(());
                }
                if chunk.best < needed {
                    break;
                }
                needed = visit(entry);
            }
            ControlFlow::Continue(())
        });
    }
}

impl Content for Suggestions {
    fn encoding(&self) -> &'static str {
        "raw"
    }

    fn elements(&self) -> usize {
        self.len
    }

    fn memory(&self) -> usize {
        let chunk_bytes = size_of::<Chunk>() + 3 * size_of::<usize>();
        size_of::<Self>() + self.chunks.len() * chunk_bytes + self.entry_bytes
    }

    fn discard(&mut self, elements: usize) -> bool {
        let chunks = elements.div_ceil(CHUNK_MAX);
        (self.chunks).truncate(self.chunks.len().saturating_sub(chunks));
        !self.chunks.is_empty()
    }

    fn list_items(&self, window: &mut Window) {
        let mut entries = self.chunks.iter().flat_map(|it| &it.entries);
        let mut next = 0;
        window.items(self.len, |window, index| {
            if let Some(entry) = entries.nth(index - next) {
                window.add(&entry.text);
                window.add(&entry.score.to_le_bytes());
                window.add(&entry.payload);
            }
            next = index + 1;
        });
    }

    fn digest(&self, digest: &mut ValueDigest) {
        for entry in self.chunks.iter().flat_map(|it| &it.entries) {
            digest.mix(&entry.text);
            digest.mix(&entry.score.to_le_bytes());
            digest.mix(&entry.payload);
        }
    }
}

/// Uses RediSearch's RDB format: the entry count, then each entry's text, score and payload.
/// Strings are NUL-terminated. Version 0 has no payloads. Version 2 adds an integer to each entry,
/// which does not affect suggestions.
impl BoxedType for Suggestions {
    const NAME: &'static str = "trietype0";
    const VERSION: u16 = 1;

    fn save(&self, from: usize, out: &mut dyn SaveItems) -> Option<usize> {
        if from == 0 {
            out.integer(self.len as u64);
        }
        for entry in &self.chunks.get(from)?.entries {
            out.string(&[&entry.text, &[0][..]].concat());
            out.double(entry.score.into());
            out.string(&[&entry.payload, &[0][..]].concat());
        }
        Some(from + 1).filter(|next| *next < self.chunks.len())
    }

    fn load(version: u16, items: &mut dyn LoadItems) -> Result<Self, String> {
        if version > 2 {
            return Err(format!("suggestions of version {version}"));
        }
        let string = |items: &mut dyn LoadItems| match items.string()?.split_last() {
            Some((_, bytes)) => Ok(bytes.to_vec()),
            None => Err("a suggestion without a terminator".to_string()),
        };
        let mut list = Suggestions::default();
        for _ in 0..items.integer()? {
            let (text, score) = (string(items)?, items.double()? as f32);
            let payload = match version {
                0 => Vec::new(),
                _ => string(items)?,
            };
            if version >= 2 {
                items.integer()?;
            }
            if score.is_nan() {
                return Err("a suggestion whose score is not a number".into());
            }
            list.put(&text, score, &payload);
        }
        Ok(list)
    }
}

holdfast_heap::relocate! {
    Suggestions { chunks }
    Chunk { entries }
    Entry { folded, text, payload }
}
