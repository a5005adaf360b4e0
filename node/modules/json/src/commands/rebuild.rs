//! Turns a large document into short [effects](super::effect) that rebuild it on another node.
//!
//! A long container is created empty, and then filled part by part. Positions are offsets in the
//! compact text. Other servers may misread unusual names in the paths.

use super::effect::write_name;
use crate::tree::{Document, Large, Part, Piece};

/// A step ends after about this much text, and a longer container is divided.
const STEP_BYTES: usize = 16 << 10;
/// Limit on a part that cannot be divided, because its text is built without a check of the memory.
const PART_BYTES_MAX: usize = 2 << 20;
/// Each member repeats its object's path, so a longer one could multiply the size of the document.
const PATH_BYTES_MAX: usize = 512;
/// Approximate length of one step of a path, without its name.
const PATH_STEP_BYTES: usize = 8;
/// Adding a member scans the hashes of all names, so the total time is quadratic.
const MEMBERS_MAX: usize = 1 << 18;

/// Receives the name of each effect, and its arguments after the key.
type Emit<'a> = &'a mut dyn FnMut(&[u8], &[&[u8]]);

impl Document {
    /// Returns whether [`Document::rebuild`] can divide this document.
    pub fn can_rebuild(&self) -> bool {
        matches!(&self.root, Piece::Large(root) if is_within_limits(root, 0))
    }

    /// Emits the next effects. `from` is 0 at first, and then the result of the previous call until
    /// that is `None`.
    ///
    /// # Panics
    ///
    /// May panic unless [`Document::can_rebuild`] is true.
    pub fn rebuild(&self, from: usize, emit: Emit<'_>) -> Option<usize> {
        let Piece::Large(root) = &self.root else {
            unreachable!("the document can be rebuilt");
        };
        if from == 0 {
            emit(b"Json.SET", &[b".", &empty(root)]);
        }
        Step { from, emit }.fill(root, b"$", 0)
    }
}

/// Returns the name and the container in a part that is divided further.
fn divided(part: &Part) -> Option<(&[u8], &Large)> {
    match part {
        Part::Child { name, large } if large.text > STEP_BYTES => {
            Some((name.as_deref().unwrap_or_default(), &**large))
        }
        _ => None,
    }
}

fn is_within_limits(large: &Large, path_len: usize) -> bool {
    path_len <= PATH_BYTES_MAX
        && (!large.object || large.len <= MEMBERS_MAX)
        && large.parts.iter().all(|part| match divided(part) {
            Some((name, child)) => is_within_limits(child, path_len + name.len() + PATH_STEP_BYTES),
            None => part.text() <= PART_BYTES_MAX,
        })
}

fn empty(large: &Large) -> Vec<u8> {
    Vec::from(if large.object { "{}" } else { "[]" })
}

fn member_path(path: &[u8], name: &[u8]) -> Vec<u8> {
    let mut path = path.to_vec();
    write_name(&mut path, name);
    path
}

struct Step<'a> {
    from: usize,
    emit: Emit<'a>,
}

impl Step<'_> {
    /// Adds this step's items to the container whose text begins at `at`. Returns the position of
    /// the next step if that is inside the container.
    fn fill(&mut self, large: &Large, path: &[u8], mut at: usize) -> Option<usize> {
        let mut index = 0;
        for part in &large.parts {
            if at >= self.from + STEP_BYTES {
                return Some(at);
            }
            let (end, child) = (at + part.text(), divided(part));
            if at >= self.from {
                self.add(part, large.object, path, index);
            }
            if let Some((name, child)) = child.filter(|_| end > self.from) {
                let path = match large.object {
                    true => member_path(path, name),
                    false => [path, format!("[{index}]").as_bytes()].concat(),
                };
                if let Some(next) = self.fill(child, &path, end - child.text) {
                    return Some(next);
                }
            }
            (at, index) = (end, index + part.count());
        }
        None
    }

    /// Appends a part to the container at `path`, which has `len` items so far.
    fn add(&mut self, part: &Part, is_object: bool, path: &[u8], len: usize) {
        let items: Vec<(&[u8], Vec<u8>)> = match divided(part) {
            Some((name, child)) => vec![(name, empty(child))],
            None => Vec::from_iter(part.iter(is_object).map(|(name, it)| (name, it.to_text()))),
        };
        if is_object {
            for (name, text) in items {
                (self.emit)(b"Json.SET", &[&member_path(path, name), &text]);
            }
            return;
        }
        let path: &[u8] = if path == b"$" { b"." } else { path };
        let index = len.to_string();
        let mut arguments = vec![path, index.as_bytes()];
        arguments.extend(items.iter().map(|(_, text)| text.as_slice()));
        (self.emit)(b"Json.ARRINSERT", &arguments);
    }
}
