//! The `JSON.` commands, implemented as functions on a single document.
//!
//! `valkey.rs` emulates valkey-json, and `redis.rs` emulates RedisJSON. Both modify documents
//! through an [`Editor`], which records each change as an effect for replicas. Effects are
//! described in `effect.rs`.

mod edit;
mod effect;
mod merge;
mod redis;
mod targets;
mod valkey;

use std::cell::Cell;

use edit::{Edit, Editor, Given};
pub use effect::{Effect, apply, is_effect};
use targets::Targets;

use crate::parse::{MAX_DEPTH, ParseError, ParseErrorKind, Rules, Source, parse};
use crate::path::{Budget, Dialect, Fault, Path, Purpose, Selection, select_within};
use crate::text::{Format, begin_line};
use crate::tree::{Document, Node, PIECE, Value};

/// The settings and client properties that affect a command, in addition to its arguments.
#[derive(Clone, Debug)]
pub struct Context {
    pub dialect: Dialect,
    /// Whether the client uses RESP3.
    pub resp3: bool,
    /// Whether another server has already executed the command. If so, the configured limits are
    /// not enforced again.
    pub is_foreign: bool,
    /// Whether effects must be recorded, for example for replicas or a log.
    pub has_copies: bool,
    /// `json.max-document-size`: the maximum memory usage of a document in bytes, or 0 for no
    /// limit.
    pub max_size: usize,
    /// `json.max-path-limit`: the maximum nesting depth.
    pub max_depth: usize,
    /// `proto-max-bulk-len`: the maximum reply size in bytes.
    pub max_answer: usize,
    /// The reply size that the client's output limits allow.
    pub max_output: usize,
    /// What the command's paths may still cost.
    pub budget: Budget,
}

/// Maximum length of a document's text, which is saved as one string in files. Leaves headroom for
/// numbers that grow longer.
const MAX_TEXT: usize = (u32::MAX - (1 << 26)) as usize;

