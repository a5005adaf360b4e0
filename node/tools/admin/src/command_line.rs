//! What the commands of `holdfast` for running servers share: reading arguments, and how a server
//! is named with its user, password and TLS.

use crate::common::peer::Server;
use holdfast_client::tls::{Tls, TlsOptions};
use holdfast_client::{Address, Place, Target};
use std::ffi::OsString;

/// Arguments in the forms `--name value`, `--name=value` and `word`.
pub struct Arguments<I> {
    all: I,
    name: String,
    /// What stands behind the `=` of the last option.
    inline: Option<String>,
}

impl<I: Iterator<Item = OsString>> Arguments<I> {
    pub fn new(all: impl IntoIterator<IntoIter = I>) -> Arguments<I> {
        Arguments {
            all: all.into_iter(),
            name: String::new(),
            inline: None,
        }
    }

    /// The next option's name, or the next word.
    ///
    /// # Errors
    /// It is not valid UTF-8.
    pub fn next(&mut self) -> Result<Option<String>, String> {
        let Some(arg) = self.all.next() else {
            return Ok(None);
        };
        let arg = text(arg)?;
        (self.name, self.inline) = match arg.split_once('=') {
            Some((name, value)) if arg.starts_with("--") => {
                (name.to_owned(), Some(value.to_owned()))
            }
            _ => (arg, None),
        };
        Ok(Some(self.name.clone()))
    }

    /// The value of the option that came last.
    ///
    /// # Errors
    /// There is none.
    pub fn value(&mut self) -> Result<String, String> {
        match self.inline.take() {
            Some(value) => Ok(value),
            None => match self.all.next() {
                Some(value) => text(value),
                None => Err(format!("{} needs a value", self.name)),
            },
        }
    }

    /// Whether the option that came last has a value behind a `=`.
    pub fn has_value(&self) -> bool {
        self.inline.is_some()
    }
}

fn text(arg: OsString) -> Result<String, String> {
    arg.into_string()
        .map_err(|arg| format!("'{}' is not valid UTF-8", arg.to_string_lossy()))
}

/// The options of one server as given: `--NAME`, `--NAME-user`, `--NAME-password`, `--NAME-tls`.
pub struct ServerOptions {
    name: &'static str,
    address: Option<String>,
    user: Option<String>,
    password: Option<String>,
    pub secure: bool,
}

impl ServerOptions {
    pub fn new(name: &'static str) -> ServerOptions {
        ServerOptions {
            name,
            address: None,
            user: None,
            password: None,
            secure: false,
        }
    }

    /// Takes the option that came last if it belongs to this server.
    ///
    /// # Errors
    /// It lacks its value.
    pub fn take<I: Iterator<Item = OsString>>(
        &mut self,
        option: &str,
        args: &mut Arguments<I>,
    ) -> Result<bool, String> {
        let option = option.strip_prefix("--");
        match option.and_then(|option| option.strip_prefix(self.name)) {
            Some("") => self.address = Some(args.value()?),
            Some("-user") => self.user = Some(args.value()?),
            Some("-password") => self.password = Some(args.value()?),
            Some("-tls") if !args.has_value() => self.secure = true,
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// The server. `variable` looks up a variable of the environment, for a user and a password that
    /// were not given.
    ///
    /// # Errors
    /// A sentence for the user that names what is wrong.
    pub fn server(
        self,
        tls: Option<&Tls>,
        variable: &impl Fn(&str) -> Option<String>,
    ) -> Result<Server, String> {
        let name = self.name;
        let address = self.address.ok_or_else(|| format!("--{name} is missing"))?;
        let address = Address::parse(&address).map_err(|e| format!("--{name}: {e}"))?;
        let Address::Tcp(host, port) = &address else {
            return Err(format!("--{name} needs a host and a port"));
        };
        let place = Place {
            host: host.clone(),
            port: *port,
        };
        let given = |option: Option<String>, what: &str| {
            let found =
                option.or_else(|| variable(&format!("HOLDFAST_{}_{what}", name.to_uppercase())));
            found.filter(|text| !text.is_empty())
        };
        let target = Target {
            user: given(self.user, "USER"),
            password: given(self.password, "PASSWORD"),
            tls: tls.filter(|_| self.secure).cloned(),
            ..Target::plain(address)
        };
        Ok(Server { place, target })
    }
}

/// The options of TLS as given.
#[derive(Default)]
pub struct TlsFiles {
    options: TlsOptions,
    certificate: Option<String>,
    key: Option<String>,
}

impl TlsFiles {
    /// Takes the option that came last if it is about TLS.
    ///
    /// # Errors
    /// It lacks its value.
    pub fn take<I: Iterator<Item = OsString>>(
        &mut self,
        option: &str,
        args: &mut Arguments<I>,
    ) -> Result<bool, String> {
        match option {
            "--cacert" => self.options.ca = Some(args.value()?.into()),
            "--cert" => self.certificate = Some(args.value()?),
            "--key" => self.key = Some(args.value()?),
            "--sni" => self.options.name = Some(args.value()?),
            "--insecure" if !args.has_value() => self.options.insecure = true,
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// How connections are secured, if any server is `secure`.
    ///
    /// # Errors
    /// A sentence for the user that names what is wrong.
    pub fn read(mut self, secure: bool) -> Result<Option<Tls>, String> {
        self.options.own = match (self.certificate, self.key) {
            (Some(certificate), Some(key)) => Some((certificate.into(), key.into())),
            (None, None) => None,
            _ => return Err("--cert and --key belong together".to_owned()),
        };
        match secure {
            true => Tls::new(&self.options).map(Some),
            false if self.options != TlsOptions::default() => {
                Err("--cacert, --cert, --sni and --insecure need --tls".to_owned())
            }
            false => Ok(None),
        }
    }
}
