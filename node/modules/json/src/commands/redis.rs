//! The commands with RedisJSON's semantics.

mod values;

use holdfast_resp::quoting::excerpt;
use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use values::{Expand, expand, reply_format, resp};

use super::merge::merge;
use super::{
    Change, Command, Context, Edit, Editor, Given, Outcome, Reply, ReplyBudget, Targets,
    int_or_null, json, len, names, parse_int, string_len, text, type_name,
};
use crate::bson::first_value;
use crate::number::{Number as Written, shortest};
use crate::path::redis::whole;
use crate::path::{Dialect, Fault, Found, Path, Purpose, Step};
use crate::text::Format;
use crate::tree::{Document, Node, Value};

const MISSING_KEY: &str = "ERR could not perform this operation on a key that doesn't exist";
const NOT_AT_ROOT: &str = "ERR new objects must be created at the root";

pub fn run<'a>(
    command: Command,
    context: &Context,
    document: &mut Option<Document>,
    args: &[&'a [u8]],
) -> Result<Outcome<'a>, Fault> {
    use Command::*;
    let least = match command {
        ArrInsert | ArrTrim => 3,
        ArrAppend | ArrIndex | Merge | NumIncrBy | NumMultBy | NumPowBy | Set => 2,
        Debug | StrAppend | Toggle => 1,
        _ => 0,
    };
    if args.len() < least || (command == ArrIndex && args.len() > 4) {
        return Err(Fault::Arguments);
    }
    match command {
        Get => return get(context, document.as_ref(), args),
        Set => return set(context, document, args),
        Merge => return merge_patch(context, document, args),
        ArrPop => return pop(context, document, args),
        Debug if !args[0].eq_ignore_ascii_case(b"memory") => {
            return Err("ERR unknown subcommand - try `JSON.DEBUG HELP`".into());
        }
        _ => {}
    }
    let name = match command {
        Debug => args.get(1),
        StrAppend if args.len() == 1 => None,
        _ => args.first(),
    };
    let name = name.copied().unwrap_or(b".");
    let int = |at: usize, default: Option<i64>| match args.get(at) {
        Some(arg) => parse_int(arg).ok_or(Fault::from("ERR Couldn't parse as integer")),
        None => default.ok_or(Fault::Arguments),
    };
    match command {
        ArrAppend => {
            let values = parse_all(context, &args[1..])?;
            let found = arrays(context, document, name, true)?;
            values.insert(context, document, found, |len| len)
        }
        ArrInsert => {
            let index = int(1, None)?;
            let values = parse_all(context, &args[2..])?;
            let found = arrays(context, document, name, false)?;
            let at = |len: usize| {
                let index = if index < 0 { index + len as i64 } else { index };
                usize::try_from(index).ok().filter(|index| *index <= len)
            };
            let mut lens = found.fitting.iter().flatten();
            if lens.any(|len| at(*len as usize).is_none()) {
                return Err("ERR index out of bounds".into());
            }
            values.insert(context, document, found, |len| at(len).unwrap_or(len))
        }
        ArrTrim => {
            let (start, stop) = (int(1, None)?, int(2, None)?);
            let found = arrays(context, document, name, false)?;
            found.change(context, document, |node| {
                super::trim(node, |len| trimmed(start, stop, len))
            })
        }
        NumIncrBy | NumMultBy | NumPowBy => arithmetic(command, context, document, name, args[1]),
        StrAppend => append_string(context, document, name, args[args.len() - 1]),
        Toggle => toggle(context, document, name),
        Clear => clear(context, document, name),
        Del => del(context, document, name),
        ArrIndex => {
            let (start, end) = (int(2, Some(0))?, int(3, Some(0))?);
            let Some(document) = document else {
                return Err(no_path(name));
            };
            let wanted = context.parse(args[1])?.0.value;
            let index = |node: Node<'_>| index_of(node, wanted.root(), start, end);
            read(
                context,
                document,
                name,
                |node| Ok(int_or_null(index(node))),
                |node| match index(node) {
                    Some(index) => Ok(Reply::Int(index)),
                    None => Err(expected("array", kind(node))),
                },
            )
        }
        ArrLen | StrLen | ObjLen | ObjKeys | Type | Resp | Debug => {
            inspect(command, context, document.as_ref(), name)
        }
        ArrPop | Get | Merge | Set => unreachable!("handled above"),
    }
}

