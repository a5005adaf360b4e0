//! Conversion between RESP replies and Lua values.

use crate::lua::{Raise, Stack, Type};
use crate::memory::{ELEMENT_BYTES, FIELD_BYTES, NO_MEMORY, QUOTE_COPIES};
use crate::shared::Shared;
use holdfast_resp::{Proto, ReplyWriter};
use smallvec::SmallVec;

/// Pushes an error table, `{err = 'CODE text'}`. If `text` starts with `-`, it includes its own
/// error code. Otherwise the code is `ERR`.
pub(crate) fn push_error(lua: Stack, text: &[u8]) {
    let text = match text.strip_prefix(b"-") {
        Some(rest) => {
            let (code, rest) = match rest.iter().position(|c| *c == b' ') {
                Some(blank) => (&rest[..blank], &rest[blank + 1..]),
                None => (&b"ERR"[..], rest),
            };
            [code, b" ", trimmed(rest)].concat()
        }
        None => [b"ERR ", trimmed(text)].concat(),
    };
    lua.push_table(0, 2);
    lua.push_bytes(&text);
    lua.set(-2, "err");
}

fn trimmed(mut text: &[u8]) -> &[u8] {
    while let [b'\r' | b'\n', rest @ ..] | [rest @ .., b'\r' | b'\n'] = text {
        text = rest;
    }
    text
}

/// Marks the error table on top of the stack as already counted in the error statistics.
pub(crate) fn mark_as_counted(lua: Stack) {
    lua.push_bool(true);
    lua.set(-2, "ignore_error_stats_update");
}

/// Converts a command's reply to a Lua value and pushes it. Returns `true` if the reply is an
/// error.
///
/// # Errors
/// Fails if the reply is malformed, nested too deeply or too large.
pub(crate) fn push_reply(lua: Stack, reply: &[u8]) -> Result<bool, &'static str> {
    let mut reader = Reader {
        rest: reply,
        len: reply.len(),
        is_too_large: false,
    };
    reader.push(lua).map_err(|()| match reader.is_too_large {
        true => NO_MEMORY,
        false => "The reply is nested too deeply for a script",
    })?;
    Ok(reply.first() == Some(&b'-'))
}

/// The memory of a reply up to this size is checked only after its conversion.
const UNCHECKED_BYTES_MAX: usize = 4096;

struct Reader<'a> {
    rest: &'a [u8],
    /// The length of the whole reply.
    len: usize,
    is_too_large: bool,
}

