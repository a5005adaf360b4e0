//! The command line of `holdfast migrate`.

use crate::command_line::{Arguments, ServerOptions, TlsFiles};
use crate::common::peer::Server;
use crate::common::waits::{STALL_TIMEOUT, parse_timeout};
use std::ffi::OsString;
use std::time::Duration;

/// What `holdfast migrate --help` prints.
pub const USAGE: &str = "\
Usage: holdfast migrate --from ADDRESS --to ADDRESS [options]

Moves the data and the clients of a running Redis (6.2 to 7.4) or Valkey (7.2 to 9.1) server to a
running Holdfast server, while clients write. It asks before the switch. The old server then follows
the new one, so that going back loses nothing. The same command goes on where one was interrupted.

  --from HOST:PORT        the old server
  --to HOST:PORT          the new one; the servers reach each other by these addresses
  --dry-run               say what would happen and what would not come along, and change nothing
  --replace               delete what the new server has
  --yes                   do not ask
  --back                  move the clients back to the old server
  --finish                detach the old server: the move is final (with --back: detach the new one)
  --ignore-clients        detach it although clients connect to it, such as monitoring tools
  --no-compare            switch without comparing the two copies
  --no-appendonly         switch though only the old server has an append-only file
  --ignore-maxmemory      switch although a node evicts keys, or the data exceeds maxmemory.
                          Evicted keys are lost on both servers
  --timeout SECONDS       give up when the copy makes no progress for this long (default: 300)

  --from-user NAME        who we are there, and --from-password; --to-user and --to-password.
                          The variables HOLDFAST_FROM_USER, HOLDFAST_FROM_PASSWORD, HOLDFAST_TO_USER
                          and HOLDFAST_TO_PASSWORD serve as well
  --tls                   both addresses speak TLS; --from-tls or --to-tls: one of them. With
                          --cacert FILE or --insecure; --cert FILE and --key FILE if a server wants
                          a certificate; --sni NAME if their own have another name
  --help                  this text
";

#[derive(Clone, Debug)]
pub struct Options {
    pub from: Server,
    pub to: Server,
    pub dry_run: bool,
    pub replace: bool,
    pub yes: bool,
    pub back: bool,
    pub finish: bool,
    pub ignore_clients: bool,
    pub compare: bool,
    pub needs_log: bool,
    pub ignore_maxmemory: bool,
    pub timeout: Duration,
}

/// What the command line asks for.
#[derive(Clone, Debug)]
pub enum Request {
    Run(Box<Options>),
    /// Print [`USAGE`].
    Help,
}

/// Reads the arguments behind `migrate`. `variable` looks up a variable of the environment.
///
/// # Errors
/// A sentence for the user that names what is wrong.
pub fn parse(
    args: impl IntoIterator<Item = OsString>,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<Request, String> {
    let (mut from, mut to) = (ServerOptions::new("from"), ServerOptions::new("to"));
    let mut tls = TlsFiles::default();
    let [mut dry_run, mut replace, mut yes, mut back, mut finish] = [false; 5];
    let (mut compare, mut needs_log, mut ignore_clients) = (true, true, false);
    let (mut ignore_maxmemory, mut timeout) = (false, STALL_TIMEOUT);
    let mut args = Arguments::new(args);
    while let Some(option) = args.next()? {
        if from.take(&option, &mut args)?
            || to.take(&option, &mut args)?
            || tls.take(&option, &mut args)?
        {
            continue;
        }
        match option.as_str() {
            "--timeout" => timeout = parse_timeout(&args.value()?)?,
            _ if args.has_value() => {
                return Err(format!("{option} takes no value, or is no option"));
            }
            "--tls" => (from.secure, to.secure) = (true, true),
            "--dry-run" => dry_run = true,
            "--replace" => replace = true,
            "--yes" | "-y" => yes = true,
            "--back" => back = true,
            "--finish" => finish = true,
            "--ignore-clients" => ignore_clients = true,
            "--ignore-maxmemory" => ignore_maxmemory = true,
            "--no-compare" => compare = false,
            "--no-appendonly" => needs_log = false,
            "--help" | "-h" => return Ok(Request::Help),
            _ => return Err(format!("unknown option '{option}'")),
        }
    }
    let tls = tls.read(from.secure || to.secure)?;
    let from = from.server(tls.as_ref(), &variable)?;
    let to = to.server(tls.as_ref(), &variable)?;
    if from.place == to.place {
        return Err("--from and --to are one server".to_owned());
    }
    if from.target.address.is_local() != to.target.address.is_local() {
        return Err(
            "one of the addresses is of this machine only: give the one by which the other server reaches it"
                .to_owned(),
        );
    }
    Ok(Request::Run(Box::new(Options {
        from,
        to,
        dry_run,
        replace,
        yes,
        back,
        finish,
        ignore_clients,
        compare,
        needs_log,
        ignore_maxmemory,
        timeout,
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
    fn options_in_all_their_forms() {
        let options = match read(
            "--from 10.0.0.1:6379 --to=10.0.0.2:7000 --from-user ann --from-password x --yes --back",
        ) {
            Ok(Request::Run(options)) => options,
            other => panic!("{other:?}"),
        };
        assert_eq!(options.from.place.to_string(), "10.0.0.1:6379");
        assert_eq!(options.from.target.user.as_deref(), Some("ann"));
        assert_eq!(options.from.target.password.as_deref(), Some("x"));
        assert_eq!(options.to.target.password.as_deref(), Some("secret"));
        assert!(options.yes && options.back && options.compare && options.needs_log);
        assert!(!options.finish && !options.replace && !options.dry_run);
        assert!(matches!(read("--help"), Ok(Request::Help)));
    }

    #[test]
    fn what_is_wrong_is_named() {
        for (line, part) in [
            ("--from 1", "--to"),
            ("--to 1", "--from"),
            ("--from", "needs a value"),
            ("--from 1 --to x", "--to:"),
            ("--from 1 --to /socket", "host and a port"),
            ("--from 7000 --to 127.0.0.1:7000", "one server"),
            ("--from 7000 --to 10.0.0.1:7000", "this machine only"),
            ("--from 1 --to 2 --speed 9", "'--speed'"),
            ("--from 1 --to 2 --yes=1", "no value"),
            ("--from 1 --to 2 --insecure", "--tls"),
            ("--from 1 --to 2 --tls", "--cacert"),
            ("--from 1 --to 2 --tls --insecure --cert a", "together"),
        ] {
            match read(line) {
                Err(error) => assert!(error.contains(part), "{line}: {error}"),
                Ok(_) => panic!("{line} was accepted"),
            }
        }
    }
}
