//! The commands with valkey-json's semantics.

use std::rc::Rc;

use super::merge::merge;
use super::{
    Change, Command, Context, Edit, Editor, Outcome, Reply, ReplyBudget, Targets, get_args,
    int_or_null, json, len, names, parse_int, string_len, text, type_name,
};
use crate::number::{precise, short};
use crate::path::{Dialect, Fault, Found, Path, Purpose, unique};
use crate::text::{Format, write_string};
use crate::tree::{Document, Node, Value};

/// The arguments that are validated before the key is looked up.
pub struct Arguments<'a> {
    /// The integer arguments `first` and `second`, such as array indexes.
    first: i64,
    second: i64,
    /// The operand of an arithmetic command.
    operand: Option<Document>,
    format: Format<'a>,
    paths: Vec<&'a [u8]>,
    /// Whether `NX` and `XX` were given, in that order.
    only: (bool, bool),
}

impl<'a> Arguments<'a> {
    pub fn read(
        command: Command,
        context: &Context,
        args: &[&'a [u8]],
    ) -> Result<Arguments<'a>, Fault> {
        use Command::*;
        let allowed = match command {
            ArrAppend => 2..=usize::MAX,
            ArrIndex => 2..=4,
            ArrInsert => 3..=usize::MAX,
            ArrPop => 0..=2,
            ArrTrim => 3..=3,
            Debug => 1..=2,
            Get => 0..=usize::MAX,
            Merge | NumIncrBy | NumMultBy | NumPowBy => 2..=2,
            Set => 2..=3,
            StrAppend => 1..=2,
            ArrLen | Clear | Del | ObjKeys | ObjLen | Resp | StrLen | Toggle | Type => 0..=1,
        };
        if !allowed.contains(&args.len()) {
            return Err(Fault::Arguments);
        }
        let int = |at: usize, default: i64| match args.get(at) {
            Some(arg) => parse_int(arg).ok_or(Fault::ValueNotInteger),
            None => Ok(default),
        };
        let (first, second) = match command {
            ArrIndex => (int(2, 0)?, int(3, 0)?),
            ArrInsert => (int(1, 0)?, 0),
            ArrPop => (int(1, -1)?, 0),
            ArrTrim => (int(1, 0)?, int(2, 0)?),
            _ => (0, 0),
        };
        let operand = match command {
            NumIncrBy | NumMultBy | NumPowBy => match context.parse(args[1]) {
                Ok((given, _)) if is_number(given.value.root()) => Some(given.value),
                _ => return Err(Fault::ValueNotNumber),
            },
            _ => None,
        };
        let (format, paths) = match command {
            Get => get_args(args)?,
            _ => (Format::default(), Vec::new()),
        };
        let only = match args.get(2).filter(|_| command == Set) {
            None => (false, false),
            Some(option) if option.eq_ignore_ascii_case(b"nx") => (true, false),
            Some(option) if option.eq_ignore_ascii_case(b"xx") => (false, true),
            Some(_) => return Err(Fault::Syntax),
        };
        Ok(Arguments {
            first,
            second,
            operand,
            format,
            paths,
            only,
        })
    }
}

