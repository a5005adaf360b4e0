//! Commands that are sent many at a time, and numbers to make them of.

use std::io::{Read, Write};
use std::net::TcpStream;

use super::harness::client::encode;

/// A small generator of numbers that are as good as random, the same in every run.
pub struct Numbers(pub u64);

impl Numbers {
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        ((u128::from(self.0) * u128::from(bound)) >> 64) as u64
    }
}

/// A connection that sends many commands before it reads the replies.
pub struct Pipe {
    stream: TcpStream,
    out: Vec<u8>,
    /// Replies that are due.
    pub waiting: usize,
    seen: Vec<u8>,
}

/// Where a reply that begins at `at` ends; `None` if it is not all there.
fn reply_end(bytes: &[u8], at: usize) -> Option<usize> {
    let line = at + bytes.get(at..)?.windows(2).position(|w| w == b"\r\n")?;
    let kind = *bytes.get(at)?;
    let number = || {
        std::str::from_utf8(bytes.get(at + 1..line)?)
            .ok()?
            .parse::<i64>()
            .ok()
    };
    match kind {
        b'$' => match number()? {
            ..0 => Some(line + 2),
            n => Some(line + 2 + n as usize + 2).filter(|end| *end <= bytes.len()),
        },
        b'*' => (0..number()?.max(0)).try_fold(line + 2, |at, _| reply_end(bytes, at)),
        b'-' => panic!("{}", String::from_utf8_lossy(&bytes[at..line])),
        _ => Some(line + 2),
    }
}

impl Pipe {
    pub fn connect(port: u16) -> Pipe {
        let stream = TcpStream::connect(("127.0.0.1", port)).expect("the server listens");
        stream.set_nodelay(true).expect("a socket");
        Pipe {
            stream,
            out: Vec::new(),
            waiting: 0,
            seen: Vec::new(),
        }
    }

    pub fn push(&mut self, args: &[&[u8]]) {
        encode(&mut self.out, args);
        self.waiting += 1;
    }

    pub fn send(&mut self) {
        self.stream.write_all(&self.out).expect("the server reads");
        self.out.clear();
    }

    /// Reads all replies that are due.
    pub fn settle(&mut self) {
        let mut buf = [0; 64 * 1024];
        while self.waiting > 0 {
            let n = self.stream.read(&mut buf).expect("the server answers");
            assert!(n > 0, "the server has closed the connection");
            self.seen.extend_from_slice(&buf[..n]);
            let mut at = 0;
            while self.waiting > 0
                && let Some(end) = reply_end(&self.seen, at)
            {
                at = end;
                self.waiting -= 1;
            }
            self.seen.drain(..at);
        }
    }
}
