//! Creates the TCP, TLS and Unix socket listeners specified by the configuration.

use super::stream::Stream;
use holdfast_executor::config::Config;
use holdfast_executor::executor::AcceptInfo;
use holdfast_net::listen::{is_absent, listen_tcp};
use holdfast_net::tls::Tls;
use holdfast_net::tls::session::TlsStream;
use holdfast_os::{errors::os_error_message, runtime_files};
use mio::event::Source;
use mio::net::{TcpListener, UnixListener};
use std::fs::Permissions;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;

/// A socket that clients connect to.
pub(super) enum Listener {
    Tcp(TcpListener),
    /// A listener on `tls-port`, with its TLS configuration.
    Tls(TcpListener, Tls),
    Unix(UnixListener, String),
}

impl Listener {
    /// Returns the event source to register with epoll.
    pub(super) fn source(&mut self) -> &mut dyn Source {
        match self {
            Listener::Tcp(l) | Listener::Tls(l, _) => l,
            Listener::Unix(l, _) => l,
        }
    }

    /// Accepts a client and returns its stream and connection details.
    ///
    /// # Errors
    /// Returns `WouldBlock` if no client is waiting, or the error from accepting.
    pub(super) fn accept(&self) -> io::Result<(Stream, AcceptInfo)> {
        match self {
            Listener::Tcp(l) => {
                let (s, peer) = l.accept()?;
                let info = AcceptInfo {
                    peer: Some(plain(peer)),
                    local: s.local_addr().ok().map(plain),
                    fd: s.as_raw_fd(),
                    ..AcceptInfo::default()
                };
                Ok((Stream::Tcp(s), info))
            }
            Listener::Tls(l, tls) => {
                let (s, peer) = l.accept()?;
                let mut info = AcceptInfo {
                    peer: Some(plain(peer)),
                    local: s.local_addr().ok().map(plain),
                    fd: s.as_raw_fd(),
                    tls: true,
                    ..AcceptInfo::default()
                };
                // TLS is being disabled and this listener is about to close, so drop the client.
                let config = tls.for_clients().ok_or(io::ErrorKind::ConnectionAborted)?;
                let mut s = TlsStream::new(s, config, tls.held()).map_err(io::Error::other)?;
                info.names = Some(s.names());
                Ok((Stream::Tls(Box::new(s)), info))
            }
            Listener::Unix(l, path) => {
                let (s, _) = l.accept()?;
                let info = AcceptInfo {
                    fd: s.as_raw_fd(),
                    unix_path: Some(path.clone()),
                    ..AcceptInfo::default()
                };
                Ok((Stream::Unix(s), info))
            }
        }
    }
}

/// Checks that a changed port or bind address can be listened on, before `CONFIG SET` accepts it.
///
/// # Errors
/// Returns the offending directive and Valkey's error message for it.
pub fn can_listen(old: &Config, new: &Config) -> Result<(), (&'static str, &'static str)> {
    let port = |c: &Config, name: &str| u16::try_from(c.int(name)).unwrap_or(0);
    let addresses = |c: &Config| -> Vec<String> {
        c.get("bind")
            .split(' ')
            .filter(|w| !w.is_empty() && !w.starts_with('-'))
            .map(String::from)
            .collect()
    };
    if old.get("bind") != new.get("bind")
        // Probe with port 0, since this process may be using the configured port and any port shows
        // whether the address exists.
        && addresses(new).iter().any(|host| listen_tcp(host, 0, 1).is_err())
    {
        return Err(("bind", "Failed to bind to specified addresses."));
    }
    let both = port(new, "port");
    if both != 0 && both == port(new, "tls-port") {
        let name = if port(old, "port") == both {
            "tls-port"
        } else {
            "port"
        };
        return Err((name, "Unable to listen on this port. Check server logs."));
    }
    for name in ["port", "tls-port"] {
        let wanted = port(new, name);
        // Skip the ports that this process listens on, since it will release them.
        if [0, port(old, "port"), port(old, "tls-port")].contains(&wanted) {
            continue;
        }
        if let Some(e) = addresses(new)
            .iter()
            .find_map(|host| listen_tcp(host, wanted, 1).err())
        {
            tracing::warn!("Could not listen on port {wanted} ({name}): {e}");
            return Err((name, "Unable to listen on this port. Check server logs."));
        }
    }
    Ok(())
}