pub fn run<'a>(
    command: Command,
    context: &Context,
    document: &mut Option<Document>,
    args: &[&'a [u8]],
) -> Result<Outcome<'a>, Fault> {
    use Command::*;
    let read = Arguments::read(command, context, args)?;
    if command == Set || command == Merge && document.is_none() {
        return set(context, document, args, read.only);
    }
    let Some(present) = document else {
        return match command {
            Del => Ok(Reply::Int(0).into()),
            ArrLen | Debug | Get | ObjKeys | ObjLen | Resp | StrLen | Type => {
                Ok(Reply::Null.into())
            }
            _ => Err(Fault::NoDocument),
        };
    };
    if command == Get {
        return Ok(get(context, present, &read.format, &read.paths)?.into());
    }
    let path = match command {
        Debug => args.get(1),
        StrAppend if args.len() == 1 => None,
        _ => args.first(),
    };
    let path = path.copied().unwrap_or(b".");
    if command == Del && matches!(path, b"." | b"$") {
        return Ok(Outcome {
            reply: Reply::Int(1),
            change: Change::Deleted,
        });
    }
    let path = Path::parse(path, Dialect::Valkey)?;
    let (first, second) = (read.first, read.second);
    match command {
        ArrAppend => insert(context, present, &path, None, &args[1..]),
        ArrInsert => insert(context, present, &path, Some(first), &args[2..]),
        ArrPop => pop(context, present, &path, first),
        ArrTrim => trim(context, present, &path, first, second),
        Clear => clear(context, present, &path),
        Del => del(context, present, &path),
        Merge => merge_patch(context, present, &path, args[1]),
        NumIncrBy | NumMultBy | NumPowBy => {
            let operand = read.operand.expect("these commands have a number");
            arithmetic(command, context, present, &path, operand.root())
        }
        StrAppend => str_append(context, present, &path, args[args.len() - 1]),
        Toggle => toggle(context, present, &path),
        ArrIndex => arr_index(context, present, &path, args[1], first, second),
        Debug => debug(context, present, args[0], &path, args.len() == 1),
        ArrLen => lengths(
            context,
            present,
            &path,
            |node| len(node, false),
            Fault::NotArray,
        ),
        ObjLen => lengths(
            context,
            present,
            &path,
            |node| len(node, true),
            Fault::NotObject,
        ),
        StrLen => lengths(context, present, &path, string_len, Fault::NotString),
        ObjKeys => obj_keys(context, present, &path),
        Type => match self::read(context, present, &path) {
            Err(Fault::Path | Fault::NoPath) => Ok(Reply::Null.into()),
            found => one_or_all(&path, found?, |node| {
                Ok(Reply::Simple(type_name(node.value())))
            }),
        },
        Resp => {
            let room = ReplyBudget::new(context);
            one_or_all(&path, self::read(context, present, &path)?, |node| {
                resp(node, &room)
            })
        }
        Get | Set => unreachable!("handled above"),
    }
}

/// Finds values to read. A legacy path (without `$`) must match at least one.
fn read<'a>(
    context: &Context,
    document: &'a Document,
    path: &Path,
) -> Result<Vec<Found<'a>>, Fault> {
    let (selection, result) = context.select(document, path, Purpose::Read);
    match result {
        Err(fault) if !path.many || fault.is_fatal() => Err(fault),
        _ if !path.many && selection.found.is_empty() => Err(Fault::NoPath),
        _ => Ok(selection.found),
    }
}

/// Finds values to modify. A legacy path (without `$`) must match at least one of the right type.
fn find<'a>(
    context: &Context,
    document: &'a Document,
    path: &Path,
    fits: impl Fn(Node<'_>) -> bool,
    none: Fault,
) -> Result<Vec<Found<'a>>, Fault> {
    let (selection, result) = context.select(document, path, Purpose::Change);
    result?;
    let found = unique(selection.found);
    if !path.many && !found.iter().any(|found| fits(found.node)) {
        return Err(match found.is_empty() {
            true => Fault::NoPath,
            false => none,
        });
    }
    Ok(found)
}

fn places(found: Vec<Found<'_>>) -> Vec<Vec<u32>> {
    found.into_iter().map(|found| found.place).collect()
}

fn one_or_all<'a>(
    path: &Path,
    found: Vec<Found<'_>>,
    reply: impl Fn(Node<'_>) -> Result<Reply, Fault>,
) -> Result<Outcome<'a>, Fault> {
    if !path.many {
        return Ok(reply(found[0].node)?.into());
    }
    let all = found.iter().map(|found| reply(found.node));
    Ok(Reply::Array(all.collect::<Result<_, _>>()?).into())
}

/// Returns all results for a `$` path, or the first non-null result for a legacy path.
fn results(path: &Path, mut all: Vec<Reply>) -> Reply {
    if path.many {
        return Reply::Array(all);
    }
    match all.iter().position(|reply| *reply != Reply::Null) {
        Some(first) => all.swap_remove(first),
        None => Reply::Null,
    }
}

