//! The `cjson` library, with the settings and error messages of lua-cjson 2.1.

use crate::interpreter::weigh;
use crate::lua::{Function, Raise, Returned, Stack, Type, function};
use crate::memory::{ELEMENT_BYTES, FIELD_BYTES, QUOTE_COPIES};
use crate::shared::Shared;
use holdfast_resp::format_i64;
use holdfast_resp::quoting::excerpt;
use std::ffi::c_int;
use std::ptr::null_mut;

/// The settings of each instance: the default one, followed by those created with `cjson.new`.
#[derive(Debug)]
pub(crate) struct Configs(Vec<Config>);

impl Default for Configs {
    fn default() -> Configs {
        Configs(vec![Config::default()])
    }
}

/// How NaN and infinities are encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Invalid {
    Refused,
    Written,
    Null,
}

#[derive(Clone, Copy, Debug)]
struct Config {
    sparse_convert: bool,
    sparse_ratio: i32,
    sparse_safe: i32,
    encode_depth: i32,
    decode_depth: i32,
    encode_invalid: Invalid,
    decode_invalid: bool,
    precision: i32,
    keep_buffer: bool,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            sparse_convert: false,
            sparse_ratio: 2,
            sparse_safe: 10,
            encode_depth: 1000,
            decode_depth: 1000,
            encode_invalid: Invalid::Refused,
            decode_invalid: true,
            precision: 14,
            keep_buffer: true,
        }
    }
}

/// Returns the settings of the instance that the running function belongs to.
fn config<'a>(lua: Stack) -> &'a mut Config {
    // SAFETY: no other borrow of the shared state is live.
    let Configs(all) = unsafe { &mut (*Shared::of(lua.0)).json };
    let at = lua.number(Stack::own(1)).unwrap_or_default() as usize;
    // An instance created by an earlier script falls back to the default instance's settings.
    let at = if at < all.len() { at } else { 0 };
    &mut all[at]
}

/// Fails if there are more than `max` arguments.
fn expect(lua: Stack, max: c_int) -> Result<(), Raise> {
    match lua.top() <= max {
        true => Ok(()),
        false => Err(lua.bad_argument(max + 1, "found too many arguments")),
    }
}

/// Sets an integer option if the argument is present, and pushes its current value.
fn number_option(lua: Stack, at: c_int, value: &mut i32, min: i32, max: i32) -> Result<(), Raise> {
    if !matches!(lua.kind(at), Type::None | Type::Nil) {
        let wanted = lua.int_argument(at)?;
        if !(i64::from(min)..=i64::from(max)).contains(&wanted) {
            let text = format!("expected integer between {min} and {max}");
            return Err(lua.bad_argument(1, &text));
        }
        *value = wanted as i32;
    }
    lua.push_number(f64::from(*value));
    Ok(())
}

/// Reads an option that is one of `words`, or a boolean that selects one of the first two. Pushes
/// the current value and returns its index.
fn word_option(lua: Stack, at: c_int, now: usize, words: &[&str]) -> Result<usize, Raise> {
    let chosen = match lua.kind(at) {
        Type::None | Type::Nil => now,
        Type::Boolean => usize::from(lua.truth(at)),
        _ => {
            let word = lua.text_argument(at)?;
            lua.require(lua.may_buffer(word.len() * QUOTE_COPIES))?;
            let found = words.iter().position(|known| known.as_bytes() == word);
            found.ok_or_else(|| {
                let word = excerpt(word).into_owned();
                lua.bad_argument(at, &format!("invalid option '{word}'"))
            })?
        }
    };
    match chosen {
        0 | 1 => lua.push_bool(chosen == 1),
        other => lua.push_bytes(words[other].as_bytes()),
    }
    Ok(chosen)
}

const SWITCH: &[&str] = &["off", "on"];

fn encode_sparse_array(lua: Stack) -> Returned {
    expect(lua, 3)?;
    let config = config(lua);
    // Pad to three arguments, so that pushed results are not mistaken for arguments.
    lua.set_top(3);
    let convert = usize::from(config.sparse_convert);
    config.sparse_convert = word_option(lua, 1, convert, SWITCH)? == 1;
    number_option(lua, 2, &mut config.sparse_ratio, 0, i32::MAX)?;
    number_option(lua, 3, &mut config.sparse_safe, 0, i32::MAX)?;
    Ok(3)
}

