//! In-place document edits. Every edit is a splice that replaces a range of a container's items
//! with new items.

use std::ops::Range;
use std::sync::Arc;

use crate::packed::{self, HEADER, Plain};
use crate::text;
use crate::tree::{Document, Large, PIECE, Part, Piece, Value, mark, short_mark};

/// An item to insert into a container. `name` is used only for objects.
#[derive(Clone, Debug)]
pub struct NewItem {
    pub name: Vec<u8>,
    pub value: Document,
}

impl NewItem {
    pub fn element(value: &Document) -> NewItem {
        NewItem::member(b"", value)
    }

    pub fn member(name: &[u8], value: &Document) -> NewItem {
        NewItem {
            name: name.to_vec(),
            value: value.for_insertion(),
        }
    }
}

/// Encodes items in packed form. Returns `None` if any of them is a large container.
fn pack(items: &[NewItem], object: bool) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    for item in items {
        let Piece::Packed(bytes) = &item.value.root else {
            return None;
        };
        if object {
            packed::push_name(&mut out, &item.name, packed::is_verbatim(&item.name));
        }
        out.extend_from_slice(bytes);
    }
    Some(out)
}

/// Splices a container inside packed bytes. `place` is its location relative to the value at offset
/// `at`. Returns the change in text length, or `None` without modifying anything if the items do
/// not fit.
fn splice_packed(
    bytes: &mut Arc<[u8]>,
    mut at: usize,
    place: &[u32],
    range: &Range<usize>,
    items: &[NewItem],
) -> Option<isize> {
    let mut headers = Vec::with_capacity(place.len() + 1);
    headers.push(at);
    for &item in place {
        let (Plain::Items { object, body }, _) = packed::read(bytes, at) else {
            unreachable!("a location passes only through containers");
        };
        at += HEADER + packed::nth_item(body, object, item as usize);
        if object {
            at = packed::name(bytes, at).1;
        }
        headers.push(at);
    }
    let (Plain::Items { object, body }, _) = packed::read(bytes, at) else {
        unreachable!("a place leads to a container");
    };
    let new = pack(items, object)?;
    let start = packed::nth_item(body, object, range.start);
    let end = start + packed::nth_item(&body[start..], object, range.len());
    let old = &body[start..end];
    if bytes.len() - old.len() + new.len() > PIECE.max(bytes.len()) {
        return None;
    }
    let after = body.len() - old.len() + new.len();
    let grown = text::items_len(&new, object) as isize - text::items_len(old, object) as isize
        + isize::from(after == 0)
        - isize::from(body.is_empty());
    put(
        bytes,
        at + HEADER + start..at + HEADER + end,
        &new,
        &headers,
    );
    Some(grown)
}

/// Replaces a range of bytes, and updates the lengths in the `headers` of the enclosing containers.
fn put(bytes: &mut Arc<[u8]>, range: Range<usize>, new: &[u8], headers: &[usize]) {
    if new.len() == range.len()
        && let Some(bytes) = Arc::get_mut(bytes)
    {
        return bytes[range].copy_from_slice(new);
    }
    let len = bytes.len() + new.len() - range.len();
    let mut made: Arc<[u8]> = std::iter::repeat_n(0, len).collect();
    let out = Arc::get_mut(&mut made).expect("it is new");
    let behind = range.start + new.len();
    out[..range.start].copy_from_slice(&bytes[..range.start]);
    out[range.start..behind].copy_from_slice(new);
    out[behind..].copy_from_slice(&bytes[range.end..]);
    for &header in headers {
        let len = packed::body_len(out, header) + new.len() - range.len();
        packed::set_body_len(out, header, len);
    }
    *bytes = made;
}