fn is_number(node: Node<'_>) -> bool {
    matches!(node.value(), Value::Int(_) | Value::Number(_))
}

fn array_len(node: Node<'_>) -> Option<usize> {
    len(node, false).map(|len| len as usize)
}

fn is_array(node: Node<'_>) -> bool {
    matches!(node.value(), Value::Array(_))
}

/// Finds what a path would set. `document` is `None` if the key does not exist.
pub fn targets(
    context: &Context,
    document: Option<&Document>,
    path: &[u8],
) -> Result<Targets, Fault> {
    if matches!(path, b"." | b"$") {
        return Ok(Targets::of_key());
    }
    let document = document.ok_or(Fault::NewKeyNotRoot)?;
    let path = Path::parse(path, Dialect::Valkey)?;
    let (mut selection, result) = context.select(document, &path, Purpose::Set);
    result?;
    selection.missing.sort_unstable();
    selection.missing.dedup();
    let mut targets = Targets {
        // valkey-json unescapes the name as a JSON Pointer token, so the resulting member may
        // already exist.
        name: super::effect::from_pointer(&selection.name),
        ..Targets::default()
    };
    targets.places = places(unique(selection.found));
    if targets.name == selection.name {
        targets.objects = selection.missing;
        return Ok(targets);
    }
    for object in selection.missing {
        match document.at(&object).map(Node::value) {
            Some(Value::Object(members)) if members.member(&targets.name).is_some() => {
                let member = members
                    .member(&targets.name)
                    .map(|(number, _)| number as u32);
                targets
                    .places
                    .push(object.into_iter().chain(member).collect());
            }
            _ => targets.objects.push(object),
        }
    }
    Ok(targets)
}

fn set<'a>(
    context: &Context,
    document: &mut Option<Document>,
    args: &[&'a [u8]],
    (new, old): (bool, bool),
) -> Result<Outcome<'a>, Fault> {
    let targets = targets(context, document.as_ref(), args[0])?;
    let (finds, adds) = match targets.whole {
        true => (document.is_some(), document.is_none()),
        false => (!targets.places.is_empty(), !targets.objects.is_empty()),
    };
    if (new && finds) || (old && adds) {
        return Ok(Reply::Null.into());
    }
    let (value, depth) = context.parse(args[1])?;
    targets.check(context, document.as_ref(), &value, depth)?;
    Ok(targets.set(context, document, &value))
}

pub fn get(
    context: &Context,
    document: &Document,
    format: &Format<'_>,
    paths: &[&[u8]],
) -> Result<Reply, Fault> {
    let mut out = Vec::new();
    if paths.len() < 2 {
        let path = Path::parse(paths.first().copied().unwrap_or(b"."), Dialect::Valkey)?;
        let found = read(context, document, &path)?;
        if path.many {
            write_list(context, &mut out, &found, format, 0)?;
        } else {
            context.write(&mut out, found[0].node, format, 0)?;
        }
        return Ok(Reply::Text(out));
    }
    let many = paths.iter().any(|path| path.starts_with(b"$"));
    out.push(b'{');
    for (number, text) in paths.iter().enumerate() {
        let mut path = Path::parse(text, Dialect::Valkey)?;
        path.many = many;
        let found = read(context, document, &path)?;
        if number > 0 {
            out.push(b',');
        }
        context.begin_line(&mut out, format, 1)?;
        write_string(&mut out, text);
        out.push(b':');
        out.extend_from_slice(format.space);
        if many {
            write_list(context, &mut out, &found, format, 1)?;
        } else {
            context.write(&mut out, found[0].node, format, 1)?;
        }
    }
    context.begin_line(&mut out, format, 0)?;
    out.push(b'}');
    Ok(Reply::Text(out))
}

