//! The command line of `holdfast restore`.

use crate::command_line::{Arguments, ServerOptions, TlsFiles};
use crate::common::peer::Server;
use std::ffi::OsString;
use std::path::PathBuf;

/// What `holdfast restore --help` prints.
pub const USAGE: &str = "\
Usage: holdfast restore FILE... --to HOST:PORT [options]

Puts the keys and functions of RDB files (Redis, Valkey, Holdfast) into a running server or cluster,
which clients can use meanwhile. A directory stands for the backup in it, such as that of a cluster.
The files and the server are checked before anything changes. If it is interrupted, run the same
command again.

  --to HOST:PORT          the server, or any node of the cluster
  --replace               overwrite keys that are there; without it they stay as they are
  --dry-run               run the checks, say what would be restored, and change nothing
  --damaged               restore what comes before the damage in a broken file
  --ignore-maxmemory      restore although the keys exceed maxmemory, and accept evictions

  --to-user NAME          the user there, and --to-password. The variables HOLDFAST_TO_USER and
                          HOLDFAST_TO_PASSWORD serve as well
  --tls                   with --cacert FILE or --insecure; --cert FILE and --key FILE if the server
                          wants a certificate; --sni NAME if its own has another name
  --help                  this text
";

#[derive(Clone, Debug)]
pub struct Options {
    pub files: Vec<PathBuf>,
    pub to: Server,
    pub replace: bool,
    pub dry_run: bool,
    pub damaged: bool,
    pub ignore_maxmemory: bool,
}

/// What the command line asks for.
#[derive(Clone, Debug)]
pub enum Request {
    Run(Box<Options>),
    /// Print [`USAGE`].
    Help,
}

/// Reads the arguments behind `restore`. `variable` looks up a variable of the environment.
///
/// # Errors
/// A sentence for the user that names what is wrong.
pub fn parse(
    args: impl IntoIterator<Item = OsString>,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<Request, String> {
    let (mut to, mut tls) = (ServerOptions::new("to"), TlsFiles::default());
    let [mut replace, mut dry_run, mut damaged, mut ignore_maxmemory] = [false; 4];
    let mut files = Vec::new();
    let mut args = Arguments::new(args);
    while let Some(option) = args.next()? {
        if to.take(&option, &mut args)? || tls.take(&option, &mut args)? {
            continue;
        }
        match option.as_str() {
            _ if args.has_value() => {
                return Err(format!("{option} takes no value, or is no option"));
            }
            "--tls" => to.secure = true,
            "--replace" => replace = true,
            "--dry-run" => dry_run = true,
            "--ignore-maxmemory" => ignore_maxmemory = true,
            "--damaged" => damaged = true,
            "--help" | "-h" => return Ok(Request::Help),
            file if !file.starts_with('-') => files.push(PathBuf::from(file)),
            _ => return Err(format!("unknown option '{option}'")),
        }
    }
    if files.is_empty() {
        return Err("which file? Give an RDB file, or a folder with such files".to_owned());
    }
    let tls = tls.read(to.secure)?;
    let to = to.server(tls.as_ref(), &variable)?;
    Ok(Request::Run(Box::new(Options {
        files,
        to,
        replace,
        dry_run,
        damaged,
        ignore_maxmemory,
    })))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Request, String> {
        let variable = |name: &str| (name == "HOLDFAST_TO_PASSWORD").then(|| "secret".to_owned());
        parse(line.split_whitespace().map(OsString::from), variable)
    }

    #[test]
    fn files_and_options_in_any_order() {
        let options = match read("a=1.rdb --to=10.0.0.2:7000 --replace b.rdb --to-user ann") {
            Ok(Request::Run(options)) => options,
            other => panic!("{other:?}"),
        };
        assert_eq!(options.files, ["a=1.rdb", "b.rdb"].map(PathBuf::from));
        assert_eq!(options.to.place.to_string(), "10.0.0.2:7000");
        assert_eq!(options.to.target.user.as_deref(), Some("ann"));
        assert_eq!(options.to.target.password.as_deref(), Some("secret"));
        assert!(options.replace && !options.dry_run && !options.damaged);
        assert!(matches!(read("--help"), Ok(Request::Help)));
    }

    #[test]
    fn what_is_wrong_is_named() {
        for (line, part) in [
            ("--to 7000", "which file"),
            ("a", "--to is missing"),
            ("a --to", "needs a value"),
            ("a --to x", "--to:"),
            ("a --to 7000 --speed", "'--speed'"),
            ("a --to 7000 --replace=1", "no value"),
            ("a --to 7000 --insecure", "--tls"),
        ] {
            match read(line) {
                Err(error) => assert!(error.contains(part), "{line}: {error}"),
                Ok(_) => panic!("{line} was accepted"),
            }
        }
    }
}
