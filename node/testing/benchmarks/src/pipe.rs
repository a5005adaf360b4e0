//! Commands that are sent many at a time, and numbers to make them of.

use std::io::Write;

use crate::harness::client::{Client, Reply, encode};
use crate::harness::cluster::PATIENCE;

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
    client: Client,
    out: Vec<u8>,
    /// Replies that are due.
    pub waiting: usize,
}

impl Pipe {
    pub fn connect(port: u16) -> Pipe {
        Pipe {
            client: Client::connect_within(port, PATIENCE).expect("the server listens"),
            out: Vec::new(),
            waiting: 0,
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

    /// Reads all replies that are due.
    pub fn settle(&mut self) {
        for _ in 0..std::mem::take(&mut self.waiting) {
            if let Reply::Error(text) = self.client.receive().expect("the server answers") {
                panic!("{}", String::from_utf8_lossy(&text));
            }
        }
    }
}