impl<'a> Reader<'a> {
    fn line(&mut self) -> Result<&'a [u8], ()> {
        let end = self.rest.windows(2).position(|pair| pair == b"\r\n");
        let end = end.ok_or(())?;
        let line = &self.rest[..end];
        self.rest = &self.rest[end + 2..];
        Ok(line)
    }

    /// Reads `len` bytes followed by CRLF.
    fn sized(&mut self, len: usize) -> Result<&'a [u8], ()> {
        let (text, rest) = self.rest.split_at_checked(len).ok_or(())?;
        self.rest = rest.strip_prefix(b"\r\n").ok_or(())?;
        Ok(text)
    }

    fn push(&mut self, lua: Stack) -> Result<(), ()> {
        if !lua.reserve(8) {
            return Err(());
        }
        let (kind, rest) = self.rest.split_first().ok_or(())?;
        self.rest = rest;
        let line = self.line()?;
        let len = || holdfast_resp::parse_i64(line).ok_or(());
        // A growing table doubles, and briefly has both sizes.
        let unit = match kind {
            b'$' | b'=' => 1,
            b'*' => 3 * ELEMENT_BYTES,
            b'%' | b'~' => 3 * FIELD_BYTES,
            _ => 0,
        };
        if self.len > UNCHECKED_BYTES_MAX {
            let bytes = usize::try_from(len().unwrap_or(0))
                .unwrap_or(0)
                .saturating_mul(unit);
            self.is_too_large = !lua.has_room(bytes) || !lua.may_buffer(self.len + bytes);
            if self.is_too_large {
                return Err(());
            }
        }
        match kind {
            b':' => lua.push_number(len()? as f64),
            b'$' => match usize::try_from(len()?) {
                Ok(len) => lua.push_bytes(self.sized(len)?),
                Err(_) => lua.push_bool(false),
            },
            b'+' => push_field(lua, "ok", line),
            b'-' => {
                push_error(lua, &[b"-", line].concat());
                mark_as_counted(lua);
            }
            b'*' => match usize::try_from(len()?) {
                Ok(len) => {
                    lua.push_table(len, 0);
                    for i in 1..=len {
                        self.push(lua)?;
                        lua.set_element(-2, i as i32);
                    }
                }
                Err(_) => lua.push_bool(false),
            },
            b'%' => {
                let len = usize::try_from(len()?).map_err(|_| ())?;
                lua.push_table(0, 1);
                lua.push_table(0, len);
                for _ in 0..len {
                    self.push(lua)?;
                    self.push(lua)?;
                    match lua.kind(-2) {
                        // Lua tables cannot have a nil key.
                        Type::Nil => lua.pop(2),
                        _ => lua.set_by_top(-3),
                    }
                }
                lua.set(-2, "map");
            }
            b'~' => {
                let len = usize::try_from(len()?).map_err(|_| ())?;
                lua.push_table(0, 1);
                lua.push_table(0, len);
                for _ in 0..len {
                    self.push(lua)?;
                    match lua.kind(-1) {
                        Type::Nil => lua.pop(1),
                        _ => {
                            lua.push_bool(true);
                            lua.set_by_top(-3);
                        }
                    }
                }
                lua.set(-2, "set");
            }
            b'_' => lua.push_nil(),
            b'#' => lua.push_bool(line == b"t"),
            b',' => {
                let text = std::str::from_utf8(line).map_err(|_| ())?;
                lua.push_table(0, 1);
                lua.push_number(text.parse().map_err(|_| ())?);
                lua.set(-2, "double");
            }
            b'(' => push_field(lua, "big_number", line),
            b'=' => {
                let len = usize::try_from(len()?).map_err(|_| ())?;
                let text = self.sized(len)?;
                let (format, text) = text.split_at_checked(4).ok_or(())?;
                lua.push_table(0, 1);
                lua.push_table(0, 2);
                lua.push_bytes(text);
                lua.set(-2, "string");
                lua.push_bytes(&format[..3]);
                lua.set(-2, "format");
                lua.set(-2, "verbatim_string");
            }
            // Attributes are hidden from scripts. Skip them and read the value that follows.
            b'|' => {
                for _ in 0..2 * len()? {
                    self.push(lua)?;
                    lua.pop(1);
                }
                return self.push(lua);
            }
            _ => return Err(()),
        }
        Ok(())
    }
}

/// Pushes a table with one string field.
pub(crate) fn push_field(lua: Stack, name: &str, value: &[u8]) {
    lua.push_table(0, 1);
    lua.push_bytes(value);
    lua.set(-2, name);
}

/// The fields of a Lua error.
#[derive(Debug, Default)]
pub(crate) struct ErrorInfo {
    pub text: Vec<u8>,
    /// The source name and line where the error was raised.
    pub place: Option<(Vec<u8>, Vec<u8>)>,
    /// Whether the error was already counted when a command failed.
    pub counted: bool,
}

/// Returns `text`, or a substitute if there is no memory to build a message from it.
fn quotable(lua: Stack, text: &[u8]) -> &[u8] {
    match lua.may_buffer(text.len() * QUOTE_COPIES) {
        true => text,
        false => NO_MEMORY.as_bytes(),
    }
}

