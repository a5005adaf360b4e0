//! Ports for servers that tests start.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::atomic::{AtomicU16, Ordering};

/// A port that is free, as are those that lie `beside` above it. This process gives none out twice.
///
/// The system takes ports from 32768 on for outgoing connections. A server there could lose its port
/// to any client while it starts again, so these ports are lower, with up to 10,000 above them.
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
