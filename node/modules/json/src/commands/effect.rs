//! Effects: the commands that replicate a change to a JSON document. Each addresses a single value
//! by a concrete path, so applying it needs no search.
//!
//! Replicas execute effects with [`apply`], which ignores limits and dialects. Valkey and Redis
//! with their JSON modules can also execute them and arrive at the same document. The
//! capitalization of the command name and the form of the path distinguish an effect from a client
//! command forwarded by such a server: see [`is_effect`].
//!
//! | command | meaning |
//! |---|---|
//! | `Json.SET key path value` | sets a value, or adds a member |
//! | `Json.DEL key [path]` | removes a value, or the key |
//! | `Json.FORGET key path` | removes a member and moves the last member into its position |
//! | `Json.ARRINSERT key path index value...` | |
//! | `Json.ARRTRIM key path first last` | |
//! | `Json.STRAPPEND key path string` | |
//!
//! A path is `.`, or `$` followed by indexes and names: `$['a'][0]`. Quotes and backslashes in
//! names are escaped with a backslash. valkey-json interprets the name of a *new* member as a JSON
//! Pointer token. Where that makes a difference, the name is escaped as such a token and written in
//! double quotes.

use std::borrow::Cow;

use super::edit::{Edit, Given};
use super::{Change, Dialect, Fault, Outcome, Reply};
use crate::parse::{MAX_DEPTH, Rules, Source, parse};
use crate::path::MAX_LEN;
use crate::text::write_string;
use crate::tree::{Document, Node, Value};

/// A command that reproduces a change on a replica: its name, and its arguments after the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Effect<'a> {
    pub command: &'static str,
    pub args: Vec<Cow<'a, [u8]>>,
}

impl Effect<'_> {
    /// The effect that deletes the key.
    pub const DELETED: Effect<'static> = Effect {
        command: "Json.DEL",
        args: Vec::new(),
    };
}

/// Returns whether a command is an effect, as opposed to a client's command. `args` are the
/// arguments after the key.
pub fn is_effect(name: &[u8], args: &[&[u8]]) -> bool {
    match (name, args) {
        (b"Json.DEL", []) => true,
        (b"Json.DEL" | b"Json.FORGET", [path]) => *path != b"." && is_path(path),
        (b"Json.SET" | b"Json.STRAPPEND", [path, _]) => is_path(path),
        (b"Json.ARRINSERT", [path, at, ..]) => is_number(at) && is_path(path),
        (b"Json.ARRTRIM", [path, first, last]) => {
            is_number(first) && is_number(last) && is_path(path)
        }
        _ => false,
    }
}

fn is_number(arg: &[u8]) -> bool {
    !arg.is_empty() && arg.iter().all(u8::is_ascii_digit)
}

/// Returns whether `path` has the canonical form that effects use.
fn is_path(path: &[u8]) -> bool {
    let Some(mut rest) = path.strip_prefix(b"$").filter(|steps| !steps.is_empty()) else {
        return path == b".";
    };
    while !rest.is_empty() {
        match split_step(rest) {
            Some((step, after)) if is_number(step) || read_name(step).is_some() => rest = after,
            _ => return false,
        }
    }
    true
}

fn number<'a>(number: usize) -> Cow<'a, [u8]> {
    number.to_string().into_bytes().into()
}

/// Appends `['name']` to the path. Returns whether both JSON modules would parse the name
/// correctly.
fn write_name(path: &mut Vec<u8>, name: &[u8]) -> bool {
    path.extend(b"['");
    for &byte in name {
        if matches!(byte, b'\'' | b'\\') {
            path.push(b'\\');
        }
        path.push(byte);
    }
    path.extend(b"']");
    is_portable_name(name)
}

/// Returns whether both JSON modules parse a quoted name correctly. In valkey-json, a NUL byte ends
/// the path, and a quote after a backslash never ends a name. RedisJSON skips leading spaces in a
/// name.
fn is_portable_name(name: &[u8]) -> bool {
    !name.contains(&0) && !name.ends_with(b"\\") && !name.starts_with(b" ")
}

/// Builds the path to `place`, and returns it with its number of steps. The path stops before any
/// step that other servers could not parse.
fn path(document: &Document, place: &[u32]) -> (Vec<u8>, usize) {
    let (mut path, mut node) = (b"$".to_vec(), document.root());
    for (level, &item) in place.iter().enumerate() {
        let (Value::Array(items) | Value::Object(items)) = node.value() else {
            unreachable!("a location passes only through containers");
        };
        let (name, next) = items.item(item as usize).expect("a place leads to a value");
        let end = path.len();
        let is_read = if matches!(node.value(), Value::Object(_)) {
            name.len() <= MAX_LEN && write_name(&mut path, name)
        } else {
            path.extend_from_slice(format!("[{item}]").as_bytes());
            true
        };
        if !is_read || path.len() > MAX_LEN {
            path.truncate(end);
            return (path, level);
        }
        node = next;
    }
    (path, place.len())
}