fn encode_max_depth(lua: Stack) -> Returned {
    expect(lua, 1)?;
    number_option(lua, 1, &mut config(lua).encode_depth, 1, i32::MAX)?;
    Ok(1)
}

fn decode_max_depth(lua: Stack) -> Returned {
    expect(lua, 1)?;
    number_option(lua, 1, &mut config(lua).decode_depth, 1, i32::MAX)?;
    Ok(1)
}

fn encode_number_precision(lua: Stack) -> Returned {
    expect(lua, 1)?;
    number_option(lua, 1, &mut config(lua).precision, 1, 14)?;
    Ok(1)
}

fn encode_keep_buffer(lua: Stack) -> Returned {
    expect(lua, 1)?;
    let config = config(lua);
    let now = usize::from(config.keep_buffer);
    config.keep_buffer = word_option(lua, 1, now, SWITCH)? == 1;
    Ok(1)
}

fn encode_invalid_numbers(lua: Stack) -> Returned {
    const KINDS: [Invalid; 3] = [Invalid::Refused, Invalid::Written, Invalid::Null];
    expect(lua, 1)?;
    let config = config(lua);
    let now = KINDS.iter().position(|kind| *kind == config.encode_invalid);
    let chosen = word_option(lua, 1, now.unwrap_or(0), &["off", "on", "null"])?;
    config.encode_invalid = KINDS[chosen];
    Ok(1)
}

fn decode_invalid_numbers(lua: Stack) -> Returned {
    expect(lua, 1)?;
    let config = config(lua);
    let now = usize::from(config.decode_invalid);
    config.decode_invalid = word_option(lua, 1, now, SWITCH)? == 1;
    Ok(1)
}

fn new(lua: Stack) -> Returned {
    // SAFETY: no other borrow of the shared state is live.
    let Configs(all) = unsafe { &mut (*Shared::of(lua.0)).json };
    lua.require(lua.may_buffer(3 * size_of_val(&all[..])))?;
    all.push(Config::default());
    push(lua, all.len() - 1);
    Ok(1)
}

/// Pushes a library table that uses the settings at index `config`.
pub(crate) fn push(lua: Stack, config: usize) {
    let functions: [(&str, Function); 10] = [
        ("encode", function!(encode)),
        ("decode", function!(decode)),
        ("encode_sparse_array", function!(encode_sparse_array)),
        ("encode_max_depth", function!(encode_max_depth)),
        ("decode_max_depth", function!(decode_max_depth)),
        (
            "encode_number_precision",
            function!(encode_number_precision),
        ),
        ("encode_keep_buffer", function!(encode_keep_buffer)),
        ("encode_invalid_numbers", function!(encode_invalid_numbers)),
        ("decode_invalid_numbers", function!(decode_invalid_numbers)),
        ("new", function!(new)),
    ];
    lua.push_table(0, functions.len() + 3);
    for (name, function) in functions {
        lua.push_number(config as f64);
        lua.push_closure(function, 1);
        lua.set(-2, name);
    }
    lua.push_pointer(null_mut());
    lua.set(-2, "null");
    for (name, text) in [("_NAME", "cjson"), ("_VERSION", "2.1.0")] {
        lua.push_bytes(text.as_bytes());
        lua.set(-2, name);
    }
}

fn encode(lua: Stack) -> Returned {
    if lua.top() != 1 {
        return Err(lua.bad_argument(1, "expected 1 argument"));
    }
    let mut encoder = Encoder {
        lua,
        config: *config(lua),
        out: Vec::with_capacity(512),
    };
    encoder.value(0)?;
    weigh(lua, encoder.out.len());
    lua.push_output(encoder.out)?;
    Ok(1)
}

/// The maximum encoded size. A small input can expand enormously through repeated references to the
/// same table or long string.
pub(super) const BYTES_MAX: usize = 512 << 20;

