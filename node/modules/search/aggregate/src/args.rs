//! Reads a command's arguments, with RediSearch's error texts.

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

    /// The error reply for an argument of this option.
    pub fn of(self, option: &str) -> String {
        format!("Bad arguments for {option}: {}", self.text())
    }
}

/// A client's bytes for an error text, shortened if they are long.
pub fn shown(bytes: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&bytes[..bytes.len().min(256)])
}

/// Arguments and a position in them. A read that fails does not advance.
#[derive(Clone, Copy, Debug)]
pub struct Args<'a> {
    all: &'a [&'a [u8]],
    at: usize,
}

impl<'a> Args<'a> {
    pub fn new(all: &'a [&'a [u8]]) -> Self {
        Args { all, at: 0 }
    }

    /// The arguments that have not been read.
    pub fn rest(&self) -> &'a [&'a [u8]] {
        &self.all[self.at..]
    }

    pub fn is_done(&self) -> bool {
        self.at == self.all.len()
    }

    /// Reads the next argument if it is this keyword, in any case.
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

    /// An integer, which may be written as `3.0`.
    pub fn integer(&mut self) -> Result<i64, ArgError> {
        self.read(integer)
    }

    /// An integer that is not negative.
    pub fn count(&mut self) -> Result<usize, ArgError> {
        self.read(|it| usize::try_from(integer(it)?).map_err(|_| ArgError::OutOfRange))
    }

    pub fn positive(&mut self) -> Result<usize, ArgError> {
        self.read(|it| match usize::try_from(integer(it)?) {
            Ok(0) | Err(_) => Err(ArgError::OutOfRange),
            Ok(value) => Ok(value),
        })
    }

    /// A count, and so many arguments.
    pub fn list(&mut self) -> Result<&'a [&'a [u8]], ArgError> {
        let mut after = *self;
        let len = after.count()?;
        let list = after.rest().get(..len).ok_or(ArgError::Missing)?;
        self.at = after.at + len;
        Ok(list)
    }

    /// The error reply if the next argument does not belong to this command or option.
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
