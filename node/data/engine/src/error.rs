//! Error replies of commands.

/// An error reply: the error code and message, without the leading `-`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CmdError {
    Static(&'static str),
    /// A message built at run time, for example to include client input.
    Text(Box<[u8]>),
}

impl CmdError {
    /// The key holds another type.
    pub const WRONG_TYPE: CmdError =
        CmdError::Static("WRONGTYPE Operation against a key holding the wrong kind of value");
    /// The arguments do not follow the command's syntax.
    pub const SYNTAX: CmdError = CmdError::Static("ERR syntax error");
    /// A value is not a 64-bit integer.
    pub const NOT_INTEGER: CmdError =
        CmdError::Static("ERR value is not an integer or out of range");
    /// A value is not a floating-point number.
    pub const NOT_FLOAT: CmdError = CmdError::Static("ERR value is not a valid float");
    /// The key does not exist.
    pub const NO_SUCH_KEY: CmdError = CmdError::Static("ERR no such key");
    /// An index is outside the list.
    pub const INDEX_OUT_OF_RANGE: CmdError = CmdError::Static("ERR index out of range");

    /// A string or key would exceed the maximum length.
    pub const TOO_LONG: CmdError =
        CmdError::Static("ERR string exceeds maximum allowed size (proto-max-bulk-len)");

    /// The members of a sorted set would take too much memory.
    pub const ZSET_TOO_LARGE: CmdError =
        CmdError::Static("ERR sorted set exceeds maximum allowed size");

    /// A reply would exceed the output buffer limit.
    pub const REPLY_TOO_LONG: CmdError =
        CmdError::Static("ERR reply exceeds the output buffer limit");

    /// Like [`REPLY_TOO_LONG`](Self::REPLY_TOO_LONG), for a command that has changed data.
    pub const WRITE_REPLY_TOO_LONG: CmdError =
        CmdError::Static("ERR reply exceeds the output buffer limit, but the command was executed");

    /// The message of [`NO_MEMORY`](Self::NO_MEMORY).
    pub const NO_MEMORY_TEXT: &str =
        "OOM command not allowed because it needs more memory than this node has left";

    /// The command would take the process beyond the memory limit that its host sets.
    pub const NO_MEMORY: CmdError = CmdError::Static(Self::NO_MEMORY_TEXT);

    /// Creates an error with a custom message, which must start with the error code.
    pub fn text(text: impl Into<Vec<u8>>) -> CmdError {
        let mut text = text.into();
        // It may repeat a huge argument.
        text.truncate(holdfast_resp::quoting::EXCERPT_BYTES_MAX);
        CmdError::Text(text.into_boxed_slice())
    }

    /// Creates the arity error for the command with the full name `name`.
    pub fn wrong_arity(name: &str) -> CmdError {
        CmdError::text(format!(
            "ERR wrong number of arguments for '{name}' command"
        ))
    }

    /// Creates the error for an expiry that is not positive or overflows, naming the command
    /// `name`.
    pub fn invalid_expire(name: &[u8]) -> CmdError {
        let name = String::from_utf8_lossy(name).to_ascii_lowercase();
        CmdError::text(format!("ERR invalid expire time in '{name}' command"))
    }

    /// Returns the message, starting with the error code.
    pub fn as_bytes(&self) -> &[u8] {
        match self {
            CmdError::Static(text) => text.as_bytes(),
            CmdError::Text(text) => text,
        }
    }
}