struct Encoder {
    lua: Stack,
    config: Config,
    out: Vec<u8>,
}

impl Encoder {
    fn refuse(&self, at: c_int, why: &str) -> Raise {
        let kind = self.lua.kind_name(at);
        self.lua.error(&format!("Cannot serialise {kind}: {why}"))
    }

    /// Encodes the value on top of the stack without popping it.
    fn value(&mut self, depth: i32) -> Result<(), Raise> {
        let lua = self.lua;
        if self.out.len() > BYTES_MAX {
            return Err(lua.error("Cannot serialise, the text is too long"));
        }
        lua.reserve_output(&mut self.out, 0)?;
        match lua.kind(-1) {
            Type::String => self.string(lua.text(-1).unwrap_or_default())?,
            Type::Number => self.number(-1)?,
            Type::Boolean => self.out.extend_from_slice(match lua.truth(-1) {
                true => b"true",
                false => b"false",
            }),
            Type::Nil => self.out.extend_from_slice(b"null"),
            Type::LightUserdata if lua.pointer(-1).is_null() => {
                self.out.extend_from_slice(b"null");
            }
            Type::Table => {
                let depth = depth + 1;
                if depth > self.config.encode_depth || !lua.reserve(8) {
                    let text = format!("Cannot serialise, excessive nesting ({depth})");
                    return Err(lua.error(&text));
                }
                match self.array_length()? {
                    Some(len @ 1..) => self.array(len, depth)?,
                    _ => self.object(depth)?,
                }
                lua.reserve_output(&mut self.out, 0)?;
            }
            _ => return Err(self.refuse(-1, "type not supported")),
        }
        Ok(())
    }

    /// Returns the highest index of the table on top of the stack if all its keys are positive
    /// integers.
    fn array_length(&self) -> Result<Option<c_int>, Raise> {
        let lua = self.lua;
        let (mut max, mut items) = (0_f64, 0_f64);
        lua.push_nil();
        while lua.next(-2) {
            lua.pop(1);
            let key = lua.number(-1).filter(|_| lua.kind(-1) == Type::Number);
            match key {
                Some(key) if key >= 1.0 && key.floor() == key && key <= f64::from(c_int::MAX) => {
                    max = max.max(key);
                    items += 1.0;
                }
                _ => {
                    lua.pop(1);
                    return Ok(None);
                }
            }
        }
        let ratio = f64::from(self.config.sparse_ratio);
        if ratio > 0.0 && max > items * ratio && max > f64::from(self.config.sparse_safe) {
            if !self.config.sparse_convert {
                return Err(self.refuse(-1, "excessively sparse array"));
            }
            return Ok(None);
        }
        Ok(Some(max as c_int))
    }

    fn array(&mut self, len: c_int, depth: i32) -> Result<(), Raise> {
        self.out.push(b'[');
        for i in 1..=len {
            if i > 1 {
                self.out.push(b',');
            }
            self.lua.get_element(-1, i);
            self.value(depth)?;
            self.lua.pop(1);
        }
        self.out.push(b']');
        Ok(())
    }

    fn object(&mut self, depth: i32) -> Result<(), Raise> {
        let lua = self.lua;
        self.out.push(b'{');
        lua.push_nil();
        let mut is_first = true;
        while lua.next(-2) {
            if !std::mem::take(&mut is_first) {
                self.out.push(b',');
            }
            match lua.kind(-2) {
                Type::Number => {
                    self.out.push(b'"');
                    self.number(-2)?;
                    self.out.extend_from_slice(b"\":");
                }
                Type::String => {
                    self.string(lua.text(-2).unwrap_or_default())?;
                    self.out.push(b':');
                }
                _ => return Err(self.refuse(-2, "table key must be a number or string")),
            }
            self.value(depth)?;
            lua.pop(1);
        }
        self.out.push(b'}');
        Ok(())
    }

