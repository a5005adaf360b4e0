//! Paths that select values inside documents.
//!
//! There are two similar path languages: valkey-json's (`valkey.rs`) and RedisJSON's (`redis.rs`).
//! Both parse into the same [`Step`]s, which `select.rs` and `filter.rs` evaluate. Where the
//! modules' semantics differ, evaluation depends on the [`Dialect`].

mod budget;
mod filter;
mod pattern;
mod pattern_cache;
pub mod redis;
mod select;
mod valkey;

use std::borrow::Cow;

pub use budget::Budget;
pub use pattern_cache::cached_pattern_bytes;
pub use select::{Found, Purpose, Selection, select, select_nodes, select_within, unique};

use crate::tree::Document;

/// The JSON module whose behaviour is emulated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// valkey-json
    Valkey,
    /// RedisJSON
    Redis,
}

/// A parsed path.
#[derive(Clone, Debug, PartialEq)]
pub struct Path {
    pub dialect: Dialect,
    /// Whether the path starts with `$`, in which case replies list all matches. A legacy path
    /// selects a single value.
    pub many: bool,
    pub(crate) steps: Vec<Step>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Step {
    Name(Vec<u8>),
    Names(Vec<Vec<u8>>),
    Index(i64),
    Indexes(Vec<i64>),
    Slice {
        start: Option<i64>,
        end: Option<i64>,
        step: i64,
    },
    All,
    /// `..`: the value and all its descendants.
    Descend,
    Filter {
        test: Test,
        /// Whether the value must be an array. If it is not, valkey-json fails the path.
        in_array: bool,
    },
    /// A syntax error. valkey-json parses a path while evaluating it, so the error is reported only
    /// if evaluation reaches this step.
    Wrong {
        fault: Fault,
        /// Whether the invalid remainder is a single token, which valkey-json ignores when it adds
        /// a member.
        overlooked: bool,
    },
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Test {
    Any(Vec<Test>),
    All(Vec<Test>),
    Compare(Term, Operator, Term),
    Exists(Term),
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Term {
    /// A path relative to the current item (`@`).
    Item(Vec<Step>),
    /// A path from the root (`$`).
    Root(Vec<Step>),
    Value(Document),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Operator {
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Equal,
    NotEqual,
    /// Regex match (`=~`).
    Matches,
}

impl Operator {
    /// Returns the equivalent operator for swapped operands.
    fn swapped(self) -> Operator {
        match self {
            Operator::Less => Operator::Greater,
            Operator::LessOrEqual => Operator::GreaterOrEqual,
            Operator::Greater => Operator::Less,
            Operator::GreaterOrEqual => Operator::LessOrEqual,
            other => other,
        }
    }
}

macro_rules! faults {
    ($($name:ident $text:literal)*) => {
        /// A command error. The named variants use valkey-json's messages.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Fault {
            $($name,)*
            /// An error with a custom message.
            Other(Cow<'static, str>),
        }

        impl Fault {
            /// Returns the error message for the client.
            pub fn text(&self) -> &str {
                match self {
                    $(Fault::$name => $text,)*
                    Fault::Other(text) => text,
                }
            }
        }
    };
}

faults! {
    Arguments "ERR wrong number of arguments"
    Json "SYNTAXERR Failed to parse JSON string due to syntax error"
    Path "SYNTAXERR Invalid JSON path"
    MemberName "SYNTAXERR Invalid object member name"
    Number "SYNTAXERR Invalid number"
    Identifier "SYNTAXERR Invalid identifier"
    Dots "SYNTAXERR Invalid dot sequence"
    EmptyExpression "SYNTAXERR Expression token cannot be empty"
    IndexNotNumber "SYNTAXERR Array index is not a number"
    ZeroStep "SYNTAXERR Step in the slice cannot be zero"
    Wildcard "ERR Invalid use of wildcard"
    NoPath "NONEXISTENT JSON path does not exist"
    NoDocument "NONEXISTENT Document key does not exist"
    NoDocumentToSet "NONEXISTENT JSON document is not found"
    NotNumber "WRONGTYPE JSON element is not a number"
    NotBool "WRONGTYPE JSON element is not a bool"
    NotString "WRONGTYPE JSON element is not a string"
    NotObject "WRONGTYPE JSON element is not an object"
    NotArray "WRONGTYPE JSON element is not an array"
    ValueNotNumber "WRONGTYPE Value is not a number"
    ValueNotString "WRONGTYPE Value is not a string"
    ValueNotInteger "WRONGTYPE Value is not an integer"
    Syntax "SYNTAXERR Command syntax error"
    NewKeyNotRoot "SYNTAXERR A new Valkey key's path must be root"
    MultiplicationOverflow "OVERFLOW Multiplication would overflow"
    AdditionOverflow "OVERFLOW Addition would overflow"
    OutOfBounds "OUTOFBOUNDARIES Array index is out of bounds"
    Subcommand "SYNTAXERR Unknown subcommand"
    TooLarge "LIMIT Document size limit is exceeded"
    TooDeep "LIMIT Document path nesting limit is exceeded"
    PathTooDeep "LIMIT Parser recursion depth is exceeded"
    TooManyDescents "LIMIT Total number of recursive descent tokens in the query string exceeds the limit"
    PathTooLong "LIMIT Query string size limit is exceeded"
    TooManyMatches "LIMIT Path matches too many values"
    PatternTooLarge "LIMIT Regular expression is too large: repeat less, or use ASCII classes"
    AnswerTooLong "ERR string exceeds maximum allowed size (proto-max-bulk-len)"
    NoMemory "OOM command not allowed because it needs more memory than this node has left"
    ReplyTooLong "ERR reply exceeds the output buffer limit"
    NotInsertable "ERROR Cannot insert a member into a non-object value"
    Dollar "SYNTAXERR Dollar sign cannot apply to non-root element"
}

impl From<String> for Fault {
    fn from(text: String) -> Fault {
        Fault::Other(text.into())
    }
}

impl From<&'static str> for Fault {
    fn from(text: &'static str) -> Fault {
        Fault::Other(text.into())
    }
}

impl Fault {
    /// Returns whether the error aborts the entire search, as opposed to only the current branch.
    pub(crate) fn is_fatal(&self) -> bool {
        matches!(
            self,
            Fault::Path
                | Fault::MemberName
                | Fault::Number
                | Fault::Identifier
                | Fault::EmptyExpression
                | Fault::IndexNotNumber
                | Fault::ZeroStep
                | Fault::PathTooDeep
                | Fault::TooManyDescents
                | Fault::PathTooLong
                | Fault::TooManyMatches
                | Fault::PatternTooLarge
                | Fault::AnswerTooLong
                | Fault::NoMemory
                | Fault::ReplyTooLong
                | Fault::Other(_)
        )
    }

    /// Returns whether the work was too costly to finish, so that its result is unknown.
    pub fn is_too_costly(&self) -> bool {
        matches!(
            self,
            Fault::TooManyMatches | Fault::PatternTooLarge | Fault::ReplyTooLong | Fault::NoMemory
        )
    }
}

/// Maximum length of a client's path, in bytes.
pub(crate) const MAX_LEN: usize = 128 * 1024;
/// Maximum nesting depth of parentheses and subpaths.
const MAX_NESTED: usize = 100;

impl Path {
    /// Parses a path.
    ///
    /// # Errors
    ///
    /// RedisJSON paths are fully validated here. valkey-json paths are only checked for length;
    /// their syntax errors surface during evaluation.
    pub fn parse(text: &[u8], dialect: Dialect) -> Result<Path, Fault> {
        if text.len() > MAX_LEN {
            return Err(Fault::PathTooLong);
        }
        match dialect {
            Dialect::Valkey => Ok(valkey::parse(text)),
            Dialect::Redis => redis::parse(text),
        }
    }
}