impl ErrorInfo {
    /// Reads the error on top of the stack, which is a string or a table.
    pub fn of_top(lua: Stack) -> ErrorInfo {
        if lua.kind(-1) != Type::Table {
            let text = lua.text(-1).unwrap_or(b"unknown error");
            return ErrorInfo {
                text: [b"ERR ", quotable(lua, text)].concat(),
                ..ErrorInfo::default()
            };
        }
        let field = |name| {
            lua.get(-1, name);
            let value = lua.text(-1).map(|it| quotable(lua, it).to_vec());
            lua.pop(1);
            value
        };
        let text = field("err").unwrap_or_else(|| b"ERR unknown error".to_vec());
        let place = field("source").zip(field("line"));
        lua.get(-1, "ignore_error_stats_update");
        let counted = lua.truth(-1);
        lua.pop(1);
        ErrorInfo {
            text,
            place,
            counted,
        }
    }
}

/// The maximum nesting depth of a reply. A limit is needed because a table can contain itself.
const DEPTH_MAX: u32 = 500;
/// The size at which a reply is truncated.
const BYTES_MAX: usize = 512 << 20;

/// The settings and limits for converting a value to a reply.
#[derive(Clone, Copy)]
struct Form {
    /// Whether the script selected RESP3.
    resp3: bool,
    proto: Proto,
    depth: u32,
    /// The output length at which the reply is truncated. It is an offset because the buffer may
    /// already hold earlier, unsent replies.
    end: usize,
}

/// Pops the top value and appends it as a reply. `resp3` says whether the script selected RESP3.
/// Returns `true` if the reply is an error that has not been counted yet.
pub(crate) fn write_reply(
    lua: Stack,
    resp3: bool,
    proto: Proto,
    out: &mut ReplyWriter<'_>,
) -> bool {
    // SAFETY: no other borrow of the shared state is live.
    unsafe { (*Shared::of(lua.0)).reply_is_cut = false };
    let form = Form {
        resp3,
        proto,
        depth: 0,
        end: out.len().saturating_add(BYTES_MAX),
    };
    write_value(lua, form, out)
}

fn write_value(lua: Stack, form: Form, out: &mut ReplyWriter<'_>) -> bool {
    let Form {
        resp3,
        proto,
        depth,
        end,
    } = form;
    let mut fails = false;
    // SAFETY: no other borrow of the shared state is live.
    let is_cut = unsafe { &mut (*Shared::of(lua.0)).reply_is_cut };
    // A table that contains itself several times expands exponentially, so stop expanding tables
    // once any limit has been hit.
    let is_table = lua.kind(-1) == Type::Table;
    // Repeated references to the same table or long string can also produce huge output without a
    // cycle, so limit the size too.
    let is_long = out.len() > end || out.is_cut();
    *is_cut |= is_long;
    if depth > DEPTH_MAX || is_long || *is_cut && is_table || !lua.reserve(8) {
        *is_cut = true;
        out.error(b"ERR reached lua stack limit");
        lua.pop(1);
        return true;
    }
    match lua.kind(-1) {
        Type::String => out.bulk(lua.text(-1).unwrap_or_default()),
        Type::Number => out.int(whole(lua.number(-1).unwrap_or_default())),
        Type::Boolean => match (resp3, lua.truth(-1)) {
            (false, true) => out.int(1),
            (false, false) => out.null(proto),
            (true, value) => out.boolean(proto, value),
        },
        Type::Table => {
            let depth = depth + 1;
            fails = write_table(lua, Form { depth, ..form }, out);
        }
        _ => out.null(proto),
    }
    lua.pop(1);
    fails
}

/// Converts a double to an integer like a C cast on x86-64: out-of-range values become `i64::MIN`.
fn whole(number: f64) -> i64 {
    const LIMIT: f64 = 9_223_372_036_854_775_808.0;
    match (-LIMIT..LIMIT).contains(&number) {
        true => number as i64,
        false => i64::MIN,
    }
}

/// Replaces CR and LF with spaces, so that the text fits in a single-line reply.
fn one_line(text: &[u8]) -> Vec<u8> {
    let blank = |c: &u8| match c {
        b'\r' | b'\n' => b' ',
        c => *c,
    };
    text.iter().map(blank).collect()
}