impl Context {
    /// Evaluates a path. A command that another server has executed must be applied at any cost.
    fn select<'a>(
        &self,
        document: &'a Document,
        path: &Path,
        purpose: Purpose,
    ) -> (Selection<'a>, Result<(), Fault>) {
        let budget = (!self.is_foreign).then_some(&self.budget);
        let (selection, result) = select_within(budget, document.root(), path, purpose);
        let found = selection.found.iter().map(|it| (&it.place[..], &b""[..]));
        let missing = selection
            .missing
            .iter()
            .map(|it| (&it[..], &selection.name[..]));
        if !matches!(purpose, Purpose::Read)
            && let Err(fault) = self.charge_rewrites(document, found.chain(missing))
        {
            return (Selection::default(), Err(fault));
        }
        (selection, result)
    }

    /// Charges the keys and paths that edits log, and the enclosing values that they rebuild or log
    /// whole. Each edit has a location, and the name of the member that it adds, if any.
    fn charge_rewrites<'p>(
        &self,
        document: &Document,
        edits: impl Iterator<Item = (&'p [u32], &'p [u8])> + Clone,
    ) -> Result<(), Fault> {
        const UNCHECKED_STRING_BYTES: usize = 2 << 20;
        let count = edits.clone().count();
        let keys = count.saturating_sub(1) * self.budget.key_len;
        if edit::is_bulk(document, count) {
            return self
                .budget
                .allocate(document.text_len() + keys.min(edit::ADDRESS_BYTES));
        }
        let most = document.text_len_about() + usize::from(count > 1) * edit::ADDRESS_BYTES;
        if count == 0 || self.budget.fits(most.saturating_mul(self.budget.updates)) {
            return Ok(());
        }
        // An edit can copy or move a neighbouring string, up to four times.
        if document.has_string_above((self.budget.room() / 4).max(UNCHECKED_STRING_BYTES)) {
            return Err(Fault::NoMemory);
        }
        if !self.has_copies {
            return Ok(());
        }
        let mut lengths = edits.map(|(place, name)| effect::overhead(document, place, name));
        let bytes = lengths.try_fold(keys, |sum, len| (sum + len < most).then_some(sum + len));
        self.budget.allocate(bytes.unwrap_or(most))
    }

    /// Wraps a value that is logged as its own text, and charges what that adds to its `input`.
    fn normalized<'a>(&self, value: Document, input: &[u8]) -> Result<Given<'a>, Fault> {
        if self.has_copies && input.len() > PIECE {
            self.budget
                .allocate(value.text_len().saturating_sub(input.len()))?;
        }
        Ok(value.into())
    }

    /// Charges copies of the parts that `part` selects from the values at `places`.
    fn charge_copies<'d>(
        &self,
        document: &'d Document,
        places: &[Vec<u32>],
        part: impl Fn(Node<'d>) -> Option<Node<'d>>,
    ) -> Result<(), Fault> {
        if self
            .budget
            .fits(document.text_len_about().saturating_mul(places.len()))
        {
            return Ok(());
        }
        let parts = places.iter().filter_map(|it| part(document.at(it)?));
        self.budget.allocate(parts.map(Node::text_len).sum())
    }

    /// Returns the size up to which a reply may grow, and the error for a larger one.
    fn answer_limit(&self, max_output: usize) -> (usize, Fault) {
        // The reply is built in a buffer that doubles, and then copied.
        match max_output.min(self.budget.room() / 4) {
            max if max < self.max_answer => (max, Fault::ReplyTooLong),
            _ => (self.max_answer, Fault::AnswerTooLong),
        }
    }

    /// Returns the maximum nesting depth of a client-supplied value.
    fn depth(&self) -> usize {
        match self.dialect {
            _ if self.is_foreign => MAX_DEPTH,
            Dialect::Valkey => self.max_depth.min(MAX_DEPTH),
            Dialect::Redis => self.max_depth.min(127),
        }
    }

    /// Parses a client-supplied value, and returns it with its nesting depth.
    fn parse<'a>(&self, text: &'a [u8]) -> Result<(Given<'a>, usize), Fault> {
        let (value, depth) = self.parse_document(text)?;
        Ok(match self.dialect {
            Dialect::Valkey => (Given::with_text(value, text), depth),
            Dialect::Redis => (self.normalized(value, text)?, depth),
        })
    }

    pub(crate) fn parse_document(&self, text: &[u8]) -> Result<(Document, usize), Fault> {
        let rules = Rules {
            source: match self.dialect {
                Dialect::Redis => Source::Redis,
                Dialect::Valkey if self.is_foreign => Source::Copy,
                Dialect::Valkey => Source::Valkey,
            },
            depth: self.depth(),
        };
        match (parse(text, rules), self.dialect) {
            (Ok(parsed), _) => Ok(parsed),
            (Err(error), Dialect::Valkey) if error.kind == ParseErrorKind::Depth => {
                Err(Fault::TooDeep)
            }
            (Err(_), Dialect::Valkey) => Err(Fault::Json),
            (Err(error), Dialect::Redis) => Err(describe(text, error).into()),
        }
    }

    /// Checks that a value of the given `depth` may be nested inside `above` containers. RedisJSON
    /// applies its limit only to each supplied value.
    fn check_depth(&self, above: usize, depth: usize) -> Result<(), Fault> {
        let limit = match self.dialect {
            Dialect::Valkey => self.depth(),
            Dialect::Redis => MAX_DEPTH,
        };
        match above + depth > limit {
            true => Err(Fault::TooDeep),
            false => Ok(()),
        }
    }

    /// Checks that a document may grow by `memory` bytes in memory and by `text` bytes of JSON
    /// text.
    fn check_size(
        &self,
        document: Option<&Document>,
        memory: usize,
        text: usize,
    ) -> Result<(), Fault> {
        let growth = document.map_or(0, |_| memory.max(text));
        let memory = memory.saturating_add(document.map_or(0, Document::memory));
        let text = text.saturating_add(document.map_or(0, Document::text_len_about));
        let is_too_large = self.max_size > 0 && memory > self.max_size && !self.is_foreign;
        match is_too_large || text > MAX_TEXT {
            true => Err(Fault::TooLarge),
            false => self.budget.allocate(growth),
        }
    }

    /// Starts a new line in a formatted reply, indented to `level`.
    fn begin_line(
        &self,
        out: &mut Vec<u8>,
        format: &Format<'_>,
        level: usize,
    ) -> Result<(), Fault> {
        let (max, fault) = self.answer_limit(self.max_output);
        begin_line(out, format, level, max)
            .then_some(())
            .ok_or(fault)
    }

    /// Writes a value into a formatted reply, indented to `level`.
    fn write(
        &self,
        out: &mut Vec<u8>,
        node: Node<'_>,
        format: &Format<'_>,
        level: usize,
    ) -> Result<(), Fault> {
        let (max, fault) = self.answer_limit(self.max_output);
        node.write_formatted(out, format, level, max)
            .then_some(())
            .ok_or(fault)
    }
}