/// `JSON.STRAPPEND`.
fn append_string<'a>(
    context: &Context,
    document: &mut Option<Document>,
    name: &[u8],
    json: &'a [u8],
) -> Result<Outcome<'a>, Fault> {
    let found = find(context, document, name, string_len, "not a string", false)?;
    if found.fitting.iter().all(Option::is_none) {
        return found.change(context, document, |_| (None, Reply::Null));
    }
    let (more, _) = context.parse(json)?;
    let Value::String(added) = more.value.root().value() else {
        return Err(expected("string", &excerpt(json)));
    };
    let growth = more.value.text_len().saturating_mul(found.places.len());
    context.check_size(document.as_ref(), growth, growth)?;
    if let Some(document) = document {
        context.charge_copies(document, &found.places, |it| string_len(it).and(Some(it)))?;
    }
    let added = added.len() as i64;
    found.change(context, document, |node| match string_len(node) {
        Some(len) => (Some(Edit::Extend(more.clone())), Reply::Int(len + added)),
        None => (None, Reply::Null),
    })
}

/// `JSON.TOGGLE`.
fn toggle<'a>(
    context: &Context,
    document: &mut Option<Document>,
    name: &[u8],
) -> Result<Outcome<'a>, Fault> {
    let bool = |node: Node<'_>| match node.value() {
        Value::Bool(value) => Some(value),
        _ => None,
    };
    let found = find(context, document, name, bool, "not a bool", false)?;
    let many = found.many;
    found.change(context, document, |node| match node.value() {
        Value::Bool(value) => {
            let reply = match many {
                true => Reply::Int((!value).into()),
                false => text((!value).to_string()),
            };
            (Some(Edit::Set(Document::bool(!value).into())), reply)
        }
        _ => (None, Reply::Null),
    })
}

/// Executes the read-only commands that describe the values at a path.
fn inspect<'a>(
    command: Command,
    context: &Context,
    document: Option<&Document>,
    name: &[u8],
) -> Result<Outcome<'a>, Fault> {
    use Command::*;
    match command {
        ArrLen => {
            let Some(present) = document else {
                return missing(name);
            };
            read(
                context,
                present,
                name,
                |node| Ok(int_or_null(len(node, false))),
                |node| {
                    let len = len(node, false).ok_or_else(|| no_path_or(name, "not an array"))?;
                    Ok(Reply::Int(len))
                },
            )
        }
        StrLen => {
            let Some(present) = document else {
                return missing(name);
            };
            read(
                context,
                present,
                name,
                |node| Ok(int_or_null(string_len(node))),
                |node| {
                    let len = string_len(node).ok_or_else(|| expected("string", kind(node)))?;
                    Ok(Reply::Int(len))
                },
            )
        }
        ObjLen => {
            let Some(present) = document else {
                return match Path::parse(name, Dialect::Redis)?.many {
                    true => Err(no_path_or(name, "not an object")),
                    false => Ok(Reply::Null.into()),
                };
            };
            let one = |node| match len(node, true) {
                Some(len) => Ok(Reply::Int(len)),
                None => Err(expected("object", kind(node))),
            };
            let all = |node| Ok(int_or_null(len(node, true)));
            null_if_missing(read(context, present, name, all, one), name)
        }
        ObjKeys => {
            let Some(present) = document else {
                return missing(name);
            };
            let room = ReplyBudget::new(context);
            let one = |node| {
                let names = names(node, &room)?;
                names.ok_or_else(|| no_path_or(&fixed(name), "not an object"))
            };
            let all = |node| Ok(names(node, &room)?.unwrap_or(Reply::Null));
            null_if_missing(read(context, present, name, all, one), name)
        }
        Type => {
            let reply = match document {
                None => Reply::Null,
                Some(present) => {
                    let of = |node| Ok(text(kind(node)));
                    let reply = read(context, present, name, of, of);
                    null_if_missing(reply, name)?.reply
                }
            };
            Ok(if context.resp3 {
                Reply::Array(vec![reply])
            } else {
                reply
            }
            .into())
        }
        Resp => match document {
            None => Ok(Reply::Null.into()),
            Some(present) => {
                let room = ReplyBudget::new(context);
                let resp = |node| resp(node, &room);
                read(context, present, name, resp, resp)
            }
        },
        Debug => {
            let many = Path::parse(name, Dialect::Redis)?.many;
            let memory = |node: Node<'_>| Ok(Reply::Int(node.memory() as i64));
            match document {
                None if many => Ok(Reply::Array(Vec::new()).into()),
                None => Ok(Reply::Int(0).into()),
                Some(present) => read(context, present, name, memory, memory),
            }
        }
        _ => unreachable!("{command:?} describes nothing"),
    }
}