fn write_list(
    context: &Context,
    out: &mut Vec<u8>,
    found: &[Found<'_>],
    format: &Format<'_>,
    level: usize,
) -> Result<(), Fault> {
    out.push(b'[');
    for (number, found) in found.iter().enumerate() {
        if number > 0 {
            out.push(b',');
        }
        context.begin_line(out, format, level + 1)?;
        context.write(out, found.node, format, level + 1)?;
    }
    // With several paths, even an empty list has its closing bracket on a new line.
    if !found.is_empty() || level > 0 {
        context.begin_line(out, format, level)?;
    }
    out.push(b']');
    Ok(())
}

fn del<'a>(context: &Context, document: &mut Document, path: &Path) -> Result<Outcome<'a>, Fault> {
    let (selection, result) = context.select(document, path, Purpose::Delete);
    match result {
        Err(Fault::Path | Fault::NoPath) => return Ok(Reply::Int(0).into()),
        result => result?,
    }
    if !path.many && selection.found.is_empty() {
        return Ok(Reply::Int(0).into());
    }
    let found = unique(selection.found).into_iter().map(|found| found.place);
    // Skip the root, because removing it would require deleting the key.
    let places: Vec<_> = found.filter(|place| !place.is_empty()).collect();
    let mut editor = Editor::new(context, document);
    editor.each(&places, |_, _| (Some(Edit::Remove), ()));
    Ok(Outcome::edited(Reply::Int(places.len() as i64), editor))
}

fn merge_patch<'a>(
    context: &Context,
    document: &mut Document,
    path: &Path,
    patch: &'a [u8],
) -> Result<Outcome<'a>, Fault> {
    let (patch, depth) = context.parse(patch)?;
    let (mut selection, result) = context.select(document, path, Purpose::Set);
    result?;
    selection.missing.sort_unstable();
    selection.missing.dedup();
    let found = unique(selection.found).into_iter();
    let targets = Targets {
        whole: false,
        places: found.map(|found| found.place).collect(),
        objects: selection.missing,
        name: selection.name,
    };
    targets.check(context, Some(document), &patch, depth)?;
    let mut editor = Editor::new(context, document);
    merge(context, &mut editor, &targets.places, patch.value.root())?;
    editor.each(&targets.objects, |_, _| {
        (Some(Edit::Add(targets.name.clone(), patch.clone())), ())
    });
    Ok(Outcome::edited(Reply::Simple("OK"), editor))
}

fn double(node: Node<'_>) -> f64 {
    match node.value() {
        Value::Int(value) => value as f64,
        Value::Number(text) => text.to_double(),
        _ => f64::NAN,
    }
}

/// Applies an arithmetic command to a number.
fn calculate(command: Command, number: Node<'_>, operand: Node<'_>) -> Result<Document, Fault> {
    if let (Command::NumIncrBy, Value::Int(a), Value::Int(b)) =
        (command, number.value(), operand.value())
        && let Some(sum) = a.checked_add(b)
    {
        return Ok(Document::int(sum));
    }
    let (a, b) = (double(number), double(operand));
    let (value, overflow) = match command {
        Command::NumIncrBy => (a + b, Fault::AdditionOverflow),
        Command::NumMultBy => (a * b, Fault::MultiplicationOverflow),
        _ => (a.powf(b), Fault::MultiplicationOverflow),
    };
    if !value.is_finite() {
        return Err(overflow);
    }
    let is_int = value as i64 as f64 == value && value < i64::MAX as f64;
    Ok(match command {
        Command::NumMultBy if is_int => Document::int(value as i64),
        _ => Document::number(&precise(value)),
    })
}

