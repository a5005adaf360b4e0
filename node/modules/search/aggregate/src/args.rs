//! Command argument parser whose error messages match RediSearch's.

use std::borrow::Cow;

use crate::number::parse_number;

/// Why an argument could not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArgError {
    Missing,
    Malformed,
    OutOfRange,
}

impl ArgError {
    pub fn text(self) -> &'static str {
        match self {
            ArgError::Missing => "Expected an argument, but none provided",
            ArgError::Malformed => "Could not convert argument to expected type",
            ArgError::OutOfRange => "Value is outside acceptable bounds",
        }
    }

    /// Formats the error reply for a bad argument of `option`.
    pub fn of(self, option: &str) -> String {
        format!("Bad arguments for {option}: {}", self.text())
    }
}

/// Converts client-supplied bytes for use in an error message, truncating them to 256 bytes.
pub fn shown(bytes: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&bytes[..bytes.len().min(256)])
}

/// A cursor over a command's arguments. A failed read does not advance the cursor.
#[derive(Clone, Copy, Debug)]
pub struct Args<'a> {
    all: &'a [&'a [u8]],
    at: usize,
}

impl<'a> Args<'a> {
    pub fn new(all: &'a [&'a [u8]]) -> Self {
        Args { all, at: 0 }
    }

    /// Returns the arguments that have not been read yet.
    pub fn rest(&self) -> &'a [&'a [u8]] {
        &self.all[self.at..]
    }

    pub fn is_done(&self) -> bool {
        self.at == self.all.len()
    }

    /// Consumes the next argument and returns `true` if it equals `keyword`, ignoring case.
    pub fn take(&mut self, keyword: &str) -> bool {
        let next = self.all.get(self.at);
        let found = next.is_some_and(|it| it.eq_ignore_ascii_case(keyword.as_bytes()));
        self.at += usize::from(found);
        found
    }

    pub fn word(&mut self) -> Result<&'a [u8], ArgError> {
        self.read(Ok)
    }

    pub fn float(&mut self) -> Result<f64, ArgError> {
        self.read(float)
    }

    /// Reads an integer. Integral floats such as `3.0` are accepted.
    pub fn integer(&mut self) -> Result<i64, ArgError> {
        self.read(integer)
    }

    /// Reads a non-negative integer.
    pub fn count(&mut self) -> Result<usize, ArgError> {
        self.read(|it| usize::try_from(integer(it)?).map_err(|_| ArgError::OutOfRange))
    }

    pub fn positive(&mut self) -> Result<usize, ArgError> {
        self.read(|it| match usize::try_from(integer(it)?) {
            Ok(0) | Err(_) => Err(ArgError::OutOfRange),
            Ok(value) => Ok(value),
        })
    }

    /// Reads a count followed by that many arguments.
    pub fn list(&mut self) -> Result<&'a [&'a [u8]], ArgError> {
        let mut after = *self;
        let len = after.count()?;
        let list = after.rest().get(..len).ok_or(ArgError::Missing)?;
        self.at = after.at + len;
        Ok(list)
    }

    /// Formats the error reply for a next argument that the command or option `within` does not
    /// accept.
    pub fn unknown(&self, within: &str) -> String {
        let word = shown(self.rest().first().copied().unwrap_or_default());
        let at = self.at;
        format!("Unknown argument `{word}` at position {at} for {within}")
    }

    fn read<T>(&mut self, parse: impl Fn(&'a [u8]) -> Result<T, ArgError>) -> Result<T, ArgError> {
        let value = parse(self.all.get(self.at).ok_or(ArgError::Missing)?)?;
        self.at += 1;
        Ok(value)
    }
}

fn float(word: &[u8]) -> Result<f64, ArgError> {
    let value = parse_number(word).filter(|it| !it.is_nan());
    value.ok_or(ArgError::Malformed)
}

fn integer(word: &[u8]) -> Result<i64, ArgError> {
    if let Some(exact) = str::from_utf8(word).ok().and_then(|it| it.parse().ok()) {
        return Ok(exact);
    }
    let value = float(word)?;
    let is_whole = value.fract() == 0.0 && value.abs() < i64::MAX as f64;
    is_whole.then_some(value as i64).ok_or(ArgError::Malformed)
}
