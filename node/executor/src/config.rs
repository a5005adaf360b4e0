//! The configuration ([`holdfast_config`]), read with the list of commands at hand.

pub use holdfast_config::*;

use crate::sessions::access::declaration_error;
use crate::table::Table;
use holdfast_acl::Users;

struct ListOfCommands;

impl Commands for ListOfCommands {
    fn check_renames(&self, renames: &[(String, String)]) -> Result<(), String> {
        Table::build(renames).map(drop).map_err(str::to_owned)
    }

    fn check_user(&self, before: &[Vec<Vec<u8>>], words: &[Vec<u8>]) -> Result<(), String> {
        check_user_line(before, words)
    }
}

/// Reads the arguments of the command line, and the files that they name: see [`Config::read`].
///
/// # Errors
/// The first line or argument that is refused.
pub fn from_args<S: AsRef<str>>(args: &[S]) -> Result<Config, ConfigError> {
    Config::read(args, &ListOfCommands)
}

/// Judges a `user` line of a configuration, given those before it. `words`: without that word.
///
/// # Errors
/// What is wrong with it.
pub(crate) fn check_user_line(before: &[Vec<Vec<u8>>], words: &[Vec<u8>]) -> Result<(), String> {
    if before.iter().any(|other| other.first() == words.first()) {
        let name = words.first().map(Vec::as_slice).unwrap_or_default();
        return Err(declaration_error(
            holdfast_acl::RuleError::DuplicateUser.text(),
            name,
        ));
    }
    let table = Table::shared();
    let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
    let checked = Users::new(table, false).configure(table, &words);
    checked.map_err(|(text, word)| declaration_error(&text, &word))
}