/// Returns the normalized path that RedisJSON shows in error messages.
fn fixed(path: &[u8]) -> Vec<u8> {
    whole(path).0
}

fn no_path(path: &[u8]) -> Fault {
    format!("ERR Path '{}' does not exist", excerpt(path)).into()
}

fn no_path_or(path: &[u8], or: &str) -> Fault {
    let path = excerpt(path);
    format!("ERR Path '{path}' does not exist or {or}").into()
}

fn expected(what: &str, found: &str) -> Fault {
    format!("WRONGTYPE wrong type of path value - expected {what} but found {found}").into()
}

fn kind(node: Node<'_>) -> &'static str {
    match node.value() {
        // An integer that fits in a `u64` but not in an `i64`.
        Value::Number(Written::Text(text)) if text.iter().all(u8::is_ascii_digit) => "integer",
        value => type_name(value),
    }
}

/// Returns the result of a read command for a missing key: an error for a `$` path, otherwise null.
fn missing<'a>(path: &[u8]) -> Result<Outcome<'a>, Fault> {
    match Path::parse(path, Dialect::Redis)?.many {
        true => Err(MISSING_KEY.into()),
        false => Ok(Reply::Null.into()),
    }
}

fn null_if_missing<'a>(
    outcome: Result<Outcome<'a>, Fault>,
    path: &[u8],
) -> Result<Outcome<'a>, Fault> {
    match outcome {
        Err(fault) if fault == no_path(&fixed(path)) => Ok(Reply::Null.into()),
        other => other,
    }
}

fn search<'a>(
    context: &Context,
    document: &'a Document,
    path: &Path,
    purpose: Purpose,
) -> Result<Vec<Found<'a>>, Fault> {
    let (selection, result) = context.select(document, path, purpose);
    result.map(|()| selection.found)
}

fn read<'a, 'o>(
    context: &Context,
    document: &'a Document,
    name: &[u8],
    all: impl Fn(Node<'a>) -> Result<Reply, Fault>,
    one: impl Fn(Node<'a>) -> Result<Reply, Fault>,
) -> Result<Outcome<'o>, Fault> {
    let path = Path::parse(name, Dialect::Redis)?;
    let found = search(context, document, &path, Purpose::Read)?;
    if path.many {
        let all = found.iter().map(|found| all(found.node));
        return Ok(Reply::Array(all.collect::<Result<_, _>>()?).into());
    }
    let first = found.first().ok_or_else(|| no_path(&fixed(name)))?;
    Ok(one(first.node)?.into())
}

/// The locations of the values that a command will modify. A location that occurs twice is modified
/// twice.
struct ToChange<T> {
    many: bool,
    places: Vec<Vec<u32>>,
    /// For each location, the information that the command needs about the value, or `None` if the
    /// value has the wrong type.
    fitting: Vec<Option<T>>,
}

impl<T> ToChange<T> {
    /// Modifies all values. Replies with all results for a `$` path, and otherwise with the last
    /// one.
    fn change<'a>(
        self,
        context: &Context,
        document: &mut Option<Document>,
        change: impl Fn(Node<'_>) -> (Option<Edit<'a>>, Reply),
    ) -> Result<Outcome<'a>, Fault> {
        let document = document.as_mut().expect("the values are in a document");
        let mut editor = Editor::new(context, document);
        let mut all = editor.each(&self.places, |_, node| change(node));
        let reply = if self.many {
            Reply::Array(all)
        } else {
            all.pop().unwrap_or(Reply::Null)
        };
        Ok(Outcome::edited(reply, editor))
    }
}

