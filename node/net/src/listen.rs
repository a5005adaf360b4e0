//! Creates TCP listeners for the addresses in `bind` and similar directives.

use std::io;
#[cfg(not(madsim))]
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};

/// The listen backlog. Client listeners use `tcp-backlog` instead.
#[cfg(not(madsim))]
pub const BACKLOG: i32 = 1024;

/// Returns whether the error means that the address or address family is unavailable on this
/// machine.
pub fn is_absent(e: &io::Error) -> bool {
    const EAFNOSUPPORT: i32 = 97;
    matches!(
        e.kind(),
        io::ErrorKind::AddrNotAvailable | io::ErrorKind::Unsupported
    ) || e.raw_os_error() == Some(EAFNOSUPPORT)
}

#[cfg(not(madsim))]
thread_local! {
    static RESOLVED: std::cell::RefCell<Resolved> = const { std::cell::RefCell::new(Resolved(Vec::new())) };
}

/// Host names that were resolved in advance for a thread that must not block.
#[cfg(not(madsim))]
#[derive(Debug)]
pub struct Resolved(Vec<(String, Result<SocketAddr, String>)>);

#[cfg(not(madsim))]
impl Resolved {
    /// Blocks until each name has been resolved or has failed.
    pub fn new(names: &[String]) -> Resolved {
        let entry = |name: &String| (name.clone(), resolve(name, 0).map_err(|e| e.to_string()));
        Resolved(names.iter().map(entry).collect())
    }

    /// Makes [`listen_tcp`] use these results on the current thread, in place of earlier ones.
    pub fn install(self) {
        RESOLVED.set(self);
    }

    fn get(&self, name: &str, port: u16) -> Option<io::Result<SocketAddr>> {
        let mut result = self.0.iter().find(|it| it.0 == name)?.1.clone();
        if let Ok(address) = &mut result {
            address.set_port(port);
        }
        Some(result.map_err(io::Error::other))
    }
}

/// Resolves a host name to its first address.
#[cfg(not(madsim))]
fn resolve(name: &str, port: u16) -> io::Result<SocketAddr> {
    // Report the resolver's message without the prefix that the standard library adds.
    let unknown = || io::Error::other("Name or service not known");
    match (name, port).to_socket_addrs() {
        Ok(mut all) => all.next().ok_or_else(unknown),
        Err(e) => Err(e
            .to_string()
            .rsplit_once(": ")
            .map_or_else(unknown, |(_, words)| io::Error::other(words.to_string()))),
    }
}

/// TCP keepalive settings for detecting dead peers on idle connections.
#[cfg(not(madsim))]
pub const KEEPALIVE: socket2::TcpKeepalive = socket2::TcpKeepalive::new()
    .with_time(std::time::Duration::from_secs(10))
    .with_interval(std::time::Duration::from_secs(3));

/// Listens on `port` at every address in `hosts`, which uses the syntax of `bind`. `what` names the
/// service in error messages.
///
/// # Errors
/// Fails if a required address cannot be bound.
#[cfg(not(madsim))]
pub fn listen_all(hosts: &str, port: u16, what: &str) -> io::Result<Vec<TcpListener>> {
    let mut out = Vec::new();
    for word in hosts.split_whitespace() {
        // A leading minus marks the address as optional.
        let (optional, host) = match word.strip_prefix('-') {
            Some(rest) => (true, rest),
            None => (false, word),
        };
        match listen_tcp(host, port, BACKLOG) {
            Ok(listener) => out.push(listener),
            Err(e) if optional && is_absent(&e) => {}
            Err(e) => {
                let text = format!("Could not listen for {what} on {host}:{port}: {e}");
                return Err(io::Error::new(e.kind(), text));
            }
        }
    }
    Ok(out)
}

/// Creates a non-blocking listener. `*` is the IPv4 wildcard address and `::*` the IPv6 one.
///
/// IPv6 listeners set `IPV6_V6ONLY`, so that both families can be bound on the same port, as the
/// default `bind` requires.
///
/// # Errors
/// Fails if the address cannot be resolved or bound.
#[cfg(not(madsim))]
pub fn listen_tcp(host: &str, port: u16, backlog: i32) -> io::Result<TcpListener> {
    let address: SocketAddr = match host {
        "*" => ([0, 0, 0, 0], port).into(),
        "::*" => ([0u16; 8], port).into(),
        name => RESOLVED
            .with_borrow(|it| it.get(name, port))
            .unwrap_or_else(|| resolve(name, port))?,
    };
    let socket = socket_for(address)?;
    socket.set_reuse_address(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.bind(&address.into())?;
    socket.listen(backlog)?;
    Ok(socket.into())
}

/// Creates a non-blocking TCP socket that will listen at or connect to `address`.
///
/// Loopback is never congested, so it gets Reno congestion control. Algorithms such as BBR would
/// spend CPU time on every packet to model the network and pace sending. The choice must precede
/// the handshake, because Linux keeps pacing a connection that began with BBR.
#[cfg(not(madsim))]
pub(crate) fn socket_for(address: SocketAddr) -> io::Result<socket2::Socket> {
    let domain = socket2::Domain::for_address(address);
    let socket = socket2::Socket::new(domain, socket2::Type::STREAM.nonblocking(), None)?;
    if address.ip().is_loopback() {
        // The connection also works with the system's default.
        let _ = socket.set_tcp_congestion(b"reno");
    }
    Ok(socket)
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;

    fn congestion(socket: &impl std::os::fd::AsFd) -> Vec<u8> {
        let name = socket2::SockRef::from(socket).tcp_congestion();
        name.expect("a name")
    }

    #[test]
    fn installed_results_replace_the_resolver() {
        let address = SocketAddr::from(([127, 0, 0, 2], 1));
        Resolved(vec![("localhost".into(), Ok(address))]).install();
        let listener = listen_tcp("localhost", 0, 1).expect("a port");
        let bound = listener.local_addr().expect("bound");
        assert!(bound.ip() == address.ip() && bound.port() != 1);
        Resolved(vec![("localhost".into(), Err("unknown".into()))]).install();
        assert!(listen_tcp("localhost", 0, 1).is_err());
    }

    #[test]
    fn only_loopback_uses_reno() {
        let local = listen_tcp("127.0.0.1", 0, 1).expect("a port");
        assert!(congestion(&local).starts_with(b"reno"));
        let wildcard = socket_for(([0, 0, 0, 0], 0).into()).expect("a socket");
        let default = TcpListener::bind("127.0.0.1:0").expect("a port");
        assert_eq!(congestion(&wildcard), congestion(&default));
    }
}