/// Replaces a value inside packed bytes. `place` is its location relative to the value at offset
/// `at`. Returns the change in text length, or `None` without modifying anything if the new value
/// does not fit.
fn set_packed(bytes: &mut Arc<[u8]>, mut at: usize, place: &[u32], new: &[u8]) -> Option<isize> {
    let mut headers = Vec::with_capacity(place.len());
    for &item in place {
        let (Plain::Items { object, body }, _) = packed::read(bytes, at) else {
            unreachable!("a location passes only through containers");
        };
        headers.push(at);
        at += HEADER + packed::nth_item(body, object, item as usize);
        if object {
            at = packed::name(bytes, at).1;
        }
    }
    let old = &bytes[at..packed::end(bytes, at)];
    if bytes.len() - old.len() + new.len() > PIECE.max(bytes.len()) {
        return None;
    }
    let grown = text::value_len(new) as isize - text::value_len(old) as isize;
    let end = at + old.len();
    put(bytes, at..end, new, &headers);
    Some(grown)
}

/// Groups a sequence of items into [`Part`]s.
#[derive(Debug)]
struct Parts {
    object: bool,
    buf: Vec<u8>,
    count: usize,
    done: Vec<Part>,
}

impl Parts {
    fn run(&mut self, bytes: &[u8], count: usize) {
        if self.buf.len() + bytes.len() > PIECE {
            self.flush();
        }
        self.buf.extend_from_slice(bytes);
        self.count += count;
    }

    fn flush(&mut self) {
        if self.count > 0 {
            let part = Part::items(&self.buf, self.count, self.object);
            self.done.push(part);
            self.buf.clear();
            self.count = 0;
        }
    }

    fn item(&mut self, item: &NewItem) {
        match &item.value.root {
            Piece::Packed(bytes) if self.object => {
                let mut member = Vec::with_capacity(item.name.len() + bytes.len() + 4);
                packed::push_name(&mut member, &item.name, packed::is_verbatim(&item.name));
                member.extend_from_slice(bytes);
                self.run(&member, 1);
            }
            Piece::Packed(bytes) => self.run(bytes, 1),
            Piece::Large(large) => {
                self.flush();
                self.done.push(Part::Child {
                    name: self.object.then(|| item.name.as_slice().into()),
                    large: Arc::clone(large),
                });
            }
        }
    }
}

impl Large {
    /// Converts the packed container at offset `at` to the large form.
    fn of_packed(bytes: &[u8], at: usize) -> Large {
        let (Plain::Items { object, body }, _) = packed::read(bytes, at) else {
            unreachable!("only containers are large");
        };
        let mut marks = Vec::new();
        let (mut at, mut count) = (0, 0);
        while at < body.len() {
            if object {
                marks.push(short_mark(mark(packed::name(body, at).0)));
            }
            at = packed::item_end(body, at, object);
            count += 1;
        }
        let parts = if count > 0 {
            vec![Part::items(body, count, object)]
        } else {
            Vec::new()
        };
        Large::new(object, parts, marks)
    }

    /// Converts the container to the packed form if it has become small enough.
    fn to_packed(&self) -> Option<Document> {
        let body = match &self.parts[..] {
            [] => &[][..],
            [Part::Items { bytes, .. }] if bytes.len() <= PIECE / 4 => bytes,
            _ => return None,
        };
        let tag = if self.object {
            packed::OBJECT
        } else {
            packed::ARRAY
        };
        let mut bytes = Vec::with_capacity(HEADER + body.len());
        bytes.extend([tag, 0, 0]);
        bytes.extend_from_slice(body);
        packed::set_body_len(&mut bytes, 0, body.len());
        Some(Document::packed(&bytes))
    }

    fn replace_parts(&mut self, range: Range<usize>, parts: Vec<Part>) {
        for part in &self.parts[range.clone()] {
            self.memory -= part.memory();
            self.text -= part.text();
        }
        for part in &parts {
            self.memory += part.memory();
            self.text += part.text();
        }
        self.put_parts(range, parts);
    }

    /// Merges the part at index `at` with its predecessor if both are small.
    fn join(&mut self, at: usize) {
        let Some(
            [
                Part::Items {
                    count: a,
                    bytes: left,
                    ..
                },
                Part::Items {
                    count: b,
                    bytes: right,
                    ..
                },
            ],
        ) = at
            .checked_sub(1)
            .and_then(|before| self.parts.get(before..=at))
        else {
            return;
        };
        if left.len() + right.len() <= PIECE / 2 {
            let joined = [&left[..], &right[..]].concat();
            let part = Part::items(&joined, (a + b) as usize, self.object);
            self.replace_parts(at - 1..at + 1, vec![part]);
        }
    }

