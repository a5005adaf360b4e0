//! A pipelining client, and a pseudo-random number generator for building commands.

use std::io::Write;

use crate::harness::client::{Client, Reply, encode};
use crate::harness::cluster::TIME_LIMIT;

/// A deterministic xorshift pseudo-random number generator.
pub struct Numbers(pub u64);

impl Numbers {
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        ((u128::from(self.0) * u128::from(bound)) >> 64) as u64
    }
}

/// A connection that pipelines commands.
pub struct Pipe {
    client: Client,
    out: Vec<u8>,
    /// Number of outstanding replies.
    pub waiting: usize,
    /// Whether an `OOM` error is an acceptable reply.
    pub accepts_oom: bool,
}

impl Pipe {
    pub fn connect(port: u16) -> Pipe {
        Pipe {
            client: Client::connect_within(port, TIME_LIMIT).expect("the server listens"),
            out: Vec::new(),
            waiting: 0,
            accepts_oom: false,
        }
    }

    pub fn push(&mut self, args: &[&[u8]]) {
        encode(&mut self.out, args);
        self.waiting += 1;
    }

    pub fn send(&mut self) {
        self.client
            .socket()
            .write_all(&self.out)
            .expect("the server reads");
        self.out.clear();
    }

    /// Reads all outstanding replies.
    pub fn settle(&mut self) {
        for _ in 0..std::mem::take(&mut self.waiting) {
            if let Reply::Error(text) = self.client.receive().expect("the server answers")
                && !(self.accepts_oom && text.starts_with(b"OOM"))
            {
                panic!("{}", String::from_utf8_lossy(&text));
            }
        }
    }
}
