//! Listening on an address of `bind`, or of a directive like it.

use std::io;
#[cfg(not(madsim))]
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};

/// Connections that wait to be accepted. For those of clients `tcp-backlog` says how many.
#[cfg(not(madsim))]
pub const BACKLOG: i32 = 1024;

/// This machine has no such address, or no such kind of address.
pub fn is_absent(e: &io::Error) -> bool {
    const EAFNOSUPPORT: i32 = 97;
    matches!(
        e.kind(),
        io::ErrorKind::AddrNotAvailable | io::ErrorKind::Unsupported
    ) || e.raw_os_error() == Some(EAFNOSUPPORT)
}

/// The first address of a host.
#[cfg(not(madsim))]
fn resolve(name: &str, port: u16) -> io::Result<SocketAddr> {
    // Without what the standard library puts in front of it.
    let unknown = || io::Error::other("Name or service not known");
    match (name, port).to_socket_addrs() {
        Ok(mut all) => all.next().ok_or_else(unknown),
        Err(e) => Err(e
            .to_string()
            .rsplit_once(": ")
            .map_or_else(unknown, |(_, words)| io::Error::other(words.to_string()))),
    }
}

/// How the system finds out that another end is gone which says nothing.
#[cfg(not(madsim))]
pub const KEEPALIVE: socket2::TcpKeepalive = socket2::TcpKeepalive::new()
    .with_time(std::time::Duration::from_secs(10))
    .with_interval(std::time::Duration::from_secs(3));

/// Listens on a port at all `hosts`, which are written as in `bind`. `what` is for the error.
///
/// # Errors
/// One of them cannot be listened on.
#[cfg(not(madsim))]
pub fn listen_all(hosts: &str, port: u16, what: &str) -> io::Result<Vec<TcpListener>> {
    let mut out = Vec::new();
    for word in hosts.split_whitespace() {
        // A leading minus: an address that this machine may lack.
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

/// A listener that does not block. `*` is any address of IPv4, and `::*` any of IPv6.
///
/// One for IPv6 leaves IPv4 to others. Otherwise a port could not have both, as `bind` has it by
/// default.
///
/// # Errors
/// The address cannot be listened on.
#[cfg(not(madsim))]
pub fn listen_tcp(host: &str, port: u16, backlog: i32) -> io::Result<TcpListener> {
    let address: SocketAddr = match host {
        "*" => ([0, 0, 0, 0], port).into(),
        "::*" => ([0u16; 8], port).into(),
        name => resolve(name, port)?,
    };
    let domain = socket2::Domain::for_address(address);
    let socket = socket2::Socket::new(domain, socket2::Type::STREAM, Some(socket2::Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(backlog)?;
    Ok(socket.into())
}
