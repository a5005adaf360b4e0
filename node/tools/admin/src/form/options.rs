//! The command line of `holdfast form`.

use crate::command_line::{Arguments, TlsFiles};
use crate::common::peer::Server;
use holdfast_client::{Address, Place, Target};
use std::ffi::OsString;

/// What `holdfast form --help` prints.
pub const USAGE: &str = "\
Usage: holdfast form HOST:PORT... [options]

Makes one cluster of durable nodes that run and are empty. Name the primaries first, then their
replicas in the same order. Witnesses are recognised, and vote in every shard. If it is interrupted,
run the same command again.

  --replicas NUMBER       data nodes of each shard beside its primary (1)

  --user NAME             the user on all nodes, and --password. The variables HOLDFAST_USER and
                          HOLDFAST_PASSWORD, or REDISCLI_AUTH, serve as well
  --tls                   with --cacert FILE or --insecure; --cert FILE and --key FILE if the nodes
                          want a certificate; --sni NAME if their own has another name
  --help                  this text
";

#[derive(Clone, Debug)]
pub struct Options {
    pub nodes: Vec<Server>,
    pub replicas: u16,
}

/// What the command line asks for.
#[derive(Clone, Debug)]
pub enum Request {
    Run(Box<Options>),
    /// Print [`USAGE`].
    Help,
}

/// Reads the arguments behind `form`. `variable` looks up a variable of the environment.
///
/// # Errors
/// A sentence for the user that names what is wrong.
pub fn parse(
    args: impl IntoIterator<Item = OsString>,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<Request, String> {
    let (mut user, mut password) = (None, None);
    let (mut tls, mut secure, mut replicas) = (TlsFiles::default(), false, 1);
    let mut addresses = Vec::new();
    let mut args = Arguments::new(args);
    while let Some(option) = args.next()? {
        if tls.take(&option, &mut args)? {
            continue;
        }
        match option.as_str() {
            "--user" => user = Some(args.value()?),
            "--password" => password = Some(args.value()?),
            "--replicas" => {
                let number = args.value()?;
                let what = || format!("--replicas: '{number}' is no number");
                replicas = number.parse().map_err(|_| what())?;
            }
            _ if args.has_value() => {
                return Err(format!("{option} takes no value, or is no option"));
            }
            "--tls" => secure = true,
            "--help" | "-h" => return Ok(Request::Help),
            address if !address.starts_with('-') => addresses.push(address.to_owned()),
            _ => return Err(format!("unknown option '{option}'")),
        }
    }
    let tls = tls.read(secure)?;
    let given = |option: Option<String>, names: &[&str]| {
        let found = option.or_else(|| names.iter().find_map(|name| variable(name)));
        found.filter(|text| !text.is_empty())
    };
    let user = given(user, &["HOLDFAST_USER"]);
    let password = given(password, &["HOLDFAST_PASSWORD", "REDISCLI_AUTH"]);
    let mut nodes: Vec<Server> = Vec::new();
    for text in addresses {
        let address = Address::parse(&text)?;
        let Address::Tcp(host, port) = address.clone() else {
            return Err(format!("'{text}' needs a host and a port"));
        };
        let place = Place { host, port };
        if nodes.iter().any(|node| node.place == place) {
            return Err(format!("{place} is named twice"));
        }
        let target = Target {
            user: user.clone(),
            password: password.clone(),
            tls: tls.clone(),
            ..Target::plain(address)
        };
        nodes.push(Server { place, target });
    }
    if nodes.is_empty() {
        return Err("which nodes? Give the address of each".to_owned());
    }
    Ok(Request::Run(Box::new(Options { nodes, replicas })))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Request, String> {
        let variable = |name: &str| (name == "REDISCLI_AUTH").then(|| "secret".to_owned());
        parse(line.split_whitespace().map(OsString::from), variable)
    }

    #[test]
    fn nodes_and_options_in_any_order() {
        let options = match read("7000 --replicas=2 10.0.0.2:7001 --user ann") {
            Ok(Request::Run(options)) => options,
            other => panic!("{other:?}"),
        };
        let places: Vec<String> = options
            .nodes
            .iter()
            .map(|it| it.place.to_string())
            .collect();
        assert_eq!(places, ["127.0.0.1:7000", "10.0.0.2:7001"]);
        assert_eq!(options.replicas, 2);
        let target = &options.nodes[1].target;
        assert_eq!(target.user.as_deref(), Some("ann"));
        assert_eq!(target.password.as_deref(), Some("secret"));
        assert!(matches!(read("--help"), Ok(Request::Help)));
    }

    #[test]
    fn what_is_wrong_is_named() {
        for (line, part) in [
            ("", "which nodes"),
            ("x", "`x`"),
            ("7000 127.0.0.1:7000", "twice"),
            ("/socket", "host and a port"),
            ("7000 --replicas x", "'x'"),
            ("7000 --speed", "'--speed'"),
            ("7000 --insecure", "--tls"),
        ] {
            match read(line) {
                Err(error) => assert!(error.contains(part), "{line}: {error}"),
                Ok(_) => panic!("{line} was accepted"),
            }
        }
    }
}