fn describe(text: &[u8], error: ParseError) -> String {
    if std::str::from_utf8(text).is_err() {
        return "Couldn't parse as UTF-8 string".into();
    }
    let before = &text[..error.at.min(text.len())];
    let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
    let column = 1 + before
        .iter()
        .rev()
        .take_while(|byte| **byte != b'\n')
        .count();
    let what = match error.kind {
        ParseErrorKind::End => "EOF while parsing a value",
        ParseErrorKind::Syntax => "expected value",
        ParseErrorKind::Utf8 => unreachable!("the text is UTF-8"),
        ParseErrorKind::Number => "number out of range",
        ParseErrorKind::Depth => "recursion limit exceeded",
    };
    format!("{what} at line {line} column {column}")
}

/// A reply, independent of the RESP version.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    Null,
    Int(i64),
    Double(f64),
    Bool(bool),
    /// A simple string.
    Simple(&'static str),
    /// A bulk string.
    Text(Vec<u8>),
    Array(Vec<Reply>),
    Map(Vec<(Vec<u8>, Reply)>),
}

/// The remaining memory budget, in bytes, of a reply with many values.
struct ReplyBudget(Cell<usize>, Fault);

impl ReplyBudget {
    fn new(context: &Context) -> ReplyBudget {
        // A value takes more memory here than in the output.
        let (max, fault) =
            context.answer_limit(context.max_output.saturating_mul(size_of::<Reply>()));
        ReplyBudget(Cell::new(max), fault)
    }

    /// An unlimited budget, for a reply that has already been checked.
    fn endless() -> ReplyBudget {
        ReplyBudget(Cell::new(usize::MAX), Fault::AnswerTooLong)
    }

    fn take(&self, bytes: usize) -> Result<(), Fault> {
        let left = self.0.get().checked_sub(bytes);
        self.0.set(left.ok_or_else(|| self.1.clone())?);
        Ok(())
    }

    /// Charges the fixed overhead of one value.
    fn value(&self) -> Result<(), Fault> {
        self.take(size_of::<Reply>())
    }

    /// Charges the fixed overhead of one list, whose `Vec` allocates at least four elements.
    fn list(&self) -> Result<(), Fault> {
        self.take(4 * size_of::<Reply>())
    }

    fn text(&self, text: &[u8]) -> Result<Reply, Fault> {
        self.value()?;
        self.take(text.len())?;
        Ok(Reply::Text(text.to_vec()))
    }
}

/// What a command did to its key.
#[derive(Clone, Debug, PartialEq)]
pub enum Change<'a> {
    /// The command is read-only, or declined to modify the key.
    None,
    /// The command ran as a write, but left the document unchanged.
    Unchanged,
    /// The document was created or modified. The effects reproduce the change on a replica.
    Changed(Vec<Effect<'a>>),
    /// The whole document was replaced; holds the effects and the old document. In valkey-json this
    /// also clears the TTL.
    Replaced(Vec<Effect<'a>>, Option<Document>),
    /// The caller must delete the key.
    Deleted,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Outcome<'a> {
    pub reply: Reply,
    pub change: Change<'a>,
}

impl From<Reply> for Outcome<'_> {
    fn from(reply: Reply) -> Self {
        let change = Change::None;
        Outcome { reply, change }
    }
}

impl<'a> Outcome<'a> {
    fn edited(reply: Reply, editor: Editor<'_, 'a>) -> Outcome<'a> {
        let change = editor.change();
        Outcome { reply, change }
    }
}

