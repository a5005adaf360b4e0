//! A TCP relay that delays data. Unlike netem, it needs no privileges or kernel module.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::sync_channel;
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use crate::support::harness::cluster::free_port;

static BYTES: AtomicU64 = AtomicU64::new(0);

/// Returns the number of bytes that all relays have delayed.
pub fn bytes() -> u64 {
    BYTES.load(Ordering::Relaxed)
}

/// Returns a local port that leads to `target` with the given round-trip time. The relay runs until
/// the program exits. Without a delay, returns `target` itself.
pub fn delayed(target: u16, round_trip: Duration) -> u16 {
    if round_trip.is_zero() {
        return target;
    }
    let port = free_port();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).expect("a free port");
    spawn(move || {
        for near in listener.incoming().flatten() {
            // On an error, such as a dead target, the connection is closed.
            spawn(move || -> io::Result<()> {
                // The time that TCP's handshake would take.
                sleep(round_trip);
                let far = TcpStream::connect((Ipv4Addr::LOCALHOST, target))?;
                let (from, to) = (far.try_clone()?, near.try_clone()?);
                spawn(move || copy(from, to, round_trip / 2));
                copy(near, far, round_trip / 2)
            });
        }
    });
    port
}

/// Copies one direction of a connection. Its end is delayed like its data.
fn copy(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (queue, chunks) = sync_channel(1024);
    spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        loop {
            let len = from.read(&mut buffer).unwrap_or(0);
            let chunk = (Instant::now() + delay, buffer[..len].to_vec());
            if queue.send(chunk).is_err() || len == 0 {
                return;
            }
        }
    });
    for (due, chunk) in chunks {
        sleep(due.saturating_duration_since(Instant::now()));
        BYTES.fetch_add(chunk.len() as u64, Ordering::Relaxed);
        if to.write_all(&chunk).is_err() {
            break;
        }
    }
    to.shutdown(Shutdown::Both)
}

/// Measures the median round trip through a relay, which exceeds the nominal one.
pub fn measure(round_trip: Duration) -> io::Result<Duration> {
    let port = free_port();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
    let mut near = TcpStream::connect((Ipv4Addr::LOCALHOST, delayed(port, round_trip)))?;
    let (far, _) = listener.accept()?;
    spawn(move || io::copy(&mut &far, &mut &far));
    let mut times = Vec::new();
    for _ in 0..51 {
        let begin = Instant::now();
        near.write_all(&[0])?;
        near.read_exact(&mut [0])?;
        times.push(begin.elapsed());
    }
    Ok(crate::support::median_by(times, Duration::as_secs_f64))
}