/// Finds the values to modify. For a legacy path (without `$`), keeps only values of the right
/// type, and fails if there are none.
fn find<T>(
    context: &Context,
    document: &Option<Document>,
    name: &[u8],
    fits: impl Fn(Node<'_>) -> Option<T>,
    or: &str,
    original: bool,
) -> Result<ToChange<T>, Fault> {
    let path = Path::parse(name, Dialect::Redis)?;
    let document = document.as_ref().ok_or(Fault::from(MISSING_KEY))?;
    let found = search(context, document, &path, Purpose::Change)?.into_iter();
    let found = found.map(|found| (found.place, fits(found.node)));
    let (places, fitting): (Vec<_>, Vec<_>) = found
        .filter(|(_, fitting)| path.many || fitting.is_some())
        .unzip();
    if !path.many && places.is_empty() {
        let name = if original { name.to_vec() } else { fixed(name) };
        return Err(no_path_or(&name, or));
    }
    Ok(ToChange {
        many: path.many,
        places,
        fitting,
    })
}

/// Finds the arrays at a path, with their lengths.
fn arrays(
    context: &Context,
    document: &Option<Document>,
    name: &[u8],
    original: bool,
) -> Result<ToChange<i64>, Fault> {
    let len = |node: Node<'_>| len(node, false);
    find(context, document, name, len, "not an array", original)
}

/// Values to insert into arrays.
struct Values<'a> {
    all: Rc<[Given<'a>]>,
    /// The greatest nesting depth among the values.
    depth: usize,
}

fn parse_all<'a>(context: &Context, values: &[&'a [u8]]) -> Result<Values<'a>, Fault> {
    let (mut all, mut deepest) = (Vec::with_capacity(values.len()), 0);
    for value in values {
        let (value, depth) = context.parse(value)?;
        all.push(value);
        deepest = deepest.max(depth);
    }
    let (all, depth) = (all.into(), deepest);
    Ok(Values { all, depth })
}

impl<'a> Values<'a> {
    /// Inserts the values into each array, at the index that `at` computes from the array's length.
    fn insert(
        &self,
        context: &Context,
        document: &mut Option<Document>,
        found: ToChange<i64>,
        at: impl Fn(usize) -> usize,
    ) -> Result<Outcome<'a>, Fault> {
        // The array itself adds a nesting level.
        let above = 1 + found.places.iter().map(Vec::len).max().unwrap_or(0);
        context.check_depth(above, self.depth)?;
        let size = |size: fn(&Document) -> usize| {
            let one: usize = self.all.iter().map(|given| 1 + size(&given.value)).sum();
            one.saturating_mul(found.places.len())
        };
        let (memory, text) = (size(Document::memory), size(Document::text_len));
        context.check_size(document.as_ref(), memory, text)?;
        found.change(context, document, |node| match len(node, false) {
            Some(len) => {
                let edit = Edit::Insert(at(len as usize), Rc::clone(&self.all));
                (Some(edit), Reply::Int(len + self.all.len() as i64))
            }
            None => (None, Reply::Null),
        })
    }
}

/// Converts the indexes of `JSON.ARRTRIM` into the half-open range of elements to keep.
fn trimmed(start: i64, stop: i64, len: i64) -> (i64, i64) {
    let normal = |index: i64| match index {
        ..0 => (index.saturating_add(len)).max(0),
        _ => index.min((len - 1).max(0)),
    };
    let stop = normal(stop);
    let start = if start < len { normal(start) } else { stop + 1 };
    match len {
        0 => (0, 0),
        _ => (start, stop + 1),
    }
}

fn index_of(node: Node<'_>, wanted: Node<'_>, start: i64, end: i64) -> Option<i64> {
    let Value::Array(elements) = node.value() else {
        return None;
    };
    let len = elements.len() as i64;
    let start = if start < 0 {
        (start.saturating_add(len)).max(0)
    } else {
        start.min((len - 1).max(0))
    };
    let end = match end {
        0 => len,
        ..0 => (end.saturating_add(len)).max(0),
        _ => end.min(len),
    };
    let mut range = elements
        .iter()
        .enumerate()
        .take(end as usize)
        .skip(start as usize);
    // Unlike in valkey-json, 1 does not equal 1.0.
    let same = |a: Node<'_>| kind(a) == kind(wanted) && a == wanted;
    Some(
        range
            .find(|(_, (_, element))| same(*element))
            .map_or(-1, |(index, _)| index as i64),
    )
}