/// The single-key commands. `JSON.MGET` calls [`get_for_many`] for each key. `JSON.MSET` calls
/// [`ToSet::check`] for all keys, then [`ToSet::set`] for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    ArrAppend,
    ArrIndex,
    ArrInsert,
    ArrLen,
    ArrPop,
    ArrTrim,
    Clear,
    /// `JSON.DEBUG` with `MEMORY`, `FIELDS` or `DEPTH`. The subcommand precedes the key on the
    /// wire, and is passed as the first argument here.
    Debug,
    /// `JSON.DEL` and its alias `JSON.FORGET`.
    Del,
    Get,
    Merge,
    NumIncrBy,
    NumMultBy,
    NumPowBy,
    ObjKeys,
    ObjLen,
    Resp,
    Set,
    StrAppend,
    StrLen,
    Toggle,
    Type,
}

/// Executes a command on a key's document, which is `None` if the key does not exist. `args` are
/// the arguments after the key.
///
/// # Errors
///
/// Returns the error to send to the client. The document is left unchanged.
pub fn run<'a>(
    command: Command,
    context: &Context,
    document: &mut Option<Document>,
    args: &[&'a [u8]],
) -> Result<Outcome<'a>, Fault> {
    match context.dialect {
        Dialect::Valkey => valkey::run(command, context, document, args),
        Dialect::Redis => redis::run(command, context, document, args),
    }
}

/// Validates the arguments without a document. Argument errors take precedence over a wrong key
/// type.
///
/// # Errors
///
/// Same as for [`run`].
pub fn check_args(command: Command, context: &Context, args: &[&[u8]]) -> Result<(), Fault> {
    match context.dialect {
        Dialect::Valkey => valkey::Arguments::read(command, context, args).map(|_| ()),
        Dialect::Redis => Ok(()),
    }
}

/// Returns the `JSON.MGET` reply element for one key.
///
/// # Errors
///
/// An error fails the entire command.
pub fn get_for_many(
    context: &Context,
    document: Option<&Document>,
    path: &[u8],
) -> Result<Reply, Fault> {
    let Some(document) = document else {
        return Ok(Reply::Null);
    };
    match context.dialect {
        Dialect::Valkey => match valkey::get(context, document, &Format::default(), &[path]) {
            Err(Fault::Path | Fault::NoPath) => Ok(Reply::Null),
            other => other,
        },
        Dialect::Redis => match redis::get_text(context, document, path) {
            Err(fault) if !fault.is_too_costly() => Ok(Reply::Null),
            other => other,
        },
    }
}

/// One validated update of a `JSON.MSET`.
#[derive(Clone, Debug)]
pub struct ToSet<'a> {
    path: &'a [u8],
    value: Given<'a>,
    depth: usize,
}

impl<'a> ToSet<'a> {
    /// Parses the value and checks that it can be set, based on the state before the command.
    ///
    /// # Errors
    ///
    /// Fails if the value cannot be set. The command must then change nothing.
    pub fn check(
        context: &Context,
        document: Option<&Document>,
        path: &'a [u8],
        json: &'a [u8],
    ) -> Result<ToSet<'a>, Fault> {
        let targets = match context.dialect {
            Dialect::Valkey => valkey::targets(context, document, path),
            Dialect::Redis => redis::targets(context, document, path, false, false),
        };
        let targets = targets.map_err(|fault| match fault {
            Fault::NewKeyNotRoot => Fault::Syntax,
            fault => fault,
        })?;
        let (value, depth) = context.parse(json)?;
        targets.check(context, document, &value, depth)?;
        Ok(ToSet { path, value, depth })
    }

    /// Applies the update.
    ///
    /// # Errors
    ///
    /// Fails if an earlier update of the same command has made this one invalid.
    pub fn set(
        self,
        context: &Context,
        document: &mut Option<Document>,
    ) -> Result<Outcome<'a>, Fault> {
        let targets = match context.dialect {
            Dialect::Valkey => valkey::targets(context, document.as_ref(), self.path)?,
            Dialect::Redis => redis::targets(context, document.as_ref(), self.path, false, false)?,
        };
        targets.check(context, document.as_ref(), &self.value, self.depth)?;
        Ok(targets.set(context, document, &self.value))
    }
}

