//! The memory that a replay needs in addition to its keys must not grow with the log.

use super::*;
use crate::spool::{Action, Spool, Step, hash_of};
use holdfast_heap::{Heap, thread_balance};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::sync::atomic::{AtomicIsize, Ordering::Relaxed};

#[global_allocator]
static HEAP: Heap = Heap;

/// A scratch file that records the most memory that the writing thread has held.
struct Sampled(Cursor<Box<[u8]>>, Arc<AtomicIsize>);

impl Read for Sampled {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.0.read(bytes)
    }
}

impl Write for Sampled {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.1.fetch_max(thread_balance(), Relaxed);
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for Sampled {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.0.seek(to)
    }
}

#[test]
fn linked_keys_are_grouped_in_memory_proportional_to_the_budget() {
    const BUDGET: usize = 64 << 10;
    let peak = Arc::new(AtomicIsize::new(isize::MIN));
    let scratch = Sampled(Cursor::new(vec![0; 4 << 20].into()), Arc::clone(&peak));
    let workspace = Workspace::new(scratch, BUDGET, || 0);
    let mut spool = Spool::new(&workspace);
    for n in 0..8000 {
        let [a, b] = ["a", "b"].map(|it| format!("{it}{n}").into_bytes());
        let argv: &[&[u8]] = &[b"MSET", &a, b"1", &b, b"2"];
        let mut payload = Vec::new();
        holdfast_resp::write::command(&mut payload, argv);
        let step = Step {
            action: Action::Apply,
            db: 0,
            keys: &[hash_of(&a), hash_of(&b)],
            payload: &payload,
        };
        spool.push(step).unwrap();
    }
    let evaluator = Evaluator {
        is_cluster: false,
        now_ms: 0,
    };
    let (before, mut keys) = (thread_balance(), 0);
    let mut count = |_: Key<'_>| {
        keys += 1;
        Ok(())
    };
    evaluator.evaluate(vec![spool], &mut count).unwrap();
    assert_eq!(keys, 16_000);
    let used = peak.load(Relaxed) - before;
    assert!((1..8 * BUDGET as isize).contains(&used), "{used}");
}