#[derive(Clone, Copy)]
enum Number {
    Int(i64),
    Double(f64),
}

impl Number {
    fn of(node: Node<'_>) -> Option<Number> {
        match node.value() {
            Value::Int(value) => Some(Number::Int(value)),
            Value::Number(text) => Some(Number::Double(text.to_double())),
            _ => None,
        }
    }

    fn double(self) -> f64 {
        match self {
            Number::Int(value) => value as f64,
            Number::Double(value) => value,
        }
    }

    fn document(self) -> Document {
        match self {
            Number::Int(value) => Document::int(value),
            Number::Double(value) => Document::number(&shortest(value)),
        }
    }

    /// Applies an arithmetic command to this number.
    fn calculate(self, command: Command, operand: Number) -> Number {
        if let (Number::Int(a), Number::Int(b)) = (self, operand) {
            match command {
                Command::NumIncrBy => return Number::Int(a.wrapping_add(b)),
                Command::NumMultBy => return Number::Int(a.wrapping_mul(b)),
                _ => {
                    let power = u32::try_from(b).ok().and_then(|b| a.checked_pow(b));
                    if let Some(power) = power {
                        return Number::Int(power);
                    }
                }
            }
        }
        let (a, b) = (self.double(), operand.double());
        Number::Double(match command {
            Command::NumIncrBy => a + b,
            Command::NumMultBy => a * b,
            _ => a.powf(b),
        })
    }
}

fn arithmetic<'a>(
    command: Command,
    context: &Context,
    document: &mut Option<Document>,
    name: &[u8],
    operand: &[u8],
) -> Result<Outcome<'a>, Fault> {
    // With RESP3, a legacy path is treated as a `$` path.
    let for_many = context.resp3.then(|| fixed(name));
    let name = for_many.as_deref().unwrap_or(name);
    let found = find(
        context,
        document,
        name,
        Number::of,
        "does not contains a number",
        false,
    )?;
    let operand = context.parse(operand)?.0.value;
    let Some(operand) = Number::of(operand.root()) else {
        return Err("bad input number".into());
    };
    context.check_size(document.as_ref(), 0, 0)?;
    let (many, resp3) = (found.many, context.resp3);
    // Check all results before modifying anything. A value that is selected twice is updated twice.
    let mut results = HashMap::new();
    for (place, number) in found.places.iter().zip(&found.fitting) {
        let before = results.get(&place[..]).or(number.as_ref()).copied();
        if let Some(result) = before.map(|number| number.calculate(command, operand)) {
            if !result.double().is_finite() {
                return Err("result is not a number".into());
            }
            results.insert(&place[..], result);
        }
    }
    drop(results);
    let mut outcome = found.change(context, document, |node| {
        let Some(number) = Number::of(node) else {
            return (None, Reply::Null);
        };
        let result = number.calculate(command, operand);
        let value = result.document();
        let reply = match result {
            Number::Int(value) if resp3 => Reply::Int(value),
            Number::Double(value) if resp3 => Reply::Double(value),
            _ => json(value.root()),
        };
        (Some(Edit::Set(value.into())), reply)
    })?;
    if let (true, false, Reply::Array(all)) = (many, resp3, &outcome.reply) {
        let all: Vec<&[u8]> = (all.iter())
            .map(|reply| match reply {
                Reply::Text(text) => &text[..],
                _ => b"null",
            })
            .collect();
        outcome.reply = text([b"[", &all.join(&b","[..])[..], b"]"].concat());
    }
    Ok(outcome)
}

fn clear<'a>(
    context: &Context,
    document: &mut Option<Document>,
    name: &[u8],
) -> Result<Outcome<'a>, Fault> {
    let path = Path::parse(name, Dialect::Redis)?;
    let document = document.as_mut().ok_or(Fault::from(MISSING_KEY))?;
    let cleared = |node: Node<'_>| match node.value() {
        Value::Array(items) if !items.is_empty() => Some(Document::empty(false)),
        Value::Object(items) if !items.is_empty() => Some(Document::empty(true)),
        Value::Int(value) if value != 0 => Some(Document::int(0)),
        Value::Number(text) if text.to_double() != 0.0 => Some(Document::int(0)),
        _ => None,
    };
    let found = search(context, document, &path, Purpose::Change)?.into_iter();
    let found = found.filter(|found| cleared(found.node).is_some());
    // Values inside a cleared container are not counted.
    let places = outermost(found.map(|found| found.place).collect());
    let mut editor = Editor::new(context, document);
    editor.each(&places, |_, node| {
        (cleared(node).map(|value| Edit::Set(value.into())), ())
    });
    Ok(Outcome::edited(Reply::Int(places.len() as i64), editor))
}

