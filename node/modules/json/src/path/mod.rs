//! Paths to values inside documents.
//!
//! There are two languages with much in common: that of valkey-json (`valkey.rs`) and that of RedisJSON (`redis.rs`). Both
//! give the same [`Step`]s, and `select.rs` and `filter.rs` follow them. Where the same steps lead to other values, it asks for the
//! [`Dialect`].

mod filter;
pub mod redis;
mod select;
mod valkey;

use std::borrow::Cow;

pub use select::{Found, Purpose, Selection, select, unique};

use crate::tree::Document;

/// Whose answers are given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// valkey-json
    Valkey,
    /// RedisJSON
    Redis,
}

/// A path, ready to be followed.
#[derive(Clone, Debug, PartialEq)]
pub struct Path {
    pub dialect: Dialect,
    /// It begins with a `$`, so answers have a list of all values that match. Other paths name one value.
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
    /// `..`: the value, and all below it.
    Descend,
    Filter {
        test: Test,
        /// For valkey-json the path ends with an error where no array is.
        in_array: bool,
    },
    /// valkey-json reads a path while it follows it: what is wrong with one only matters once it gets there.
    Wrong {
        fault: Fault,
        /// One token stands here, which it overlooks where it adds a member.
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
    /// `@` and what follows.
    Item(Vec<Step>),
    /// `$` and what follows.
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
    /// Regular expressions.
    Matches,
}

impl Operator {
    /// The operator for swapped sides.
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
        /// What can be wrong with a command, in valkey-json's words.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Fault {
            $($name,)*
            /// In other words.
            Other(Cow<'static, str>),
        }

        impl Fault {
            /// The error for the client.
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
    AnswerTooLong "ERR string exceeds maximum allowed size (proto-max-bulk-len)"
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
    /// Ends the whole search. Others end one of its branches.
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
                | Fault::AnswerTooLong
                | Fault::Other(_)
        )
    }
}

/// The longest path of a client.
pub(crate) const MAX_LEN: usize = 128 * 1024;
/// Parentheses and paths inside each other.
const MAX_NESTED: usize = 100;

impl Path {
    /// # Errors
    /// RedisJSON's paths are checked at once, valkey-json's only for their length.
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