/// Parses the arguments of `JSON.GET` into formatting options and paths.
fn get_args<'a>(args: &[&'a [u8]]) -> Result<(Format<'a>, Vec<&'a [u8]>), Fault> {
    let (mut format, mut paths) = (Format::default(), Vec::new());
    let mut args = args.iter();
    while let Some(&arg) = args.next() {
        let option = if arg.eq_ignore_ascii_case(b"indent") {
            &mut format.indent
        } else if arg.eq_ignore_ascii_case(b"newline") {
            &mut format.newline
        } else if arg.eq_ignore_ascii_case(b"space") {
            &mut format.space
        } else {
            if !arg.eq_ignore_ascii_case(b"noescape") {
                paths.push(arg);
            }
            continue;
        };
        *option = args.next().ok_or(Fault::Syntax)?;
    }
    Ok((format, paths))
}

fn text(text: impl Into<Vec<u8>>) -> Reply {
    Reply::Text(text.into())
}

fn json(node: Node<'_>) -> Reply {
    Reply::Text(node.to_text())
}

/// Returns the name of a value's JSON type.
fn type_name(value: Value<'_>) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Int(_) => "integer",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

fn names(node: Node<'_>, room: &ReplyBudget) -> Result<Option<Reply>, Fault> {
    let Value::Object(members) = node.value() else {
        return Ok(None);
    };
    let names = members.iter().map(|(name, _)| room.text(name));
    Ok(Some(Reply::Array(names.collect::<Result<_, _>>()?)))
}

/// Returns the length of an object (if `object` is set) or an array, or `None` for a value of
/// another type.
fn len(node: Node<'_>, object: bool) -> Option<i64> {
    match node.value() {
        Value::Array(items) if !object => Some(items.len() as i64),
        Value::Object(items) if object => Some(items.len() as i64),
        _ => None,
    }
}

fn string_len(node: Node<'_>) -> Option<i64> {
    match node.value() {
        Value::String(text) => Some(text.len() as i64),
        _ => None,
    }
}

fn int_or_null(value: Option<i64>) -> Reply {
    value.map_or(Reply::Null, Reply::Int)
}

/// Returns the element that a pop at `index` removes, and its position.
fn popped(node: Node<'_>, index: i64) -> Option<(usize, Node<'_>)> {
    let Value::Array(elements) = node.value() else {
        return None;
    };
    let len = elements.len() as i64;
    let at = match index {
        ..0 => index.saturating_add(len),
        _ => index.min(len - 1),
    };
    let at = at.max(0) as usize;
    Some((at, elements.get(at)?))
}

/// Plans the removal of an array element, and replies with the element as rendered by `show`.
fn pop<'a>(
    node: Node<'_>,
    index: i64,
    show: impl Fn(Node<'_>) -> Reply,
) -> (Option<Edit<'a>>, Reply) {
    popped(node, index).map_or((None, Reply::Null), |(at, it)| {
        (Some(Edit::Cut(at)), show(it))
    })
}

/// Plans trimming an array to the half-open range that `keep` computes from its length.
fn trim<'a>(node: Node<'_>, keep: impl Fn(i64) -> (i64, i64)) -> (Option<Edit<'a>>, Reply) {
    let Some(len) = len(node, false) else {
        return (None, Reply::Null);
    };
    let (start, end) = keep(len);
    let keep = match start < end {
        true => start as usize..end as usize,
        false => 0..0,
    };
    let left = Reply::Int(keep.len() as i64);
    let changes = keep.len() < len as usize;
    (changes.then_some(Edit::Keep(keep)), left)
}

fn parse_int(arg: &[u8]) -> Option<i64> {
    let text = std::str::from_utf8(arg).ok()?;
    let canonical = text.strip_prefix('-').unwrap_or(text);
    if canonical.starts_with('+') || (canonical.len() > 1 && canonical.starts_with('0')) {
        return None;
    }
    text.parse().ok()
}