/// Removes the locations that are nested inside other locations.
fn outermost(mut places: Vec<Vec<u32>>) -> Vec<Vec<u32>> {
    places.sort_unstable();
    places.dedup_by(|place, above| place.starts_with(above));
    places
}

fn del<'a>(
    context: &Context,
    document: &mut Option<Document>,
    name: &[u8],
) -> Result<Outcome<'a>, Fault> {
    let path = Path::parse(name, Dialect::Redis)?;
    let Some(document) = document else {
        return Ok(Reply::Int(0).into());
    };
    // Deleting the whole key needs no memory, so it must not be charged as an edit.
    let places = match path.steps.is_empty() {
        true => vec![Vec::new()],
        false => {
            let found = search(context, document, &path, Purpose::Change)?.into_iter();
            found.map(|found| found.place).collect()
        }
    };
    if places.iter().any(Vec::is_empty) {
        return Ok(Outcome {
            reply: Reply::Int(1),
            change: Change::Deleted,
        });
    }
    // Values inside a deleted container are not counted.
    let places = outermost(places);
    let mut editor = Editor::new(context, document);
    editor.each(&places, |_, _| (Some(Edit::Swap), ()));
    Ok(Outcome::edited(Reply::Int(places.len() as i64), editor))
}

/// Parses the `FORMAT` argument of a command that sets values. Returns whether the value is BSON.
fn is_bson(format: Option<&&[u8]>) -> Result<bool, Fault> {
    match format {
        Some(&(b"JSON" | b"STRING")) => Ok(false),
        Some(&b"BSON") => Ok(true),
        Some(_) => Err("ERR wrong format".into()),
        None => Err(Fault::Arguments),
    }
}

fn parse_as<'a>(
    context: &Context,
    value: &'a [u8],
    bson: bool,
) -> Result<(Given<'a>, usize), Fault> {
    if !bson {
        return context.parse(value);
    }
    let document = first_value(value, context.depth()).ok_or(Fault::from("ERR invalid BSON"))?;
    let depth = document.root().depth() + 1;
    Ok((context.normalized(document, value)?, depth))
}

/// Finds what a path would set: existing values, unless `new` (`NX`) is set, or else new members,
/// unless `old` (`XX`) is set.
pub fn targets(
    context: &Context,
    document: Option<&Document>,
    name: &[u8],
    new: bool,
    old: bool,
) -> Result<Targets, Fault> {
    let is_root = fixed(name) == b"$";
    let document = match document {
        None if old => return Ok(Targets::default()),
        None if !is_root => return Err(NOT_AT_ROOT.into()),
        Some(_) if is_root && new => return Ok(Targets::default()),
        Some(document) if !is_root => document,
        _ => return Ok(Targets::of_key()),
    };
    let path = Path::parse(name, Dialect::Redis)?;
    let found = search(context, document, &path, Purpose::Change)?;
    if !new && !found.is_empty() {
        return Ok(Targets {
            places: found.into_iter().map(|found| found.place).collect(),
            ..Targets::default()
        });
    }
    if old {
        return Ok(Targets::default());
    }
    if !(path.steps.iter()).all(|step| matches!(step, Step::Name(_) | Step::Index(_))) {
        return Err("Err wrong static path".into());
    }
    let mut above = path.clone();
    match above.steps.pop() {
        Some(Step::Name(name)) => {
            let objects = search(context, document, &above, Purpose::Change)?.into_iter();
            let objects = objects.filter(|object| match object.node.value() {
                Value::Object(members) => members.member(&name).is_none(),
                _ => false,
            });
            let objects = Vec::from_iter(objects.map(|object| object.place));
            context.charge_rewrites(document, objects.iter().map(|it| (&it[..], &name[..])))?;
            Ok(Targets {
                objects,
                name,
                ..Targets::default()
            })
        }
        Some(_) if found.is_empty() => Err("ERR array index out of range".into()),
        Some(_) => Ok(Targets::default()),
        None => Err("Err path must end with object key to set".into()),
    }
}

