//! One connection to an LDAP server, with one request at a time. After an error or a cancelled
//! request, it must be dropped.

use crate::message::{self, BIND_DONE, EXTENDED_DONE, Entry, Response, SEARCH_DONE, SEQUENCE};
use crate::settings::{Address, Mode, Search, Transport};
use ldap3::asn1::StructureTag;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// A response holds at most one name and one attribute.
const RESPONSE_BYTES_MAX: u32 = 64 << 10;

// Result codes, from appendix A of RFC 4511.
const SUCCESS: u32 = 0;
const SIZE_LIMIT_EXCEEDED: u32 = 4;
const BUSY: u32 = 51;
const UNAVAILABLE: u32 = 52;
/// The codes with which servers refuse a wrong password, or an unknown or locked account. All
/// others indicate a problem of the server or the configuration.
const REFUSALS: [u32; 7] = [19, 32, 34, 48, 49, 50, 53];
/// The codes with which servers refuse a kind of login. Some use them for locked accounts too.
const POLICY_REFUSALS: [u32; 5] = [7, 8, 13, 48, 53];
/// The name and password of an account that does not exist, and so cannot be locked.
const PROBE: &str = "holdfast-health-check";

pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// Explains a result code. The text has no commas or colons, which `INFO` would drop.
fn meaning(code: u32) -> &'static str {
    match code {
        1 => "operations error; the server may require ldap.search_bind_dn",
        2 => "protocol error; the server may not support this request",
        3 | 4 | 11 => "a limit of the server was exceeded",
        7 | 48 => "this kind of login is not allowed",
        8 | 13 => "encryption is required; use ldaps or ldap.use_starttls",
        10 => "referral to another server; check ldap.servers and ldap.search_base",
        16..=18 | 21 => "invalid attribute; check ldap.search_attribute and ldap.search_filter",
        19 => "constraint violation; the account may be locked",
        32 => "no such entry; check the configured DN and the right to read it",
        34 => "invalid DN syntax",
        49 => "invalid credentials; the DN or password is wrong",
        50 => "insufficient access rights",
        BUSY => "the server is busy",
        UNAVAILABLE => "the server is unavailable",
        53 => "the server is unwilling to perform the request",
        _ => "see the LDAP server's log",
    }
}

fn failed(what: &str, code: u32) -> io::Error {
    let meaning = meaning(code);
    io::Error::other(format!(
        "{what} failed with LDAP result code {code} ({meaning})"
    ))
}

fn invalid() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "unexpected response")
}

pub struct Connection {
    /// Unbuffered, so that no plaintext received before StartTLS can be read after it.
    stream: Box<dyn Stream>,
    last_id: u8,
}

impl Connection {
    pub fn new(stream: Box<dyn Stream>) -> Connection {
        Connection { stream, last_id: 0 }
    }

    pub async fn open(address: &Address, tls: Option<&TlsConnector>) -> io::Result<Connection> {
        let places =
            Vec::from_iter(tokio::net::lookup_host((&*address.host.to_str(), address.port)).await?);
        let socket = holdfast_net::names::connect_any(&places, TcpStream::connect).await?;
        socket.set_nodelay(true)?;
        let mut this = Connection::new(Box::new(socket));
        if address.transport == Transport::StartTls {
            let (code, _) = this.request(message::start_tls(), EXTENDED_DONE).await?;
            if code != SUCCESS {
                return Err(failed("StartTLS", code));
            }
        }
        if address.needs_tls() {
            let tls = tls.expect("TLS is configured if any server needs it");
            this.stream = Box::new(tls.connect(address.host.clone(), this.stream).await?);
        }
        Ok(this)
    }

    /// Checks that the server answers. It need not permit anonymous reads.
    pub async fn ping(&mut self) -> io::Result<()> {
        match self.request(message::ping(), SEARCH_DONE).await?.0 {
            code @ (BUSY | UNAVAILABLE) => Err(failed("the health check", code)),
            _ => Ok(()),
        }
    }

    /// Fails if the server refuses logins regardless of the account.
    pub async fn check_binds(&mut self, mode: &Mode) -> io::Result<()> {
        let dn = match mode {
            Mode::Bind { prefix, suffix } => format!("{prefix}{PROBE}{suffix}"),
            Mode::Search(how) if how.base.is_empty() => format!("cn={PROBE}"),
            Mode::Search(how) => format!("cn={PROBE},{}", how.base),
        };
        match self.bind(dn.as_bytes(), PROBE.as_bytes()).await? {
            code if POLICY_REFUSALS.contains(&code) => Err(failed("the test bind", code)),
            _ => Ok(()),
        }
    }