    fn number(&mut self, at: c_int) -> Result<(), Raise> {
        let number = self.lua.number(at).unwrap_or_default();
        if !number.is_finite() {
            match self.config.encode_invalid {
                Invalid::Refused => return Err(self.refuse(at, "must not be NaN or Inf")),
                Invalid::Null => {
                    self.out.extend_from_slice(b"null");
                    return Ok(());
                }
                Invalid::Written => {}
            }
        }
        let (out, precision) = (&mut self.out, self.config.precision as usize);
        match plain_integer(number, precision) {
            Some(integer) => out.extend_from_slice(format_i64(integer).as_bytes()),
            None => out.extend_from_slice(format_g(number, precision).as_bytes()),
        }
        Ok(())
    }

    fn string(&mut self, text: &[u8]) -> Result<(), Raise> {
        self.out.push(b'"');
        for piece in text.chunks(4096) {
            // The longest escape has six bytes.
            self.lua.reserve_output(&mut self.out, 6 * piece.len())?;
            self.escape(piece);
        }
        self.out.push(b'"');
        Ok(())
    }

    fn escape(&mut self, text: &[u8]) {
        for byte in text {
            let escape = match byte {
                b'"' | b'\\' | b'/' => *byte,
                8 => b'b',
                9 => b't',
                10 => b'n',
                12 => b'f',
                13 => b'r',
                0..32 | 127 => {
                    let digits =
                        [byte >> 4, byte & 15].map(|n| b"0123456789abcdef"[usize::from(n)]);
                    self.out.extend_from_slice(b"\\u00");
                    self.out.extend_from_slice(&digits);
                    continue;
                }
                _ => {
                    self.out.push(*byte);
                    continue;
                }
            };
            self.out.extend_from_slice(&[b'\\', escape]);
        }
    }
}

/// Returns `number` if it is an integer of at most `precision` (1 to 14) digits, other than -0.
/// [`format_g`] gives the same text for these, but is much slower.
fn plain_integer(number: f64, precision: usize) -> Option<i64> {
    let integer = number as i64;
    let is_exact = (integer as f64).to_bits() == number.to_bits();
    (is_exact && integer.unsigned_abs() < 10_u64.pow(precision as u32)).then_some(integer)
}

/// Formats a number with `precision` significant digits, like C's `%g`.
pub(crate) fn format_g(number: f64, precision: usize) -> String {
    if number.is_nan() {
        return "nan".into();
    }
    if number.is_infinite() {
        return if number > 0.0 { "inf" } else { "-inf" }.into();
    }
    let precision = precision.max(1);
    let scientific = format!("{number:.*e}", precision - 1);
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let trim = |text: &str| match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_string(),
        false => text.to_string(),
    };
    if exponent < -4 || exponent >= precision as i32 {
        return format!("{}e{exponent:+03}", trim(mantissa));
    }
    let decimals = (precision as i32 - 1 - exponent).max(0) as usize;
    trim(&format!("{number:.decimals$}"))
}

fn decode(lua: Stack) -> Returned {
    if lua.top() != 1 {
        return Err(lua.bad_argument(1, "expected 1 argument"));
    }
    let text = lua.text_argument(1)?;
    weigh(lua, text.len());
    if matches!(text, [0, _, ..] | [_, 0, ..]) {
        return Err(lua.error("JSON parser does not support UTF-16 or UTF-32"));
    }
    // A string is decoded into a growing buffer, and then copied.
    lua.require(lua.may_buffer(3 * text.len()))?;
    let mut decoder = Decoder {
        lua,
        config: *config(lua),
        text,
        at: 0,
        depth: 0,
    };
    let token = decoder.next();
    decoder.value(token)?;
    let token = decoder.next();
    match token.kind {
        Kind::End => Ok(1),
        _ => Err(decoder.unexpected("the end", &token)),
    }
}