fn arithmetic<'a>(
    command: Command,
    context: &Context,
    document: &mut Document,
    path: &Path,
    operand: Node<'_>,
) -> Result<Outcome<'a>, Fault> {
    context.check_size(Some(document), 0, 0)?;
    let (selection, result) = context.select(document, path, Purpose::Change);
    result?;
    let found = unique(selection.found);
    let (mut places, mut values) = (
        Vec::with_capacity(found.len()),
        Vec::with_capacity(found.len()),
    );
    for found in found {
        let number = Some(found.node).filter(|node| is_number(*node));
        values.push(
            number
                .map(|number| calculate(command, number, operand))
                .transpose()?,
        );
        places.push(found.place);
    }
    if !path.many && values.iter().all(Option::is_none) {
        return Err(match values.is_empty() {
            true => Fault::NoPath,
            false => Fault::NotNumber,
        });
    }
    let mut reply = Vec::with_capacity(32);
    for (at, value) in values.iter().enumerate() {
        match (value, path.many) {
            (Some(value), true) => {
                reply.push(if at > 0 { b',' } else { b'[' });
                value.root().write(&mut reply);
            }
            (None, true) => reply.extend_from_slice(if at > 0 { b",null" } else { b"[null" }),
            (Some(value), false) => reply = value.to_text(),
            (None, false) => {}
        }
    }
    if path.many {
        reply.extend_from_slice(match values.is_empty() {
            true => &b"[]"[..],
            false => &b"]"[..],
        });
    }
    let mut editor = Editor::new(context, document);
    editor.each(&places, |at, _| {
        (values[at].take().map(|value| Edit::Set(value.into())), ())
    });
    Ok(Outcome::edited(text(reply), editor))
}

fn lengths<'a>(
    context: &Context,
    document: &Document,
    path: &Path,
    len: impl Fn(Node<'_>) -> Option<i64>,
    none: Fault,
) -> Result<Outcome<'a>, Fault> {
    let found = read(context, document, path)?;
    let all = found.iter().map(|found| int_or_null(len(found.node)));
    match results(path, all.collect()) {
        Reply::Null => Err(none),
        reply => Ok(reply.into()),
    }
}

fn str_append<'a>(
    context: &Context,
    document: &mut Document,
    path: &Path,
    json: &'a [u8],
) -> Result<Outcome<'a>, Fault> {
    let is_string = |node: Node<'_>| string_len(node).is_some();
    let places = places(find(context, document, path, is_string, Fault::NotString)?);
    let (more, _) = context.parse(json)?;
    let Value::String(added) = more.value.root().value() else {
        return Err(Fault::ValueNotString);
    };
    let growth = more.value.text_len().saturating_mul(places.len());
    context.check_size(Some(document), growth, growth)?;
    context.charge_copies(document, &places, |it| string_len(it).and(Some(it)))?;
    let added = added.len() as i64;
    let mut editor = Editor::new(context, document);
    let mut lengths = editor.each(&places, |_, node| match string_len(node) {
        Some(len) => (Some(Edit::Extend(more.clone())), Reply::Int(len + added)),
        None => (None, Reply::Null),
    });
    if !path.many {
        lengths.reverse();
    }
    Ok(Outcome::edited(results(path, lengths), editor))
}

fn toggle<'a>(
    context: &Context,
    document: &mut Document,
    path: &Path,
) -> Result<Outcome<'a>, Fault> {
    let is_bool = |node: Node<'_>| matches!(node.value(), Value::Bool(_));
    let (selection, result) = context.select(document, path, Purpose::Change);
    match result {
        Err(fault) if !path.many || fault.is_fatal() => return Err(fault),
        _ => {}
    }
    let found = unique(selection.found);
    if !path.many && !found.iter().any(|found| is_bool(found.node)) {
        return Err(match found.is_empty() {
            true => Fault::NoPath,
            false => Fault::NotBool,
        });
    }
    let places: Vec<_> = found.into_iter().map(|found| found.place).collect();
    let mut editor = Editor::new(context, document);
    let all = editor.each(&places, |_, node| match node.value() {
        Value::Bool(value) => {
            let reply = match path.many {
                true => Reply::Int((!value).into()),
                false => text((!value).to_string()),
            };
            (Some(Edit::Set(Document::bool(!value).into())), reply)
        }
        _ => (None, Reply::Null),
    });
    Ok(Outcome::edited(results(path, all), editor))
}