fn set<'a>(
    context: &Context,
    document: &mut Option<Document>,
    args: &[&'a [u8]],
) -> Result<Outcome<'a>, Fault> {
    let (mut new, mut old, mut bson) = (false, false, false);
    let mut options = args[2..].iter();
    while let Some(option) = options.next() {
        if option.eq_ignore_ascii_case(b"nx") && !new && !old {
            new = true;
        } else if option.eq_ignore_ascii_case(b"xx") && !new && !old {
            old = true;
        } else if option.eq_ignore_ascii_case(b"format") {
            bson = is_bson(options.next())?;
        } else {
            return Err("ERR syntax error".into());
        }
    }
    let (value, depth) = parse_as(context, args[1], bson)?;
    let targets = targets(context, document.as_ref(), args[0], new, old)?;
    targets.check(context, document.as_ref(), &value, depth)?;
    if targets.is_empty() {
        return Ok(Reply::Null.into());
    }
    Ok(targets.set(context, document, &value))
}

fn merge_patch<'a>(
    context: &Context,
    document: &mut Option<Document>,
    args: &[&'a [u8]],
) -> Result<Outcome<'a>, Fault> {
    let mut bson = false;
    let mut options = args[2..].iter();
    while let Some(option) = options.next() {
        if !option.eq_ignore_ascii_case(b"format") {
            return Err("ERR syntax error".into());
        }
        bson = is_bson(options.next())?;
    }
    let (value, depth) = parse_as(context, args[1], bson)?;
    let mut targets = targets(context, document.as_ref(), args[0], false, false)?;
    if document.is_some() && targets.whole {
        // Merge into the existing root instead of replacing the document.
        (targets.whole, targets.places) = (false, vec![Vec::new()]);
    }
    targets.check(context, document.as_ref(), &value, depth)?;
    let Some(present) = document else {
        return Ok(targets.set(context, document, &value));
    };
    if targets.places.is_empty() {
        return match targets.is_empty() {
            true => Ok(Reply::Null.into()),
            false => Ok(targets.set(context, document, &value)),
        };
    }
    let mut editor = Editor::new(context, present);
    merge(context, &mut editor, &targets.places, value.value.root())?;
    Ok(Outcome::edited(Reply::Simple("OK"), editor))
}

fn get<'a>(
    context: &Context,
    document: Option<&Document>,
    args: &[&[u8]],
) -> Result<Outcome<'a>, Fault> {
    let (mut rest, mut how, mut has_path) = (Vec::new(), Expand::No, false);
    let mut options = args.iter();
    while let Some(&arg) = options.next() {
        if !arg.eq_ignore_ascii_case(b"format") {
            rest.push(arg);
            if [&b"indent"[..], b"newline", b"space"]
                .iter()
                .any(|option| arg.eq_ignore_ascii_case(option))
            {
                rest.push(options.next().ok_or(Fault::Arguments)?);
            } else {
                has_path |= !arg.eq_ignore_ascii_case(b"noescape");
            }
            continue;
        }
        if !context.resp3 && !has_path {
            return Err("ERR FORMAT argument is not supported on RESP2".into());
        }
        let format = options.next();
        if format.is_some_and(|format| *format == b"STRINGS") {
            return Err("ERR wrong reply format".into());
        }
        how = reply_format(format)?;
    }
    if !context.resp3 {
        how = Expand::No;
    }
    let (format, mut paths) = super::get_args(&rest)?;
    let Some(document) = document else {
        return Ok(Reply::Null.into());
    };
    if paths.is_empty() {
        paths.push(b".");
    }
    if how != Expand::No {
        let (mut all, room) = (Vec::with_capacity(paths.len()), ReplyBudget::new(context));
        for name in paths {
            let found = match Path::parse(name, Dialect::Redis) {
                Ok(path) => search(context, document, &path, Purpose::Read)?,
                Err(_) => Vec::new(),
            };
            let values = found.iter();
            let values = values.map(|found| expand(found.node, how, &format, &room));
            all.push(Reply::Array(values.collect::<Result<_, _>>()?));
        }
        return Ok(Reply::Array(all).into());
    }
    let mut out = Vec::new();
    if let [name] = paths[..] {
        write_path(context, &mut out, document, name, None, &format, 0)?;
        return Ok(Reply::Text(out).into());
    }
    let many = paths.iter().any(|name| whole(name).1);
    out.push(b'{');
    let (mut first, mut seen) = (true, HashSet::new());
    for name in paths.into_iter().filter(|name| seen.insert(*name)) {
        if Path::parse(name, Dialect::Redis).is_err() {
            continue;
        }
        if !std::mem::take(&mut first) {
            out.push(b',');
        }
        context.begin_line(&mut out, &format, 1)?;
        crate::text::write_string(&mut out, name);
        out.push(b':');
        out.extend_from_slice(format.space);
        write_path(context, &mut out, document, name, Some(many), &format, 1)?;
    }
    if !first {
        context.begin_line(&mut out, &format, 0)?;
    }
    out.push(b'}');
    Ok(Reply::Text(out).into())
}

