//! Computes items on several threads, and consumes the results in order on the calling thread.

use std::sync::mpsc::sync_channel;
use std::thread;

/// Passes the result of `compute` for each item to `consume`, and stops at its first error. At most
/// `threads + 1` results exist at a time. With no threads, everything runs on the calling one.
pub(crate) fn map<T: Send, R: Send, E>(
    items: Vec<T>,
    threads: usize,
    compute: impl Fn(T) -> R + Sync,
    consume: impl FnMut(R) -> Result<(), E>,
) -> Result<(), E> {
    if threads == 0 || items.len() <= 1 {
        return items.into_iter().map(compute).try_for_each(consume);
    }
    let len = items.len();
    let mut shares: Vec<Vec<T>> = (0..threads).map(|_| Vec::new()).collect();
    for (at, item) in items.into_iter().enumerate() {
        shares[at % threads].push(item);
    }
    let compute = &compute;
    thread::scope(|scope| {
        let start = |share: Vec<T>| {
            let (sender, receiver) = sync_channel(0);
            scope.spawn(move || share.into_iter().all(|it| sender.send(compute(it)).is_ok()));
            receiver
        };
        let receivers: Vec<_> = shares.into_iter().map(start).collect();
        (0..len)
            .map(|at| {
                receivers[at % threads]
                    .recv()
                    .expect("no thread has panicked")
            })
            .try_for_each(consume)
    })
}
