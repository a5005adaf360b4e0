//! Error replies of commands.

/// An error reply: its code word and text, without the leading dash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CmdError {
    Static(&'static str),
    /// A text with client input in it.
    Text(Box<[u8]>),
}

impl CmdError {
    /// The key holds another type.
    pub const WRONG_TYPE: CmdError =
        CmdError::Static("WRONGTYPE Operation against a key holding the wrong kind of value");
    /// The arguments do not follow the command's syntax.
    pub const SYNTAX: CmdError = CmdError::Static("ERR syntax error");
    /// A value should be a 64-bit integer.
    pub const NOT_INTEGER: CmdError =
        CmdError::Static("ERR value is not an integer or out of range");
    /// A value should be a floating-point number.
    pub const NOT_FLOAT: CmdError = CmdError::Static("ERR value is not a valid float");
    /// A value should not be negative.
    pub const NOT_POSITIVE: CmdError =
        CmdError::Static("ERR value is out of range, must be positive");
    /// The key should exist.
    pub const NO_SUCH_KEY: CmdError = CmdError::Static("ERR no such key");
    /// An index is outside the list.
    pub const INDEX_OUT_OF_RANGE: CmdError = CmdError::Static("ERR index out of range");

    /// A string, or a key, would be longer than it may be.
    pub const TOO_LONG: CmdError =
        CmdError::Static("ERR string exceeds maximum allowed size (proto-max-bulk-len)");

    /// The members of a sorted set would take too much memory.
    pub const ZSET_TOO_LARGE: CmdError =
        CmdError::Static("ERR sorted set exceeds maximum allowed size");

    /// A reply would exceed the output buffer limit.
    pub const REPLY_TOO_LONG: CmdError =
        CmdError::Static("ERR reply exceeds the output buffer limit");

    /// An error with a text of its own, code word included.
    pub fn text(text: impl Into<Vec<u8>>) -> CmdError {
        CmdError::Text(text.into().into_boxed_slice())
    }

    /// The wrong number of arguments for the command of this (full) name.
    pub fn wrong_arity(name: &str) -> CmdError {
        CmdError::text(format!(
            "ERR wrong number of arguments for '{name}' command"
        ))
    }

    /// An expiry that is not positive or overflows, for the command of this name.
    pub fn invalid_expire(name: &[u8]) -> CmdError {
        let name = String::from_utf8_lossy(name).to_ascii_lowercase();
        CmdError::text(format!("ERR invalid expire time in '{name}' command"))
    }

    /// The text, code word first.
    pub fn as_bytes(&self) -> &[u8] {
        match self {
            CmdError::Static(text) => text.as_bytes(),
            CmdError::Text(text) => text,
        }
    }
}