fn write_table(lua: Stack, form: Form, out: &mut ReplyWriter<'_>) -> bool {
    let proto = form.proto;
    let string = |name| {
        lua.get(-1, name);
        let value = lua.string(-1).map(one_line);
        lua.pop(1);
        value
    };
    if string("err").is_some() {
        let error = ErrorInfo::of_top(lua);
        out.error(&error.text);
        return !error.counted;
    }
    if let Some(text) = string("ok") {
        out.raw(b"+");
        out.raw(&text);
        out.raw(b"\r\n");
        return false;
    }
    lua.get(-1, "double");
    let double = lua.number(-1).filter(|_| lua.kind(-1) == Type::Number);
    lua.pop(1);
    if let Some(value) = double {
        out.double(proto, value);
        return false;
    }
    if let Some(digits) = string("big_number") {
        match str::from_utf8(&digits) {
            Ok(digits) => out.big_number(proto, digits),
            Err(_) => out.big_number(proto, &holdfast_resp::quoting::excerpt(&digits)),
        }
        return false;
    }
    lua.get(-1, "verbatim_string");
    if lua.kind(-1) == Type::Table {
        lua.get(-1, "format");
        lua.get(-2, "string");
        let parts = lua.string(-2).zip(lua.string(-1));
        let written = parts.is_some_and(|(format, text)| {
            let mut kind = *b"txt";
            let len = format.len().min(3);
            kind[..len].copy_from_slice(&format[..len]);
            out.verbatim(proto, &kind, text);
            true
        });
        lua.pop(2);
        if written {
            lua.pop(1);
            return false;
        }
    }
    lua.pop(1);
    // The header is inserted afterwards, once the number of elements is known.
    let header = out.len()..out.len();
    lua.get(-1, "map");
    if lua.kind(-1) == Type::Table {
        let mut pairs = 0;
        lua.push_nil();
        while lua.next(-2) {
            lua.copy(-2);
            write_value(lua, form, out);
            write_value(lua, form, out);
            pairs += 1;
        }
        out.replace(header, |out| out.map(proto, pairs));
        lua.pop(1);
        return false;
    }
    lua.pop(1);
    lua.get(-1, "set");
    if lua.kind(-1) == Type::Table {
        let mut len = 0;
        lua.push_nil();
        while lua.next(-2) {
            lua.pop(1);
            lua.copy(-1);
            write_value(lua, form, out);
            len += 1;
        }
        out.replace(header, |out| out.set(proto, len));
        lua.pop(1);
        return false;
    }
    lua.pop(1);
    let mut len = 0;
    loop {
        lua.get_element(-1, len + 1);
        if lua.kind(-1) == Type::Nil {
            lua.pop(1);
            break;
        }
        write_value(lua, form, out);
        len += 1;
    }
    out.replace(header, |out| out.array(len as usize));
    false
}

/// Returns the values on the stack as command arguments, converting numbers to their shortest text
/// form. The values stay on the stack.
///
/// # Errors
/// Fails if there are no arguments, or if one is neither a string nor a number.
pub(crate) fn arguments<'a>(lua: Stack) -> Result<SmallVec<&'a [u8], 8>, Raise> {
    let count = lua.top();
    if count == 0 {
        push_error(lua, b"Please specify at least one argument for this call");
        return Err(Raise);
    }
    let mut argv = SmallVec::with_capacity(count as usize);
    for at in 1..=count {
        if lua.kind(at) == Type::Number {
            lua.push_bytes(&number(lua.number(at).unwrap_or_default()));
            lua.replace(at);
        }
        let Some(text) = lua.string(at) else {
            push_error(lua, b"Command arguments must be strings or integers");
            return Err(Raise);
        };
        argv.push(text);
    }
    Ok(argv)
}

fn number(value: f64) -> Vec<u8> {
    if value == 0.0 {
        return b"0".to_vec();
    }
    holdfast_resp::format_double(value).into_bytes()
}
