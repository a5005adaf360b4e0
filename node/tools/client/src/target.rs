//! Opening a connection and logging in.

use crate::race::{Failure, first_success};
use crate::tls::Tls;
use crate::{Address, ClientError, Connection, PasswordFile, Stream};
use socket2::{Domain, SockAddr, Socket, Type};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

/// Default timeout for connecting, and for each reply.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A connection, and the password that it has used.
type LoggedIn = (Connection, Option<String>);

/// A server address and the settings for connecting to it.
#[derive(Clone, Debug)]
pub struct Target {
    pub address: Address,
    /// The user name for `AUTH`.
    pub user: Option<String>,
    /// The password for `AUTH`.
    pub password: Option<String>,
    /// Overrides `password`, and is read again for each connection.
    pub password_file: Option<PasswordFile>,
    /// Whether to log in only if the server requires it.
    pub is_login_optional: bool,
    /// The database number. `SELECT` is sent unless it is 0.
    pub database: u32,
    /// Whether to use RESP3.
    pub resp3: bool,
    /// The TLS configuration, or `None` for plaintext.
    pub tls: Option<Tls>,
    /// Whether the server has answered, so that a closed connection is no sign of a TLS port.
    pub has_answered: bool,
}

impl Target {
    /// Creates a target with no password, no TLS, database 0 and RESP2.
    pub fn plain(address: Address) -> Target {
        Target {
            address,
            user: None,
            password: None,
            password_file: None,
            is_login_optional: false,
            database: 0,
            resp3: false,
            tls: None,
            has_answered: false,
        }
    }

    pub fn at(&self, address: Address) -> Target {
        Target {
            address,
            ..self.clone()
        }
    }

    /// Connects and sends `HELLO`, `AUTH` and `SELECT` as needed.
    ///
    /// # Errors
    /// Fails if the connection cannot be established or the server rejects a setup command.
    pub fn connect(&self) -> Result<Connection, ClientError> {
        self.connect_within(TIMEOUT)
    }

    /// Like [`Target::connect`], with `timeout` for connecting and for each later reply.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the server rejects the login or the database.
    pub fn connect_within(&self, timeout: Duration) -> Result<Connection, ClientError> {
        self.log_in(timeout).map(|(link, _)| link)
    }

    /// Like [`Target::connect_within`], for a host that has been resolved to `addresses`.
    ///
    /// # Errors
    /// Those of [`Target::connect_within`].
    pub fn connect_resolved(
        &self,
        addresses: &[SocketAddr],
        timeout: Duration,
    ) -> Result<Connection, ClientError> {
        self.log_in_at_any(addresses, timeout).map(|(link, _)| link)
    }

    /// Returns this target with only the login that the server accepts and needs.
    ///
    /// # Errors
    /// Those of [`Target::connect`], if there is a choice.
    pub fn with_accepted_password(&self) -> Result<Target, ClientError> {
        if self.password_file.is_none() && !self.is_login_optional && self.passwords().len() < 2 {
            return Ok(self.clone());
        }
        let (_, password) = self.log_in(TIMEOUT)?;
        Ok(Target {
            user: self.user.clone().filter(|_| password.is_some()),
            password,
            password_file: None,
            is_login_optional: false,
            ..self.clone()
        })
    }

    /// Returns the passwords to try in order. Blanks or a line ending around one are usually left
    /// over from pasting or from `echo`, but may be part of it.
    fn passwords(&self) -> Vec<String> {
        let mut all = match &self.password_file {
            Some(file) => file.candidates(),
            None => Vec::from_iter(self.password.clone()),
        };
        for index in 0..all.len() {
            let trimmed = all[index].trim().to_owned();
            if !all.contains(&trimmed) {
                all.push(trimmed);
            }
        }
        all
    }

    fn connect_error(&self, error: &io::Error) -> ClientError {
        ClientError::Io(format!("connecting to {}: {error}", self.address))
    }

    fn log_in(&self, timeout: Duration) -> Result<LoggedIn, ClientError> {
        let failed = |error| self.connect_error(&error);
        match &self.address {
            Address::Unix(path) => {
                let stream = Stream::Unix(UnixStream::connect(path).map_err(failed)?);
                stream.set_timeouts(timeout).map_err(failed)?;
                self.log_in_over(stream, timeout)
            }
            Address::Tcp(host, port) => {
                let addresses = (host.as_str(), *port).to_socket_addrs().map_err(failed)?;
                self.log_in_at_any(addresses.as_slice(), timeout)
            }
        }
    }