fn obj_keys<'a>(context: &Context, document: &Document, path: &Path) -> Result<Outcome<'a>, Fault> {
    let found = match read(context, document, path) {
        Err(Fault::Path | Fault::NoPath) => return Ok(Reply::Null.into()),
        found => found?,
    };
    let room = ReplyBudget::new(context);
    let all = found.iter().map(|found| names(found.node, &room));
    let all = all.collect::<Result<Vec<_>, _>>()?;
    let empty = Reply::Array(Vec::new());
    if path.many {
        let all = all.into_iter().map(|names| names.unwrap_or(empty.clone()));
        return Ok(Reply::Array(all.collect()).into());
    }
    if all.iter().all(Option::is_none) {
        return Err(Fault::NotObject);
    }
    let mut all = all.into_iter().flatten();
    Ok(all
        .find(|names| *names != empty)
        .unwrap_or(empty.clone())
        .into())
}

/// Implements `JSON.ARRINSERT`, or `JSON.ARRAPPEND` if `index` is `None`.
fn insert<'a>(
    context: &Context,
    document: &mut Document,
    path: &Path,
    index: Option<i64>,
    values: &[&'a [u8]],
) -> Result<Outcome<'a>, Fault> {
    let found = find(context, document, path, is_array, Fault::NotArray)?;
    // The array itself adds a nesting level.
    let above = 1 + found
        .iter()
        .map(|found| found.place.len())
        .max()
        .unwrap_or(0);
    let (mut new, mut memory, mut text) = (Vec::with_capacity(values.len()), 0, 0);
    for value in values {
        let (value, depth) = context.parse(value)?;
        context.check_depth(above, depth)?;
        memory += value.value.memory();
        text += value.value.text_len() + 1;
        new.push(value);
    }
    let (memory, text) = (
        memory.saturating_mul(found.len()),
        text.saturating_mul(found.len()),
    );
    context.check_size(Some(document), memory, text)?;
    let at = |len: usize| match index {
        None => Some(len),
        Some(..0) if len == 0 => Some(0),
        Some(index) => {
            let index = if index < 0 { index + len as i64 } else { index };
            usize::try_from(index).ok().filter(|index| *index <= len)
        }
    };
    let mut lens = found.iter().filter_map(|found| array_len(found.node));
    if index.is_some() && lens.any(|len| at(len).is_none()) {
        return Err(Fault::OutOfBounds);
    }
    let places = places(found);
    let new: Rc<[_]> = new.into();
    let mut editor = Editor::new(context, document);
    let all = editor.each(&places, |_, node| match array_len(node) {
        Some(len) => {
            // Nested edits may have changed the array's elements since the bounds check, but not
            // its length.
            let at = at(len).unwrap_or(len);
            let reply = Reply::Int((len + new.len()) as i64);
            (Some(Edit::Insert(at, Rc::clone(&new))), reply)
        }
        None => (None, Reply::Null),
    });
    Ok(Outcome::edited(results(path, all), editor))
}

fn pop<'a>(
    context: &Context,
    document: &mut Document,
    path: &Path,
    index: i64,
) -> Result<Outcome<'a>, Fault> {
    let places = places(find(context, document, path, is_array, Fault::NotArray)?);
    context.charge_copies(document, &places, |it| Some(super::popped(it, index)?.1))?;
    let mut editor = Editor::new(context, document);
    let all = editor.each(&places, |_, node| super::pop(node, index, json));
    Ok(Outcome::edited(results(path, all), editor))
}

fn trim<'a>(
    context: &Context,
    document: &mut Document,
    path: &Path,
    start: i64,
    stop: i64,
) -> Result<Outcome<'a>, Fault> {
    let places = places(find(context, document, path, is_array, Fault::NotArray)?);
    let mut editor = Editor::new(context, document);
    let all = editor.each(&places, |_, node| {
        let keep = |len: i64| (start.max(0), stop.min(len - 1) + 1);
        super::trim(node, keep)
    });
    Ok(Outcome::edited(results(path, all), editor))
}

