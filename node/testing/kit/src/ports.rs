//! Port allocation for servers started by tests.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::atomic::{AtomicU16, Ordering};

/// Returns a free port for which the ports at the offsets in `beside` are also free. Never returns
/// the same port twice in one process.
///
/// The OS assigns ports from 32768 upwards to outgoing connections, so a server there could lose
/// its port while restarting. The ports returned stay below that range even with an offset of
/// 10,000.
pub fn free_port(beside: &[u16]) -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    const FIRST: u16 = 10_100;
    const COUNT: u16 = 2_600;
    let offset = (std::process::id() as u16).wrapping_mul(37) % COUNT;
    let free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    (0..COUNT)
        .map(|_| FIRST + (offset + NEXT.fetch_add(1, Ordering::Relaxed)) % COUNT)
        .find(|port| free(*port) && beside.iter().all(|above| free(port + above)))
        .expect("a free port")
}