#[derive(Debug)]
enum Kind {
    ObjectBegin,
    ObjectEnd,
    ArrayBegin,
    ArrayEnd,
    String(Vec<u8>),
    Number(f64),
    Boolean(bool),
    Null,
    Colon,
    Comma,
    End,
    Error(&'static str),
}

impl Kind {
    fn name(&self) -> &'static str {
        match self {
            Kind::ObjectBegin => "T_OBJ_BEGIN",
            Kind::ObjectEnd => "T_OBJ_END",
            Kind::ArrayBegin => "T_ARR_BEGIN",
            Kind::ArrayEnd => "T_ARR_END",
            Kind::String(_) => "T_STRING",
            Kind::Number(_) => "T_NUMBER",
            Kind::Boolean(_) => "T_BOOLEAN",
            Kind::Null => "T_NULL",
            Kind::Colon => "T_COLON",
            Kind::Comma => "T_COMMA",
            Kind::End => "T_END",
            Kind::Error(text) => text,
        }
    }
}

struct Token {
    kind: Kind,
    at: usize,
}

struct Decoder<'a> {
    lua: Stack,
    config: Config,
    text: &'a [u8],
    at: usize,
    depth: i32,
}

impl Decoder<'_> {
    fn unexpected(&self, expected: &str, token: &Token) -> Raise {
        let found = token.kind.name();
        self.lua.error(&format!(
            "Expected {expected} but found {found} at character {}",
            token.at + 1
        ))
    }

    fn next(&mut self) -> Token {
        while let Some(b' ' | b'\t' | b'\n' | b'\r') = self.text.get(self.at) {
            self.at += 1;
        }
        let at = self.at;
        let rest = self.text.get(at..).unwrap_or_default();
        let kind = match rest.first() {
            // As in C, a NUL byte ends the input.
            None | Some(0) => {
                return Token {
                    kind: Kind::End,
                    at,
                };
            }
            Some(b'{') => Kind::ObjectBegin,
            Some(b'}') => Kind::ObjectEnd,
            Some(b'[') => Kind::ArrayBegin,
            Some(b']') => Kind::ArrayEnd,
            Some(b',') => Kind::Comma,
            Some(b':') => Kind::Colon,
            Some(b'"') => match self.string() {
                Ok(text) => {
                    return Token {
                        kind: Kind::String(text),
                        at,
                    };
                }
                Err(why) => {
                    return Token {
                        kind: Kind::Error(why),
                        at: self.at,
                    };
                }
            },
            Some(b'-' | b'0'..=b'9') => return self.number(rest),
            _ => {
                for (word, kind) in [
                    (&b"true"[..], Kind::Boolean(true)),
                    (b"false", Kind::Boolean(false)),
                    (b"null", Kind::Null),
                ] {
                    if rest.starts_with(word) {
                        self.at += word.len();
                        return Token { kind, at };
                    }
                }
                if self.config.decode_invalid && is_invalid_number(rest) {
                    return self.number(rest);
                }
                let kind = Kind::Error("invalid token");
                return Token { kind, at };
            }
        };
        self.at += 1;
        Token { kind, at }
    }

    fn number(&mut self, rest: &[u8]) -> Token {
        let at = self.at;
        let refused = !self.config.decode_invalid && is_invalid_number(rest);
        let kind = match parse_number(rest).filter(|_| !refused) {
            Some((number, len)) => {
                self.at += len;
                Kind::Number(number)
            }
            None => Kind::Error("invalid number"),
        };
        Token { kind, at }
    }

    fn string(&mut self) -> Result<Vec<u8>, &'static str> {
        let mut out = Vec::new();
        self.at += 1;
        loop {
            match self.text.get(self.at) {
                None | Some(0) => return Err("unexpected end of string"),
                Some(b'"') => {
                    self.at += 1;
                    return Ok(out);
                }
                Some(b'\\') => {
                    let escape = self.text.get(self.at + 1);
                    out.push(match escape {
                        Some(c @ (b'"' | b'\\' | b'/')) => *c,
                        Some(b'b') => 8,
                        Some(b't') => b'\t',
                        Some(b'n') => b'\n',
                        Some(b'f') => 12,
                        Some(b'r') => b'\r',
                        Some(b'u') => {
                            let (c, len) = self.unicode().ok_or("invalid unicode escape code")?;
                            let mut bytes = [0; 4];
                            out.extend_from_slice(c.encode_utf8(&mut bytes).as_bytes());
                            self.at += len;
                            continue;
                        }
                        _ => return Err("invalid escape code"),
                    });
                    self.at += 2;
                }
                Some(c) => {
                    out.push(*c);
                    self.at += 1;
                }
            }
        }
    }

    /// Decodes a `\uXXXX` escape or surrogate pair. Returns the character and the length of the
    /// escape.
    fn unicode(&self) -> Option<(char, usize)> {
        let unit = |at: usize| {
            let digits = self.text.get(at..at + 6)?.strip_prefix(b"\\u")?;
            let digit = |all: u32, c: &u8| Some(all << 4 | char::from(*c).to_digit(16)?);
            digits.iter().try_fold(0, digit)
        };
        let first = unit(self.at)?;
        if first & 0xF800 != 0xD800 {
            return Some((char::from_u32(first)?, 6));
        }
        let second = unit(self.at + 6).filter(|unit| unit & 0xFC00 == 0xDC00)?;
        if first & 0x400 != 0 {
            return None;
        }
        let code = ((first & 0x3FF) << 10 | second & 0x3FF) + 0x1_0000;
        Some((char::from_u32(code)?, 12))
    }

    fn descend(&mut self) -> Result<(), Raise> {
        self.depth += 1;
        if self.depth <= self.config.decode_depth && self.lua.reserve(8) {
            return Ok(());
        }
        Err(self.lua.error(&format!(
            "Found too many nested data structures ({}) at character {}",
            self.depth, self.at
        )))
    }

    /// Parses the value that starts with `token` and pushes it.
    fn value(&mut self, token: Token) -> Result<(), Raise> {
        let lua = self.lua;
        match token.kind {
            Kind::String(text) => lua.push_bytes(&text),
            Kind::Number(number) => lua.push_number(number),
            Kind::Boolean(value) => lua.push_bool(value),
            Kind::Null => lua.push_pointer(null_mut()),
            Kind::ObjectBegin => self.object()?,
            Kind::ArrayBegin => self.array()?,
            _ => return Err(self.unexpected("value", &token)),
        }
        Ok(())
    }

    fn object(&mut self) -> Result<(), Raise> {
        self.descend()?;
        self.lua.push_table(0, 0);
        let mut token = self.next();
        if !matches!(token.kind, Kind::ObjectEnd) {
            for len in 0.. {
                self.lua
                    .require(self.lua.has_room_for_entry(len, FIELD_BYTES))?;
                match &token.kind {
                    Kind::String(name) => self.lua.push_bytes(name),
                    _ => return Err(self.unexpected("object key string", &token)),
                }
                token = self.next();
                if !matches!(token.kind, Kind::Colon) {
                    return Err(self.unexpected("colon", &token));
                }
                token = self.next();
                self.value(token)?;
                self.lua.set_by_top(-3);
                token = self.next();
                match token.kind {
                    Kind::ObjectEnd => break,
                    Kind::Comma => token = self.next(),
                    _ => return Err(self.unexpected("comma or object end", &token)),
                }
            }
        }
        self.depth -= 1;
        Ok(())
    }

    fn array(&mut self) -> Result<(), Raise> {
        self.descend()?;
        self.lua.push_table(0, 0);
        let mut token = self.next();
        if !matches!(token.kind, Kind::ArrayEnd) {
            for i in 1..c_int::MAX {
                self.lua
                    .require(self.lua.has_room_for_entry(i as usize - 1, ELEMENT_BYTES))?;
                self.value(token)?;
                self.lua.set_element(-2, i);
                token = self.next();
                match token.kind {
                    Kind::ArrayEnd => break,
                    Kind::Comma => token = self.next(),
                    _ => return Err(self.unexpected("comma or array end", &token)),
                }
            }
        }
        self.depth -= 1;
        Ok(())
    }
}

