//! Chooses the user and the password from the options, the URL and the environment.

use crate::Endpoint;
use holdfast_args::ArgMatches;

/// Looks up an environment variable.
pub type Environment = fn(&str) -> Option<String>;

/// The environment of this process.
pub fn environment(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// The environment variable for an option: `HOLDFAST_TO_USER` for `to-user`.
pub fn variable(option: &str) -> String {
    format!("HOLDFAST_{}", option.to_uppercase().replace('-', "_"))
}

/// Returns the password that the environment has for all servers.
pub fn inherited_password(env: Environment) -> Option<String> {
    let names = ["HOLDFAST_PASSWORD", "REDISCLI_AUTH"];
    names.into_iter().filter_map(env).find(|it| !it.is_empty())
}

/// A password, by where it comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Password {
    /// Given for this server: in its URL, or by the option or variable of its role.
    Own(String),
    /// `--password`.
    Common(String),
    /// `--password-file`, which the caller reads.
    File,
    /// `HOLDFAST_PASSWORD` or `REDISCLI_AUTH`.
    Inherited(String),
}

/// The login for one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Login {
    pub user: Option<String>,
    pub password: Option<Password>,
}

impl Login {
    /// Takes the user and the password from the first of these that has one:
    ///
    /// 1. The options of the server's `role`, such as `--to-password` for `to`.
    /// 2. Its URL.
    /// 3. `--user`, and `--password-file` or `--password`.
    /// 4. The variables of its role, such as `HOLDFAST_TO_PASSWORD`.
    /// 5. [`Password::Inherited`], with `HOLDFAST_USER`. A server without a role also gets that
    ///    user for the passwords of step 3.
    ///
    /// An empty option overrides the later sources, and an empty variable is ignored. The command
    /// need not have all of these options.
    pub fn find(
        matches: &ArgMatches,
        url: &Endpoint,
        role: Option<&str>,
        env: Environment,
    ) -> Login {
        let option = |name: &str| matches.try_get_one::<String>(name).ok()?.cloned();
        let inherited = inherited_password(env);
        let env = |name: &str| env(name).filter(|it| !it.is_empty());
        let own_option = |what| option(&format!("{}-{what}", role?));
        let own_variable = |what| env(&variable(&format!("{}-{what}", role?)));
        let has_file = matches.try_contains_id("password-file").unwrap_or(false);
        let passwords = [
            own_option("password").map(Password::Own),
            url.password.clone().map(Password::Own),
            has_file.then_some(Password::File),
            option("password").map(Password::Common),
            own_variable("password").map(Password::Own),
            inherited.map(Password::Inherited),
        ];
        let (url_user, password) = match passwords.into_iter().flatten().next() {
            // `valkey-cli` takes the word in `redis://word@host` for a password, and most libraries
            // for a user. Only the former can log in without another password.
            None => (None, url.user.clone().map(Password::Own)),
            password => (url.user.clone(), password),
        };
        let password = password.filter(|it| it.text() != Some(""));
        let inherits_user = match password {
            Some(Password::Inherited(_)) => true,
            Some(Password::Common(_) | Password::File) => role.is_none(),
            Some(Password::Own(_)) | None => false,
        };
        let users = [
            own_option("user"),
            url_user,
            option("user"),
            own_variable("user"),
            env("HOLDFAST_USER").filter(|_| inherits_user),
        ];
        let user = users.into_iter().flatten().next();
        Login {
            user: user.filter(|it| !it.is_empty()),
            password,
        }
    }

    /// # Errors
    /// There is a user, but no password.
    pub fn check_complete(&self) -> Result<(), String> {
        match (&self.user, &self.password) {
            (Some(_), None) => {
                Err("a user needs a password, such as --password-file or HOLDFAST_PASSWORD".into())
            }
            _ => Ok(()),
        }
    }
}

impl Password {
    /// Returns the password, unless it is in a file.
    pub fn text(&self) -> Option<&str> {
        match self {
            Password::Own(text) | Password::Common(text) | Password::Inherited(text) => Some(text),
            Password::File => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_args::option;

    fn find(url: &str, line: &str, role: Option<&str>, env: Environment) -> String {
        let names = ["user", "password", "password-file", "to-password"];
        let command = holdfast_args::command("test", "", "");
        let command = command.args(names.map(|name| option(name, "TEXT", "")));
        let found = holdfast_args::parse(command, line.split_whitespace(), |matches| {
            Ok(Login::find(matches, &Endpoint::parse(url)?, role, env))
        });
        let Login { user, password } = found.expect(line);
        let password = password.as_ref().map(|it| it.text().unwrap_or("file"));
        format!("{}:{}", user.unwrap_or_default(), password.unwrap_or(""))
    }

    #[test]
    fn the_most_specific_source_wins() {
        let env: Environment = |name| match name {
            "HOLDFAST_USER" => Some("env".into()),
            "HOLDFAST_PASSWORD" => Some(String::new()),
            "REDISCLI_AUTH" => Some("auth".into()),
            "HOLDFAST_TO_PASSWORD" => Some("to".into()),
            _ => None,
        };
        for (url, line, role, expected) in [
            ("db", "", None, "env:auth"),
            ("db", "", Some("from"), "env:auth"),
            ("db", "", Some("to"), ":to"),
            ("db", "--password x", Some("to"), ":x"),
            ("db", "--password x", None, "env:x"),
            ("db", "--password-file f --user ann", None, "ann:file"),
            ("db", "--password=", None, ":"),
            ("redis://:url@db", "--password x", None, ":url"),
            ("redis://ann:url@db", "--to-password x", Some("to"), "ann:x"),
            ("redis://ann@db", "", None, "ann:auth"),
        ] {
            assert_eq!(find(url, line, role, env), expected, "{url} {line}");
        }
        assert_eq!(find("redis://word@db", "", None, |_| None), ":word");
    }
}