    /// Replaces a value with a packed one. Returns `false` if the new value does not fit in the
    /// part.
    fn set(&mut self, place: &[u32], new: &[u8]) -> bool {
        let Some((&item, rest)) = place.split_first() else {
            return false;
        };
        let (at, inner) = self.find(item as usize).expect("a place leads to a value");
        let part = &mut self.parts[at];
        let (memory, text) = (part.memory(), part.text());
        let done = match part {
            Part::Items { bytes, text, .. } => {
                let mut value = packed::nth_item(bytes, self.object, inner);
                if self.object {
                    value = packed::name(bytes, value).1;
                }
                let grown = set_packed(bytes, value, rest, new);
                *text = text.wrapping_add_signed(grown.unwrap_or(0) as i32);
                grown.is_some()
            }
            Part::Child { large, .. } => !rest.is_empty() && Arc::make_mut(large).set(rest, new),
        };
        self.memory = self.memory + part.memory() - memory;
        self.text = self.text + part.text() - text;
        self.join(at + 1);
        self.join(at);
        done
    }

    /// Fast path for a splice within a single part. Returns `false` if the range spans parts or the
    /// part's size would go out of bounds.
    fn splice_part(&mut self, range: &Range<usize>, items: &[NewItem]) -> bool {
        let (at, first) = match (self.find(range.start), self.parts.last()) {
            (Some(found), _) => found,
            (None, Some(last)) => (self.parts.len() - 1, last.count()),
            (None, None) => return false,
        };
        let part = &mut self.parts[at];
        let memory = part.memory();
        let Part::Items { count, text, bytes } = part else {
            return false;
        };
        let Some(new) = pack(items, self.object).filter(|_| first + range.len() <= *count as usize)
        else {
            return false;
        };
        let start = match first == *count as usize {
            true => bytes.len(),
            false => packed::nth_item(bytes, self.object, first),
        };
        let old = &bytes[start..];
        let old = &old[..packed::nth_item(old, self.object, range.len())];
        let len = bytes.len() - old.len() + new.len();
        if !(PIECE / 4..=PIECE).contains(&len) {
            return false;
        }
        let [old_text, new_text] = [old, &new].map(|bytes| text::items_len(bytes, self.object));
        *text = *text - old_text as u32 + new_text as u32;
        *count = *count - range.len() as u32 + items.len() as u32;
        let end = start + old.len();
        put(bytes, start..end, &new, &[]);
        self.memory = self.memory + part.memory() - memory;
        self.text = self.text - old_text + new_text;
        self.move_firsts(at + 1, range.len() as u32, items.len() as u32);
        true
    }

    /// Splices this container's direct items.
    fn splice_here(&mut self, range: Range<usize>, items: &[NewItem]) {
        if !self.splice_part(&range, items) {
            self.splice_parts(&range, items);
        }
        self.memory -= range.len() * self.mark_size();
        self.memory += items.len() * self.mark_size();
        self.text -= usize::from(self.len == 0);
        self.len = self.len - range.len() + items.len();
        self.text += usize::from(self.len == 0);
        if self.object {
            let marks = items.iter().map(|item| short_mark(mark(&item.name)));
            self.marks.splice(range, marks);
        }
    }

    fn splice_parts(&mut self, range: &Range<usize>, items: &[NewItem]) {
        let mut new = Parts {
            object: self.object,
            buf: Vec::new(),
            count: 0,
            done: Vec::new(),
        };
        // Partially affected parts are rebuilt; fully covered parts are removed.
        let (first, before) = match (self.find(range.start), self.parts.last()) {
            (Some(found), _) => found,
            (None, Some(Part::Items { count, .. })) => (self.parts.len() - 1, *count as usize),
            (None, _) => (self.parts.len(), 0),
        };
        let (mut last, after) = self.find(range.end).unwrap_or((self.parts.len(), 0));
        if let Some(Part::Items { bytes, .. }) = self.parts.get(first) {
            let end = packed::nth_item(bytes, self.object, before);
            new.run(&bytes[..end], before);
        }
        for item in items {
            new.item(item);
        }
        if let Some(Part::Items { bytes, count, .. }) = self.parts.get(last)
            && (after > 0 || first == last)
        {
            let start = packed::nth_item(bytes, self.object, after);
            new.run(&bytes[start..], *count as usize - after);
            last += 1;
        }
        new.flush();
        let end = first + new.done.len();
        self.replace_parts(first..last, new.done);
        self.join(end);
        self.join(first);
    }