    fn log_in_at_any(
        &self,
        addresses: &[SocketAddr],
        timeout: Duration,
    ) -> Result<LoggedIn, ClientError> {
        // One address of each family is usually the same server.
        let is_rival = |a: &SocketAddr| {
            addresses
                .iter()
                .any(|b| a != b && a.is_ipv4() == b.is_ipv4())
        };
        let (target, has_rivals) = (self.clone(), addresses.iter().any(is_rival));
        first_success(addresses, move |address| {
            let socket = tcp(address, timeout);
            let has_connected = socket.is_ok();
            let failed = |error| Failure {
                error,
                has_connected,
            };
            let stream = socket.and_then(|it| target.wrap(it));
            let stream = stream.map_err(|error| failed(target.connect_error(&error)))?;
            let (mut link, password) = target.log_in_over(stream, timeout).map_err(failed)?;
            // The kernel also accepts connections for a frozen server, so only a reply counts.
            if has_rivals
                && password.is_none()
                && let Err(error @ ClientError::Io(_)) = link.query(&["PING"])
            {
                return Err(failed(error));
            }
            Ok((link, password))
        })
    }

    /// Performs the TLS handshake, if there is one.
    fn wrap(&self, socket: TcpStream) -> io::Result<Stream> {
        Ok(match (&self.tls, &self.address) {
            (Some(tls), Address::Tcp(host, _)) => Stream::Tls(Box::new(tls.connect(host, socket)?)),
            (Some(_), Address::Unix(_)) => return Err(io::ErrorKind::InvalidInput.into()),
            (None, _) => Stream::Tcp(socket),
        })
    }

    fn log_in_over(&self, stream: Stream, timeout: Duration) -> Result<LoggedIn, ClientError> {
        let mut link = Connection::new(stream, timeout, self.has_answered);
        let refused =
            |name: &str, text| ClientError::Refused(format!("{name} to {}: {text}", self.address));
        let mut passwords = self.passwords();
        if self.is_login_optional {
            match link.query(&["INFO", "server"]) {
                Ok(_) => passwords.clear(),
                Err(ClientError::Refused(text)) if needs_login(&text) => {}
                Err(ClientError::Refused(text)) => return Err(refused("INFO", text)),
                Err(error) => return Err(error),
            }
        }
        let mut introduce = |args: &[&str]| match link.query(args) {
            Err(ClientError::Refused(text)) => Err(refused(args[0], text)),
            outcome => outcome.map(drop),
        };
        let user = self.user.as_deref();
        let mut login = Ok(None);
        for password in passwords {
            let outcome = match user {
                _ if self.resp3 => {
                    introduce(&["HELLO", "3", "AUTH", user.unwrap_or("default"), &password])
                }
                Some(user) => introduce(&["AUTH", user, &password]),
                None => introduce(&["AUTH", &password]),
            };
            login = outcome.map(|()| Some(password));
            if !matches!(login, Err(ClientError::Refused(_))) {
                break;
            }
        }
        let password = login?;
        if password.is_none() && self.resp3 {
            introduce(&["HELLO", "3"])?;
        }
        if self.database != 0 {
            introduce(&["SELECT", &self.database.to_string()])?;
        }
        Ok((link, password))
    }
}

fn needs_login(error: &str) -> bool {
    error.starts_with("NOAUTH") || error.starts_with("NOPERM")
}

/// Selects the loopback source address. Incremented when the current address runs out of ephemeral
/// ports.
static SOURCE: AtomicU8 = AtomicU8::new(0);

fn tcp(address: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    loop {
        let source = SOURCE.load(Ordering::Relaxed);
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        if source > 0 && address.ip() == Ipv4Addr::LOCALHOST {
            let from = SocketAddr::from((Ipv4Addr::new(127, 0, 0, 1 + source), 0));
            socket.bind(&from.into())?;
        }
        match socket.connect_timeout(&SockAddr::from(address), timeout) {
            Err(error)
                if error.kind() == io::ErrorKind::AddrNotAvailable
                    && address.ip() == Ipv4Addr::LOCALHOST
                    && source < 100 =>
            {
                let next = source + 1;
                // Another thread may have advanced it already.
                let _ = SOURCE.compare_exchange(source, next, Ordering::Relaxed, Ordering::Relaxed);
            }
            other => {
                other?;
                let stream: TcpStream = socket.into();
                stream.set_nodelay(true)?;
                stream.set_read_timeout(Some(timeout))?;
                stream.set_write_timeout(Some(timeout))?;
                return Ok(stream);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::net::TcpListener;

    #[test]
    fn a_frozen_server_does_not_hide_the_other_addresses_of_a_name() {
        let [frozen, live] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let addresses = [&frozen, &live].map(|it| it.local_addr().unwrap());
        let server = std::thread::spawn(move || {
            let (mut stream, _) = live.accept().unwrap();
            stream.write_all(b"+PONG\r\n").unwrap();
            stream
        });
        let target = Target::plain(Address::Tcp("db".into(), 1));
        let mut link = target
            .connect_resolved(&addresses, Duration::from_secs(3600))
            .unwrap();
        assert!(
            matches!(link.stream(), Stream::Tcp(it) if it.peer_addr().unwrap() == addresses[1])
        );
        server.join().unwrap();
    }
}