/// Returns `true` for number syntax that JSON forbids: a plus sign, leading zeros, hexadecimal,
/// infinity or NaN.
fn is_invalid_number(text: &[u8]) -> bool {
    if text.first() == Some(&b'+') {
        return true;
    }
    let text = text.strip_prefix(b"-").unwrap_or(text);
    let begins = |word: &[u8]| text.get(..3).is_some_and(|t| t.eq_ignore_ascii_case(word));
    match text {
        [b'0', next, ..] => matches!(next, b'x' | b'X' | b'0'..=b'9'),
        [0..=b'9', ..] | [] => false,
        _ => begins(b"inf") || begins(b"nan"),
    }
}

/// Parses a number like C's `strtod`. Returns the value and the number of bytes consumed.
fn parse_number(text: &[u8]) -> Option<(f64, usize)> {
    let sign = usize::from(matches!(text.first(), Some(b'-' | b'+')));
    let factor = if text.first() == Some(&b'-') {
        -1.0
    } else {
        1.0
    };
    let rest = &text[sign..];
    for (word, value) in [
        (&b"infinity"[..], f64::INFINITY),
        (b"inf", f64::INFINITY),
        (b"nan", f64::NAN),
    ] {
        let begins = rest
            .get(..word.len())
            .is_some_and(|t| t.eq_ignore_ascii_case(word));
        if begins {
            return Some((factor * value, sign + word.len()));
        }
    }
    if let [b'0', b'x' | b'X', digits @ ..] = rest {
        let count = digits.iter().take_while(|c| c.is_ascii_hexdigit()).count();
        if count > 0 {
            let join =
                |all: f64, c: &u8| all * 16.0 + f64::from(char::from(*c).to_digit(16).unwrap_or(0));
            return Some((
                factor * digits[..count].iter().fold(0.0, join),
                sign + 2 + count,
            ));
        }
    }
    let digits = |from: usize| {
        rest[from..]
            .iter()
            .take_while(|c| c.is_ascii_digit())
            .count()
    };
    let whole = digits(0);
    let mut len = whole;
    let mut decimals = 0;
    if rest.get(len) == Some(&b'.') {
        decimals = digits(len + 1);
        len += 1 + decimals;
    }
    if whole + decimals == 0 {
        return None;
    }
    if let Some(b'e' | b'E') = rest.get(len) {
        let signed = usize::from(matches!(rest.get(len + 1), Some(b'-' | b'+')));
        let from = len + 1 + signed;
        let count = if from <= rest.len() { digits(from) } else { 0 };
        if count > 0 {
            len = from + count;
        }
    }
    let number: f64 = std::str::from_utf8(&rest[..len]).ok()?.parse().ok()?;
    Some((factor * number, sign + len))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_written_as_in_c() {
        for (number, precision, text) in [
            (0.0, 14, "0"),
            (1.0, 14, "1"),
            (-1.5, 14, "-1.5"),
            (0.1 + 0.2, 14, "0.3"),
            (1e14, 14, "1e+14"),
            (123_456_789_012.0, 14, "123456789012"),
            (1.0 / 3.0, 3, "0.333"),
            (0.0001, 14, "0.0001"),
            (0.00001, 14, "1e-05"),
            (1e300, 14, "1e+300"),
            (99.99, 3, "100"),
        ] {
            assert_eq!(format_g(number, precision), text, "{number}");
        }
    }

    #[test]
    fn plain_integers_have_the_same_text() {
        for precision in 1..=14 {
            let limit = 10_i64.pow(precision as u32);
            for integer in [0, 1, limit / 10, limit - 1, 1 - limit] {
                assert_eq!(plain_integer(integer as f64, precision), Some(integer));
                assert_eq!(format_g(integer as f64, precision), integer.to_string());
            }
            for number in [-0.0, 0.5, limit as f64, f64::NAN, f64::INFINITY] {
                assert_eq!(plain_integer(number, precision), None);
            }
        }
    }

    #[test]
    fn numbers_are_read_as_in_c() {
        for (text, number, len) in [
            ("12,", 12.0, 2),
            ("-1.5e3x", -1500.0, 6),
            ("1e", 1.0, 1),
            ("1.e2", 100.0, 4),
            ("0x1Fg", 31.0, 4),
            ("-inf", f64::NEG_INFINITY, 4),
        ] {
            assert_eq!(parse_number(text.as_bytes()), Some((number, len)), "{text}");
        }
        assert_eq!(parse_number(b"-"), None);
        assert_eq!(parse_number(b"."), None);
    }
}
