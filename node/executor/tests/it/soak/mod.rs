//! Soak test that feeds random input to the executor, its connections and its parsers.
//!
//! The input consists of valid and malformed commands of all kinds, inline and RESP, in chunks of
//! any length. Connections open, close, stop reading and switch protocols. Each run is determined
//! by its seed.
//!
//! The test checks that nothing panics, that every client receives a sequence of well-formed
//! replies, and that no query buffer exceeds its limit.
//!
//! The default run is short. `cargo soak` sends `SOAK_BYTES` bytes, starting at the seed
//! `SOAK_SEED`:
//!
//! ```text
//! SOAK_BYTES=1000000000 cargo soak
//! ```

mod input;
mod world;

use std::time::Instant;
use world::World;

/// Number of bytes sent to each `World`, that is, per seed.
const WORLD_BYTES: u64 = 300_000;

fn from_env(name: &str, default: u64) -> u64 {
    let value = std::env::var(name).ok();
    value.map_or(default, |v| v.parse().expect("a number"))
}

#[test]
fn soak() {
    let bytes = from_env("SOAK_BYTES", 1_500_000);
    let first = from_env("SOAK_SEED", 1);
    let start = Instant::now();
    let (mut sent, mut replies) = (0, 0);
    let mut seed = first;
    let mut said = 0;
    while sent < bytes {
        // After a failure, the last line printed identifies the seed.
        if std::env::var_os("SOAK_SEEDS").is_some() {
            println!("seed {seed}");
        }
        let mut world = World::new(seed);
        world.run(WORLD_BYTES.min(bytes - sent));
        sent += world.sent;
        replies += world.replies;
        seed += 1;
        if sent >= said + 50_000_000 {
            said = sent;
            println!(
                "{sent} bytes, seeds {first} to {}, {} s",
                seed - 1,
                start.elapsed().as_secs()
            );
        }
    }
    println!(
        "{sent} bytes, {replies} replies, seeds {first} to {}, {} s",
        seed - 1,
        start.elapsed().as_secs()
    );
    // Most of the input is invalid, but some of it must produce replies.
    assert!(replies > sent / 1000);
}
