//! The address, login and TLS options that every tool accepts. They are named as in `valkey-cli`.

use crate::login::{Environment, Login, Password};
use crate::tls::{Tls, TlsOptions};
use crate::{Endpoint, PasswordFile, Target};
use holdfast_args::{Arg, ArgMatches, flag, option, value, value_parser};

/// The heading of these options in a command's help.
pub const HEADING: &str = "Connection";

/// `--host` and `--port`, for a command that connects to one server.
pub fn address_args() -> [Arg; 2] {
    [
        option(
            "host",
            "HOST",
            "The server's host or URL [default: 127.0.0.1]",
        )
        .short('h')
        .allow_hyphen_values(false)
        .value_parser(Endpoint::parse_host),
        option("port", "PORT", "The server's port [default: 6379]")
            .short('p')
            .value_parser(value_parser!(u16).range(1..)),
    ]
    .map(|arg| arg.help_heading(HEADING))
}

/// The address from [`address_args`], if any of them was given.
///
/// # Errors
/// They name two ports.
pub fn address(matches: &ArgMatches) -> Result<Option<Endpoint>, String> {
    let host = value::<Endpoint>(matches, "host");
    let Some(port) = value(matches, "port") else {
        return Ok(host);
    };
    let mut endpoint = host.unwrap_or_default();
    match endpoint.port.replace(port) {
        Some(other) if other != port => Err("--host and --port name different ports".into()),
        _ => Ok(Some(endpoint)),
    }
}

/// The values of the argument `name`, which [`Endpoint::parse`] or [`Endpoint::parse_list`] has
/// parsed. Empty if the command has no such argument.
pub fn endpoints(matches: &ArgMatches, name: &str) -> Vec<Endpoint> {
    let single = matches.try_get_many::<Endpoint>(name).ok().flatten();
    let lists = matches.try_get_many::<Vec<Endpoint>>(name).ok().flatten();
    let listed = lists.into_iter().flatten().flatten();
    single
        .into_iter()
        .flatten()
        .chain(listed)
        .cloned()
        .collect()
}

/// The options for logging in and for TLS.
pub fn login_args() -> [Arg; 9] {
    [
        option(
            "user",
            "NAME",
            "The ACL user to log in as [env: HOLDFAST_USER]",
        ),
        option(
            "password",
            "PASSWORD",
            "The password [env: HOLDFAST_PASSWORD, REDISCLI_AUTH]",
        )
        .short('a')
        .visible_alias("pass"),
        option("password-file", "FILE", "Read the password from a file")
            .value_parser(PasswordFile::open)
            .conflicts_with("password"),
        flag("tls", "Connect with TLS"),
        option(
            "cacert",
            "FILE",
            "Trusted CA certificates [default: the system's]",
        ),
        option(
            "cert",
            "FILE",
            "The client certificate, if the server requires one",
        ),
        option("key", "FILE", "The private key of the client certificate"),
        option(
            "sni",
            "NAME",
            "The name in the server's certificate, if it is not the host",
        ),
        flag("insecure", "Do not verify the server's certificate"),
    ]
    .map(|arg| arg.help_heading(HEADING))
}

/// Loads the TLS files from [`login_args`], if any connection `is_secure`.
///
/// # Errors
/// The options contradict each other, or a file is unusable.
pub fn tls(matches: &ArgMatches, is_secure: bool) -> Result<Option<Tls>, String> {
    let path = |name| value::<String>(matches, name).map(Into::into);
    let options = TlsOptions {
        ca: path("cacert"),
        own: match (path("cert"), path("key")) {
            (Some(certificate), Some(key)) => Some((certificate, key)),
            (None, None) => None,
            _ => return Err("--cert and --key must be used together".to_owned()),
        },
        name: value(matches, "sni"),
        insecure: matches.get_flag("insecure"),
    };
    match is_secure {
        true => Tls::new(&options).map(Some),
        false if options != TlsOptions::default() => {
            Err("--cacert, --cert, --sni and --insecure need --tls".to_owned())
        }
        false => Ok(None),
    }
}

/// The server of a command whose nodes all get the same login, from [`login_args`].
///
/// # Errors
/// Those of [`tls`], or a user has no password.
pub fn target(
    matches: &ArgMatches,
    endpoint: &Endpoint,
    env: Environment,
) -> Result<Target, String> {
    let login = Login::find(matches, endpoint, None, env);
    login.check_complete()?;
    let tls = tls(matches, is_secure(matches, endpoint))?;
    Ok(assemble(matches, endpoint, login, tls))
}

/// A server that has a `role` in a command, such as `to`. An inherited password may be meant for
/// another server, so it is used only if this one requires a login.
pub fn target_in_role(
    matches: &ArgMatches,
    endpoint: &Endpoint,
    role: &str,
    tls: Option<Tls>,
    env: Environment,
) -> Target {
    let login = Login::find(matches, endpoint, Some(role), env);
    Target {
        is_login_optional: matches!(login.password, Some(Password::Inherited(_))),
        ..assemble(matches, endpoint, login, tls)
    }
}

/// Whether `--tls` or the URL asks for TLS.
pub fn is_secure(matches: &ArgMatches, endpoint: &Endpoint) -> bool {
    matches.get_flag("tls") || endpoint.is_tls
}

fn assemble(matches: &ArgMatches, endpoint: &Endpoint, login: Login, tls: Option<Tls>) -> Target {
    let password_file = value::<PasswordFile>(matches, "password-file")
        .filter(|_| login.password == Some(Password::File));
    let text = login.password.as_ref().and_then(Password::text);
    let first = || password_file.as_ref().map(PasswordFile::first);
    Target {
        user: login.user,
        password: text.map(str::to_owned).or_else(first),
        password_file,
        tls,
        ..Target::plain(endpoint.place().into())
    }
}
