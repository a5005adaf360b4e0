//! Re-exports [`holdfast_config`] and adds the configuration checks that need the command table.

pub use holdfast_config::*;

use crate::acl::declaration_error;
use crate::table::Table;
use holdfast_acl::Users;
use std::path::Path;

struct ListOfCommands;

impl Commands for ListOfCommands {
    fn check_renames(&self, renames: &[(String, String)]) -> Result<(), String> {
        Table::build(renames).map(drop).map_err(str::to_owned)
    }

    fn check_user(&self, before: &[Vec<Vec<u8>>], words: &[Vec<u8>]) -> Result<(), String> {
        check_user_line(before, words)
    }
}

/// Parses the command-line arguments and the config files that they name. See [`Config::read`].
///
/// # Errors
/// Returns an error for the first invalid line or argument.
pub fn from_args<S: AsRef<str>>(args: &[S]) -> Result<Config, ConfigError> {
    Config::read(args, &ListOfCommands).map_err(|error| ConfigError {
        text: redact(&error.text),
        ..error
    })
}

/// Returns the main file and the password files.
fn paths(config: &Config) -> Vec<&str> {
    let args = config.command_line();
    let main = args.first().filter(|it| !it.starts_with("--"));
    let mut paths = vec![
        config.get("requirepass-file"),
        config.get("primaryauth-file"),
    ];
    paths.extend(main.map(String::as_str));
    paths.retain(|path| !path.is_empty());
    paths
}

pub(crate) fn has_files(config: &Config) -> bool {
    !paths(config).is_empty() || !config.get("aclfile").is_empty()
}

/// Reads the configuration as a restart would. Returns `None` if there are no files, or if one
/// cannot be read twice, such as a pipe.
pub fn reread(config: &Config) -> Option<Result<Config, ConfigError>> {
    let are_regular = paths(config).iter().all(|it| Path::new(it).is_file());
    (has_files(config) && are_regular && !config.has_read_pipe())
        .then(|| from_args(config.command_line()))
}

/// Removes possible passwords from an invalid line, which is about to be logged. The line may have
/// unbalanced quotes or a misspelled directive, or may have run into the next directive.
fn redact(line: &str) -> String {
    // PowerShell appends UTF-16 to a file in any encoding.
    let line = line.replace('\0', "");
    let words: Vec<&str> = line.split_whitespace().collect();
    let bare = |word: &str| word.trim_matches(['"', '\'']).to_ascii_lowercase();
    let names_secret = |word: &str| {
        is_sensitive(word.as_bytes())
            || lookup(word).is_none() && (word.contains("pas") || word.contains("auth"))
    };
    let name = bare(words.first().unwrap_or(&""));
    if names_secret(&name) {
        let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c);
        let name = name.split(is_separator).next().unwrap_or_default();
        return format!("{name} (redacted)");
    }
    let starts_secret = |word: &&str| {
        let word = bare(word);
        let is_url_with_login = word.contains("://") && line.contains('@');
        names_secret(&word) || word == "-a" || word.starts_with('>') || is_url_with_login
    };
    let rules = (name == "user" && words.len() > 2).then_some(2);
    match words
        .iter()
        .position(starts_secret)
        .into_iter()
        .chain(rules)
        .min()
    {
        Some(at) => [&words[..at], &["(redacted)"]].concat().join(" "),
        None => line.clone(),
    }
}

/// Validates a `user` line of the configuration against the `user` lines `before` it. `words`
/// excludes the leading `user`.
///
/// # Errors
/// Returns a message if the user is a duplicate or a rule is invalid.
pub(crate) fn check_user_line(before: &[Vec<Vec<u8>>], words: &[Vec<u8>]) -> Result<(), String> {
    if before.iter().any(|other| other.first() == words.first()) {
        let name = words.first().map(Vec::as_slice).unwrap_or_default();
        return Err(declaration_error(
            holdfast_acl::RuleError::DuplicateUser.text(),
            name,
            &[name],
        ));
    }
    let table = Table::shared();
    let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
    let checked = Users::new(table, false).configure(table, &words);
    checked.map_err(|(text, word)| declaration_error(&text, &word, &words))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_included_pipe_is_not_read_again() {
        use std::os::fd::AsRawFd;
        let pipe = std::io::pipe().unwrap().0;
        let path = std::env::temp_dir().join(format!("holdfast-pipe-{}", std::process::id()));
        for (text, is_read) in [
            ("hz 5".into(), true),
            (format!("include /dev/fd/{}", pipe.as_raw_fd()), false),
        ] {
            std::fs::write(&path, text).unwrap();
            let config = from_args(&[path.to_str().unwrap()]).unwrap();
            assert_eq!(reread(&config).is_some(), is_read);
        }
        std::fs::remove_file(path).unwrap();
    }
}