fn clear<'a>(
    context: &Context,
    document: &mut Document,
    path: &Path,
) -> Result<Outcome<'a>, Fault> {
    let (selection, result) = context.select(document, path, Purpose::Change);
    result?;
    let cleared = |node: Node<'_>| match node.value() {
        Value::Array(items) if !items.is_empty() => Some(Document::empty(false)),
        Value::Object(items) if !items.is_empty() => Some(Document::empty(true)),
        Value::Bool(true) => Some(Document::bool(false)),
        Value::String(text) if !text.is_empty() => Some(Document::string(b"")),
        Value::Int(value) if value != 0 => Some(Document::int(0)),
        Value::Number(text) if text.to_double() != 0.0 => Some(Document::number("0.0")),
        _ => None,
    };
    let found = unique(selection.found).into_iter();
    let places = found.filter(|found| cleared(found.node).is_some());
    let places: Vec<_> = places.map(|found| found.place).collect();
    let mut editor = Editor::new(context, document);
    editor.each(&places, |_, node| {
        (cleared(node).map(|value| Edit::Set(value.into())), ())
    });
    Ok(Outcome::edited(Reply::Int(places.len() as i64), editor))
}

fn arr_index<'a>(
    context: &Context,
    document: &Document,
    path: &Path,
    wanted: &[u8],
    start: i64,
    stop: i64,
) -> Result<Outcome<'a>, Fault> {
    let found = read(context, document, path)?;
    if !path.many && found.iter().all(|found| len(found.node, false).is_none()) {
        return Err(Fault::NotArray);
    }
    let wanted = context.parse(wanted)?.0.value;
    let start = start.max(0) as usize;
    let stop = match stop {
        0 | -1 => usize::MAX,
        _ => stop.max(0) as usize,
    };
    let index = |node: Node<'_>| match node.value() {
        Value::Array(elements) => {
            let mut range = elements.iter().enumerate().take(stop).skip(start);
            let index = range.find(|(_, (_, element))| *element == wanted.root());
            Reply::Int(index.map_or(-1, |(index, _)| index as i64))
        }
        _ => Reply::Null,
    };
    let all = found.iter().map(|found| index(found.node)).collect();
    Ok(results(path, all).into())
}

fn resp(node: Node<'_>, room: &ReplyBudget) -> Result<Reply, Fault> {
    room.value()?;
    Ok(match node.value() {
        Value::Null => Reply::Null,
        Value::Bool(true) => Reply::Simple("true"),
        Value::Bool(false) => Reply::Simple("false"),
        Value::Int(value) => Reply::Int(value),
        Value::Number(number) => text(short(number.to_double())),
        Value::String(string) => room.text(string)?,
        Value::Array(items) => {
            room.list()?;
            let items = items.iter().map(|(_, item)| resp(item, room));
            let all = [Ok(Reply::Simple("["))].into_iter().chain(items);
            Reply::Array(all.collect::<Result<_, _>>()?)
        }
        Value::Object(members) => {
            room.list()?;
            let members = members.iter().map(|(name, member)| {
                room.value()?;
                let member = vec![room.text(name)?, resp(member, room)?];
                Ok::<_, Fault>(Reply::Array(member))
            });
            let all = [Ok(Reply::Simple("{"))].into_iter().chain(members);
            Reply::Array(all.collect::<Result<_, _>>()?)
        }
    })
}

fn fields(node: Node<'_>) -> i64 {
    match node.value() {
        Value::Array(items) | Value::Object(items) => items
            .iter()
            .map(|(_, item)| fields(item) + i64::from(item.is_container()))
            .sum(),
        _ => 1,
    }
}

fn debug<'a>(
    context: &Context,
    document: &Document,
    what: &[u8],
    path: &Path,
    no_path: bool,
) -> Result<Outcome<'a>, Fault> {
    if what.eq_ignore_ascii_case(b"depth") && no_path {
        return Ok(Reply::Int(document.root().depth() as i64).into());
    }
    let measure: fn(Node<'_>) -> i64 = if what.eq_ignore_ascii_case(b"memory") {
        |node| node.memory() as i64
    } else if what.eq_ignore_ascii_case(b"fields") {
        fields
    } else {
        return Err(Fault::Subcommand);
    };
    let found = read(context, document, path)?;
    one_or_all(path, found, |node| Ok(Reply::Int(measure(node))))
}