/// Writes all matches of a path as a JSON array, or only the first match for a legacy path.
fn write_path(
    context: &Context,
    out: &mut Vec<u8>,
    document: &Document,
    name: &[u8],
    many: Option<bool>,
    format: &Format<'_>,
    level: usize,
) -> Result<(), Fault> {
    let path = Path::parse(name, Dialect::Redis)?;
    let found = search(context, document, &path, Purpose::Read)?;
    if !many.unwrap_or(path.many) {
        let name = if many.is_some() {
            name.to_vec()
        } else {
            fixed(name)
        };
        let first = found.first().ok_or_else(|| no_path(&name))?;
        return context.write(out, first.node, format, level);
    }
    out.push(b'[');
    for (number, found) in found.iter().enumerate() {
        if number > 0 {
            out.push(b',');
        }
        context.begin_line(out, format, level + 1)?;
        context.write(out, found.node, format, level + 1)?;
    }
    if !found.is_empty() {
        context.begin_line(out, format, level)?;
    }
    out.push(b']');
    Ok(())
}

/// Returns the matches of a path as JSON text, for `JSON.MGET`.
pub fn get_text(context: &Context, document: &Document, name: &[u8]) -> Result<Reply, Fault> {
    let mut out = Vec::new();
    write_path(
        context,
        &mut out,
        document,
        name,
        None,
        &Format::default(),
        0,
    )?;
    Ok(Reply::Text(out))
}

fn pop<'a>(
    context: &Context,
    document: &mut Option<Document>,
    args: &[&[u8]],
) -> Result<Outcome<'a>, Fault> {
    let (mut args, mut how) = (args, Expand::No);
    if let [first, format, rest @ ..] = args
        && first.eq_ignore_ascii_case(b"format")
    {
        how = reply_format(Some(format))?;
        if *format == b"STRING" {
            return Err("ERR wrong reply format".into());
        }
        if !context.resp3 {
            return Err("ERR FORMAT argument is not supported on RESP2".into());
        }
        args = rest;
    }
    let name = args.first().copied().unwrap_or(b".");
    let index = args.get(1).and_then(|index| parse_int(index)).unwrap_or(-1);
    if how != Expand::No && !Path::parse(name, Dialect::Redis)?.many {
        return Err("Legacy paths are supported only with FORMAT STRINGS".into());
    }
    let show = |element: Node<'_>| match how {
        Expand::No => json(element),
        _ => expand(element, how, &Format::default(), &ReplyBudget::endless())
            .expect("there is room for all"),
    };
    let found = arrays(context, document, name, false)?;
    if let Some(document) = document.as_ref() {
        // An array that is selected repeatedly can lose any of its elements.
        let count = found.places.len();
        let repeats = count > 1 && found.places.iter().collect::<HashSet<_>>().len() < count;
        let removed =
            |array| super::popped(array, index).map(|it| if repeats { array } else { it.1 });
        context.charge_copies(document, &found.places, removed)?;
        if how != Expand::No {
            // An expanded reply is much larger than its value, and cannot fail after the change.
            let budget = ReplyBudget::new(context);
            let arrays = found.places.iter().filter_map(|it| document.at(it));
            for element in arrays.filter_map(removed) {
                expand(element, how, &Format::default(), &budget)?;
            }
        }
    }
    found.change(context, document, |node| super::pop(node, index, show))
}