/// Returns the length of an edit's path, plus the size of the enclosing value that its effect has to
/// set if other servers cannot parse that path. `name` is that of a new member.
pub fn overhead(document: &Document, place: &[u32], name: &[u8]) -> usize {
    let (path, steps) = path(document, place);
    let is_too_long = path.len() + 6 * name.len() + "['']".len() > MAX_LEN;
    let whole = document
        .at(&place[..steps])
        .filter(|_| steps < place.len() || is_too_long || !is_portable_name(name));
    path.len() + whole.map_or(0, super::Node::text_len)
}

/// Escapes a name as a JSON Pointer token.
fn in_pointer(name: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(name.len() + 8);
    for &byte in name {
        match byte {
            b'~' => out.extend(b"~0"),
            b'/' => out.extend(b"~1"),
            _ => out.push(byte),
        }
    }
    out
}

/// Unescapes a JSON Pointer token.
pub fn from_pointer(name: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(name.len());
    let mut bytes = name.iter().copied().peekable();
    while let Some(byte) = bytes.next() {
        let plain = match (byte, bytes.peek()) {
            (b'~', Some(b'1')) => b'/',
            (b'~', Some(b'0')) => b'~',
            _ => {
                out.push(byte);
                continue;
            }
        };
        bytes.next();
        out.push(plain);
    }
    out
}

/// Appends the name of a new member to the path. Returns whether both JSON modules would parse the
/// name correctly.
fn write_new_name(path: &mut Vec<u8>, object: Node<'_>, name: &[u8], dialect: Dialect) -> bool {
    if dialect == Dialect::Redis || !name.iter().any(|byte| matches!(byte, b'~' | b'/')) {
        return write_name(path, name);
    }
    let escaped = in_pointer(name);
    path.push(b'[');
    write_string(path, &escaped);
    path.push(b']');
    let Value::Object(members) = object.value() else {
        return false;
    };
    is_portable_name(name) && members.member(&escaped).is_none()
}

/// Builds the effect of an edit. Must be called before the edit is applied.
///
/// # Errors
///
/// Returns `Err(n)` if other servers could not parse the path. The caller must then replicate the
/// entire value at the first `n` steps of `place`, after applying the edit.
pub fn of<'a>(
    document: &Document,
    place: &[u32],
    edit: &Edit<'a>,
    dialect: Dialect,
) -> Result<Effect<'a>, usize> {
    let (mut path, steps) = path(document, place);
    if steps < place.len() {
        return Err(steps);
    }
    let (command, rest) = match edit {
        Edit::Set(value) => ("Json.SET", vec![value.text()]),
        Edit::Remove => ("Json.DEL", Vec::new()),
        Edit::Swap => ("Json.FORGET", Vec::new()),
        Edit::Add(name, value) => {
            let object = document.at(place).expect("a place leads to a value");
            if !write_new_name(&mut path, object, name, dialect) || path.len() > MAX_LEN {
                return Err(steps);
            }
            ("Json.SET", vec![value.text()])
        }
        Edit::Insert(at, values) => {
            let values = values.iter().map(Given::text);
            (
                "Json.ARRINSERT",
                [number(*at)].into_iter().chain(values).collect(),
            )
        }
        Edit::Cut(at) => {
            path.extend_from_slice(format!("[{at}]").as_bytes());
            ("Json.DEL", Vec::new())
        }
        Edit::Keep(range) => {
            let (first, last) = match range.len() {
                0 => (1, 0),
                _ => (range.start, range.end - 1),
            };
            ("Json.ARRTRIM", vec![number(first), number(last)])
        }
        Edit::Extend(more) => ("Json.STRAPPEND", vec![more.text()]),
    };
    let path = if path == b"$" { b".".to_vec() } else { path };
    let args = [path.into()].into_iter().chain(rest).collect();
    Ok(Effect { command, args })
}

/// Builds the effect that replaces a key's entire document.
pub fn of_key<'a>(value: &Given<'a>) -> Effect<'a> {
    Effect {
        command: "Json.SET",
        args: vec![b".".into(), value.text()],
    }
}

/// Builds the effect that sets the entire current value at `place`. Used as the fallback when
/// [`of`] fails.
pub fn whole<'a>(document: &Document, place: &[u32]) -> Effect<'a> {
    let value = document.at(place).expect("a place leads to a value");
    let set = Edit::Set(value.to_document().into());
    of(document, place, &set, Dialect::Valkey).expect("this path was written before")
}

/// Returns the parsing rules for a value that will be nested inside `above` containers.
fn rules(above: usize) -> Rules {
    Rules {
        source: Source::Copy,
        depth: MAX_DEPTH.saturating_sub(above),
    }
}