    /// Returns whether the server accepts the user's password.
    pub async fn verify(&mut self, mode: &Mode, name: &str, password: &[u8]) -> io::Result<bool> {
        let dn = match mode {
            Mode::Bind { prefix, suffix } => bind_name(prefix, name, suffix).into_bytes(),
            Mode::Search(how) => match self.find(how, name).await? {
                Some(dn) => dn,
                None => return Ok(false),
            },
        };
        match self.bind(&dn, password).await? {
            SUCCESS => Ok(true),
            code if REFUSALS.contains(&code) => {
                tracing::debug!(
                    "{}",
                    failed(&format!("The bind as '{}'", dn.escape_ascii()), code)
                );
                if POLICY_REFUSALS.contains(&code) {
                    self.check_binds(mode).await?;
                }
                Ok(false)
            }
            code => Err(failed("the bind", code)),
        }
    }

    async fn bind(&mut self, dn: &[u8], password: &[u8]) -> io::Result<u32> {
        Ok(self
            .request(message::bind(dn, password), BIND_DONE)
            .await?
            .0)
    }

    /// Returns the user's distinguished name, if exactly one entry matches.
    async fn find(&mut self, how: &Search, name: &str) -> io::Result<Option<Vec<u8>>> {
        // An anonymous search also binds, to drop the identity of the previous login.
        let (account, password) = &how.account;
        let code = self.bind(account.as_bytes(), password.as_bytes()).await?;
        if code != SUCCESS {
            return Err(failed("the bind as ldap.search_bind_dn", code));
        }
        let (code, entries) = self
            .request(message::find_user(how, name), SEARCH_DONE)
            .await?;
        let found = match (code, <[Entry; 1]>::try_from(entries)) {
            (SUCCESS, Ok([entry])) => {
                let dn = match how.dn_attribute.eq_ignore_ascii_case("entryDN") {
                    true => Some(entry.dn),
                    false => entry.value,
                };
                dn.filter(|dn| !dn.is_empty())
                    .ok_or("an entry without ldap.search_dn_attribute")
            }
            (SUCCESS, Err(entries)) if entries.is_empty() => Err("no entry"),
            (SUCCESS | SIZE_LIMIT_EXCEEDED, _) => Err("several entries"),
            _ => return Err(failed("the search in ldap.search_base", code)),
        };
        if let Err(what) = found {
            let (attribute, name, base) = (&how.name_attribute, name.escape_debug(), &how.base);
            tracing::debug!("The LDAP search for '{attribute}={name}' in '{base}' found {what}");
        }
        Ok(found.ok())
    }

    /// Sends a request. Returns its result code and the first two entries that it found.
    async fn request(&mut self, request: StructureTag, done: u8) -> io::Result<(u32, Vec<Entry>)> {
        self.last_id = self.last_id % 127 + 1;
        let bytes = message::encode(self.last_id, request)?;
        self.stream.write_all(&bytes).await?;
        self.stream.flush().await?;
        let mut entries = Vec::new();
        loop {
            let response = self.receive().await?;
            match message::decode(&response, self.last_id, done).ok_or_else(invalid)? {
                Response::Done(code) => return Ok((code, entries)),
                Response::Entry(entry) if entries.len() < 2 => entries.push(entry),
                Response::Entry(_) | Response::Reference => {}
            }
        }
    }

    /// Reads the contents of the next message.
    async fn receive(&mut self) -> io::Result<Vec<u8>> {
        let len = match self.read(2).await?[..] {
            [SEQUENCE, len @ 0..=127] => Some(len.into()),
            [SEQUENCE, long @ 129..=132] => {
                message::unsigned(&self.read(u32::from(long) - 128).await?)
            }
            _ => None,
        };
        let len = len.filter(|len| *len <= RESPONSE_BYTES_MAX);
        self.read(len.ok_or_else(invalid)?).await
    }

    async fn read(&mut self, len: u32) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len as usize];
        self.stream.read_exact(&mut bytes).await?;
        Ok(bytes)
    }
}

/// Returns the name to bind as. The user's name is escaped only within a DN: Active Directory also
/// takes `DOMAIN\user` and `user@domain`, which have no escapes.
fn bind_name(prefix: &str, name: &str, suffix: &str) -> String {
    match prefix.contains('=') || suffix.contains('=') {
        true => format!("{prefix}{}{suffix}", ldap3::dn_escape(name)),
        false => format!("{prefix}{name}{suffix}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_escaped_only_within_a_dn() {
        for (prefix, name, suffix, expected) in [
            ("cn=", "a,b", "", r"cn=a\2cb"),
            ("", "a,b", ",o=test", r"a\2cb,o=test"),
            ("", r"SALES\ann", "", r"SALES\ann"),
            (r"SALES\", "a+b", "", r"SALES\a+b"),
            ("", "a+b", "@example.com", "a+b@example.com"),
        ] {
            assert_eq!(bind_name(prefix, name, suffix), expected);
        }
    }
}
