//! Port allocation for servers started by tests.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::atomic::{AtomicU16, Ordering};

/// Returns a free port for which the ports at the offsets in `beside` are also free. Never returns
/// the same port twice in one process.
///
/// The OS assigns ports from 32768 upwards to outgoing connections, so a server there could lose
/// its port while restarting. The ports returned stay below that range even with an offset of
/// 10,000. On a shared machine, `HOLDFAST_TEST_PORTS=first-last` selects another range.
pub fn free_port(beside: &[u16]) -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let (first, last) = std::env::var("HOLDFAST_TEST_PORTS").map_or((10_100, 12_699), |text| {
        parse_range(&text).expect("HOLDFAST_TEST_PORTS is a range such as 10100-12699")
    });
    let count = last - first + 1;
    let offset = (std::process::id() as u16).wrapping_mul(37) % count;
    let free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    (0..count)
        .map(|_| first + (offset + NEXT.fetch_add(1, Ordering::Relaxed)) % count)
        .find(|port| free(*port) && beside.iter().all(|above| free(port + above)))
        .expect("a free port")
}

fn parse_range(text: &str) -> Option<(u16, u16)> {
    let (first, last) = text.split_once('-')?;
    Some((first.parse().ok()?, last.parse().ok()?)).filter(|(first, last)| first <= last)
}
