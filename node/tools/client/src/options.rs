//! The address, login and TLS options that every tool accepts. They are named as in `valkey-cli`.

use crate::tls::{Tls, TlsOptions};
use crate::{Address, PasswordFile, Target};
use holdfast_args::{Arg, ArgMatches, flag, option, value};

/// The heading of these options in a command's help.
pub const HEADING: &str = "Connection";

/// `--host` and `--port`, for a command that connects to one server.
pub fn address_args() -> [Arg; 2] {
    let port = |text: &str| {
        text.parse::<u16>()
            .map_err(|_| format!("`{text}` is no port"))
    };
    [
        option("host", "HOST", "The server's host [default: 127.0.0.1]"),
        option("port", "PORT", "The server's port [default: 6379]")
            .short('p')
            .value_parser(port),
    ]
    .map(|arg| arg.help_heading(HEADING))
}

/// The address from [`address_args`], with defaults for what was not given.
pub fn address(matches: &ArgMatches) -> Address {
    let host = value(matches, "host").unwrap_or_else(|| "127.0.0.1".to_owned());
    Address::Tcp(host, value(matches, "port").unwrap_or(6379))
}

/// Whether any of [`address_args`] was given.
pub fn has_address(matches: &ArgMatches) -> bool {
    matches.contains_id("host") || matches.contains_id("port")
}

/// The options for logging in and for TLS.
pub fn login_args() -> [Arg; 9] {
    [
        option("user", "NAME", "The ACL user to log in as"),
        option("password", "PASSWORD", "The password to log in with")
            .short('a')
            .visible_alias("pass"),
        option("password-file", "FILE", "Read the password from a file")
            .value_parser(PasswordFile::open)
            .conflicts_with("password"),
        flag("tls", "Connect with TLS. Needs --cacert or --insecure"),
        option("cacert", "FILE", "Trusted CA certificates"),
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

/// The password from [`login_args`].
pub fn password(matches: &ArgMatches) -> Option<String> {
    let file = value::<PasswordFile>(matches, "password-file");
    file.map(|it| it.first())
        .or_else(|| value(matches, "password"))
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

/// The server at `address`, with the login and TLS settings from [`login_args`].
///
/// # Errors
/// Those of [`tls`].
pub fn target(matches: &ArgMatches, address: Address) -> Result<Target, String> {
    Ok(Target {
        user: value(matches, "user"),
        password: password(matches),
        password_file: value(matches, "password-file"),
        tls: tls(matches, matches.get_flag("tls"))?,
        ..Target::plain(address)
    })
}