/// Opens all configured listeners. If `runs` is set, the server is already running, and TCP
/// addresses that fail are skipped so that it stays reachable on the others.
///
/// # Errors
/// Fails if an address cannot be listened on. The message names the port or path.
pub(super) fn listeners(config: &Config, tls: &Tls, runs: bool) -> io::Result<Vec<Listener>> {
    let mut out = Vec::new();
    let backlog = i32::try_from(config.int("tcp-backlog")).unwrap_or(511);
    for (name, kind) in [("port", "tcp"), ("tls-port", "tls")] {
        let port = u16::try_from(config.int(name)).unwrap_or(0);
        if port == 0 {
            continue;
        }
        let before = out.len();
        for word in config.get("bind").split(' ').filter(|w| !w.is_empty()) {
            // A leading minus marks an address that may be unavailable on this machine.
            let (optional, host) = match word.strip_prefix('-') {
                Some(rest) => (true, rest),
                None => (false, word),
            };
            match listen_tcp(host, port, backlog).map(TcpListener::from_std) {
                Ok(l) if kind == "tls" => out.push(Listener::Tls(l, tls.clone())),
                Ok(l) => out.push(Listener::Tcp(l)),
                Err(e) if optional && is_absent(&e) => {}
                Err(e) => {
                    let reason = match e.raw_os_error() {
                        Some(_) => format!("bind: {}", os_error_message(&e)),
                        None => e.to_string(),
                    };
                    let text = format!(
                        "Could not create server TCP listening socket {host}:{port}: {reason}"
                    );
                    tracing::warn!("Warning: {text}");
                    if runs {
                        continue;
                    }
                    let text = format!("Failed listening on port {port} ({kind}), aborting.");
                    return Err(io::Error::new(e.kind(), text));
                }
            }
        }
        // An empty `bind` is not an error, since a Unix socket may be configured instead.
        if out.len() == before && !runs && !config.get("bind").is_empty() {
            return Err(io::Error::other(format!(
                "Failed listening on port {port} ({kind}), aborting."
            )));
        }
    }
    let path = config.get("unixsocket");
    if !path.is_empty() {
        let path = config.path(path);
        // Remove any stale socket file left by a dead process.
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(&path).map_err(|e| {
            let text = format!("Failed opening Unix socket {}: {e}", path.display());
            io::Error::new(e.kind(), text)
        })?;
        runtime_files::register(&path, runtime_files::Kind::Socket);
        let group = config.get("unixsocketgroup");
        if !group.is_empty() {
            std::os::unix::fs::chown(&path, None, Some(group_id(group)?))?;
        }
        let perm = u32::from_str_radix(config.get("unixsocketperm"), 8).unwrap_or(0);
        match perm {
            0 => holdfast_os::umask::open_to_others(&path, 0o777),
            _ => std::fs::set_permissions(&path, Permissions::from_mode(perm))?,
        }
        out.push(Listener::Unix(
            listener,
            path.to_string_lossy().into_owned(),
        ));
    }
    Ok(out)
}

/// Looks up a group's ID in `/etc/group`.
fn group_id(name: &str) -> io::Result<u32> {
    let groups = std::fs::read_to_string("/etc/group")?;
    let found = groups.lines().find_map(|line| {
        let mut fields = line.split(':');
        (fields.next() == Some(name)).then(|| fields.nth(1)?.parse().ok())?
    });
    found.ok_or_else(|| io::Error::other(format!("Failed to resolve group id for group '{name}'")))
}

/// Converts an IPv4-mapped IPv6 address to plain IPv4.
fn plain(a: SocketAddr) -> SocketAddr {
    SocketAddr::new(a.ip().to_canonical(), a.port())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    /// A running node must not lose all of its listeners because one address is in use.
    #[test]
    fn a_running_node_listens_where_it_can() {
        let taken = std::net::TcpListener::bind("127.0.0.2:0").expect("a port");
        let port = taken.local_addr().expect("bound").port().to_string();
        let mut config = Config::default();
        config.force("bind", "127.0.0.1 127.0.0.2").expect("set");
        config.force("port", &port).expect("set");
        let listen = |runs| listeners(&config, &Tls::default(), runs).map(|all| all.len());
        assert!(listen(false).is_err());
        assert_eq!(listen(true).ok(), Some(1));

        let mut both = config.clone();
        both.force("tls-port", &port).expect("set");
        assert_eq!(
            can_listen(&config, &both).err().map(|e| e.0),
            Some("tls-port")
        );
    }

    #[test]
    fn unix_socket_has_the_configured_group() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("socket");
        let mut config = Config::default();
        let mut set = |name: &str, value: &str| {
            config.force(name, value).expect("set");
            config.clone()
        };
        set("port", "0");
        set("unixsocket", &path.to_string_lossy());
        let config = set("unixsocketgroup", "no such group");
        let refused = listeners(&config, &Tls::default(), false);
        let refused = refused.err().expect("refused");
        assert!(refused.to_string().contains("'no such group'"), "{refused}");
        // Root can assign a file to any group, but other users only to their own.
        let meta = std::fs::metadata(dir.path()).expect("there");
        let groups = std::fs::read_to_string("/etc/group").expect("read");
        let group = groups.lines().find_map(|line| {
            let (name, gid) = (
                line.split(':').next()?,
                line.split(':').nth(2)?.parse::<u32>().ok()?,
            );
            let fits = if meta.uid() == 0 {
                gid != 0
            } else {
                gid == meta.gid()
            };
            fits.then(|| (name.to_string(), gid))
        });
        if let Some((name, gid)) = group {
            let config = set("unixsocketgroup", &name);
            listeners(&config, &Tls::default(), false).expect("listening");
            assert_eq!(std::fs::metadata(&path).expect("there").gid(), gid);
        }
    }

    /// Checks that the Unix socket has the configured permissions. Otherwise any local user could
    /// connect.
    #[test]
    fn unix_socket_has_the_configured_permissions() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("socket");
        let mut config = Config::default();
        config.force("port", "0").expect("set");
        let socket = path.to_string_lossy();
        config.force("unixsocket", &socket).expect("set");
        for mode in ["700", "770", "600"] {
            config.force("unixsocketperm", mode).expect("set");
            listeners(&config, &Tls::default(), false).expect("listening");
            let found = std::fs::metadata(&path).expect("there").mode() & 0o777;
            assert_eq!(format!("{found:o}"), mode);
        }
    }
}