    fn splice(&mut self, place: &[u32], range: &Range<usize>, items: &[NewItem]) {
        let Some((&item, rest)) = place.split_first() else {
            return self.splice_here(range.clone(), items);
        };
        let item = item as usize;
        let (at, inner) = self.find(item).expect("a place leads through items");
        let part = &mut self.parts[at];
        let (memory, text) = (part.memory(), part.text());
        let new_form = match part {
            Part::Items { bytes, text, .. } => {
                let mut value = packed::nth_item(bytes, self.object, inner);
                let mut name = &[][..];
                if self.object {
                    (name, value) = packed::name(bytes, value);
                }
                let name = value - name.len()..value;
                match splice_packed(bytes, value, rest, range, items) {
                    Some(grown) => {
                        *text = text.wrapping_add_signed(grown as i32);
                        None
                    }
                    None => {
                        let mut large = Large::of_packed(bytes, value);
                        large.splice(rest, range, items);
                        let root = Piece::Large(Arc::new(large));
                        Some(NewItem {
                            name: bytes[name].to_vec(),
                            value: Document { root },
                        })
                    }
                }
            }
            Part::Child { name, large } => {
                let large = Arc::make_mut(large);
                large.splice(rest, range, items);
                large.to_packed().map(|value| NewItem {
                    name: name.as_deref().unwrap_or_default().to_vec(),
                    value,
                })
            }
        };
        self.memory = self.memory + part.memory() - memory;
        self.text = self.text + part.text() - text;
        if let Some(new) = new_form {
            self.splice_here(item..item + 1, &[new]);
        }
    }
}

impl Document {
    /// Replaces a range of the items of the container at `place`.
    ///
    /// # Panics
    ///
    /// Panics if `place` is not a container or the range is out of bounds.
    pub fn splice(&mut self, place: &[u32], range: Range<usize>, items: &[NewItem]) {
        if let Piece::Packed(bytes) = &mut self.root {
            if splice_packed(bytes, 0, place, &range, items).is_some() {
                return;
            }
            self.root = Piece::Large(Arc::new(Large::of_packed(bytes, 0)));
        }
        if let Piece::Large(large) = &mut self.root {
            let large = Arc::make_mut(large);
            large.splice(place, &range, items);
            if let Some(packed) = large.to_packed() {
                *self = packed;
            }
        }
    }

    /// Replaces the value at `place`.
    pub fn set(&mut self, place: &[u32], value: &Document) {
        let Some((&item, container)) = place.split_last() else {
            *self = value.clone();
            return;
        };
        if let Piece::Packed(new) = &value.root {
            let is_done = match &mut self.root {
                Piece::Packed(bytes) => set_packed(bytes, 0, place, new).is_some(),
                Piece::Large(large) => Arc::make_mut(large).set(place, new),
            };
            if is_done {
                return;
            }
        }
        let item = item as usize;
        let name = match self.at(container).map(|node| node.value()) {
            Some(Value::Object(members)) => members.item(item).map(|(name, _)| name.to_vec()),
            _ => None,
        };
        let new = NewItem {
            name: name.unwrap_or_default(),
            value: value.for_insertion(),
        };
        self.splice(container, item..item + 1, &[new]);
    }

    /// Removes the value at `place`, which must not be the root.
    pub fn remove(&mut self, place: &[u32]) {
        if let Some((&item, container)) = place.split_last() {
            let item = item as usize;
            self.splice(container, item..item + 1, &[]);
        }
    }
}