/// Splits off the first bracketed step of a path. Returns the text inside the brackets and the rest
/// of the path.
fn split_step(path: &[u8]) -> Option<(&[u8], &[u8])> {
    let inner = path.strip_prefix(b"[")?;
    let quote = inner
        .first()
        .copied()
        .filter(|byte| matches!(byte, b'\'' | b'"'));
    let mut at = 0;
    if let Some(quote) = quote {
        at = 1;
        while *inner.get(at)? != quote {
            at += if inner[at] == b'\\' { 2 } else { 1 };
        }
    }
    at += inner.get(at..)?.iter().position(|byte| *byte == b']')?;
    Some((&inner[..at], &inner[at + 1..]))
}

fn read_name(step: &[u8]) -> Option<Vec<u8>> {
    if step.starts_with(b"\"") {
        let (name, _) = parse(step, rules(0)).ok()?;
        return match name.root().value() {
            Value::String(name) => Some(from_pointer(name)),
            _ => None,
        };
    }
    let quoted = step.strip_prefix(b"'")?.strip_suffix(b"'")?;
    let mut name = Vec::with_capacity(quoted.len());
    let mut bytes = quoted.iter();
    while let Some(&byte) = bytes.next() {
        name.push(match byte {
            b'\\' => *bytes.next()?,
            // An unescaped quote means a list of names, which effects never use.
            b'\'' => return None,
            _ => byte,
        });
    }
    Some(name)
}

/// Resolves an effect's path to a location. If only the last member is missing, returns its parent
/// object's location and the member's name.
fn find(document: &Document, path: &[u8]) -> Option<(Vec<u32>, Option<Vec<u8>>)> {
    let (mut place, mut node) = (Vec::new(), document.root());
    let mut rest = match path {
        b"." => b"",
        _ => path.strip_prefix(b"$")?,
    };
    while !rest.is_empty() {
        let (step, after) = split_step(rest)?;
        rest = after;
        let (number, next) = match node.value() {
            Value::Array(elements) => {
                let number = std::str::from_utf8(step).ok()?.parse().ok()?;
                (number, elements.get(number)?)
            }
            Value::Object(members) => {
                let name = read_name(step)?;
                match members.member(&name) {
                    Some(member) => member,
                    None if rest.is_empty() => return Some((place, Some(name))),
                    None => return None,
                }
            }
            _ => return None,
        };
        place.push(number as u32);
        node = next;
    }
    Some((place, None))
}

/// Applies an effect to a replica's document, which is `None` if the key does not exist. `args` are
/// the arguments after the key.
///
/// # Errors
///
/// Fails if the document has diverged from the primary's, or if the command is not a valid effect.
pub fn apply(
    effect: &[u8],
    document: &mut Option<Document>,
    args: &[&[u8]],
) -> Result<Outcome<'static>, Fault> {
    let outcome = |change| {
        let reply = Reply::Simple("OK");
        Ok(Outcome { reply, change })
    };
    let Some((path, args)) = args.split_first() else {
        return outcome(Change::Deleted);
    };
    let no_value = |text: &[u8]| Fault::from(format!("'{}' is no value", text.escape_ascii()));
    let read = |text: &[u8], above: usize| match parse(text, rules(above)) {
        Ok((value, _)) => Ok(Given::from(value)),
        Err(_) => Err(no_value(text)),
    };
    let int = |text: &[u8]| {
        let number = std::str::from_utf8(text)
            .ok()
            .and_then(|text| text.parse().ok());
        number.ok_or_else(|| no_value(text))
    };
    if let (b"Json.SET", b".", [text]) = (effect, *path, args) {
        let old = document.replace(read(text, 0)?.value);
        return outcome(Change::Replaced(Vec::new(), old));
    }
    let no_path = || Fault::from(format!("there is no '{}'", path.escape_ascii()));
    let document = document.as_mut().ok_or_else(no_path)?;
    let (place, new) = find(document, path).ok_or_else(no_path)?;
    let above = place.len();
    let edit = match (effect, args, new) {
        (b"Json.SET", [text], Some(name)) => Edit::Add(name, read(text, above + 1)?),
        (_, _, Some(_)) => return Err(no_path()),
        (b"Json.SET", [text], None) => Edit::Set(read(text, above)?),
        (b"Json.DEL", [], None) => Edit::Remove,
        (b"Json.FORGET", [], None) => Edit::Swap,
        (b"Json.ARRINSERT", [at, texts @ ..], None) => {
            let values = texts.iter().map(|text| read(text, above + 1));
            Edit::Insert(int(at)?, values.collect::<Result<_, _>>()?)
        }
        (b"Json.ARRTRIM", [first, last], None) => {
            let (first, last): (usize, usize) = (int(first)?, int(last)?);
            let end = last.checked_add(1).ok_or_else(no_path)?;
            Edit::Keep(if first < end { first..end } else { 0..0 })
        }
        (b"Json.STRAPPEND", [text], None) => Edit::Extend(read(text, above)?),
        _ => return Err("this is no effect".into()),
    };
    if edit.fits(document, &place) {
        edit.run(document, &place);
        outcome(Change::Changed(Vec::new()))
    } else {
        Err(no_path())
    }
}
