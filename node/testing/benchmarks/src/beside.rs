//! Background activity during a measurement: `PING` latency probes and a client load.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use holdfast_bench::plan::Plan;
use holdfast_bench::run::{self, Watcher};

use super::harness::Client;
use super::harness::cluster::TIME_LIMIT;

/// Delay between a reply and the next `PING`.
const PAUSE: Duration = Duration::from_millis(1);

/// Pings each port repeatedly while `work` runs. Returns the result of `work` and the highest
/// latency for each port. An error such as `-LOADING` counts as a reply.
///
/// # Panics
/// If a server does not reply for a minute.
pub fn while_pinged<T, const N: usize>(
    ports: [u16; N],
    work: impl FnOnce() -> T,
) -> (T, [Duration; N]) {
    let is_over = &AtomicBool::new(false);
    let clients = ports.map(|port| Client::connect_within(port, TIME_LIMIT).expect("a connection"));
    scope(|scope| {
        let threads = clients.map(|client| scope.spawn(move || longest_ping(client, is_over)));
        let end = End(is_over);
        let result = work();
        drop(end);
        let longest = threads.map(|thread| thread.join().expect("the server answers"));
        (result, longest)
    })
}

fn longest_ping(mut client: Client, is_over: &AtomicBool) -> Duration {
    let mut longest = Duration::ZERO;
    while !is_over.load(Ordering::Relaxed) {
        let begin = Instant::now();
        client.run("PING");
        longest = longest.max(begin.elapsed());
        sleep(PAUSE);
    }
    longest
}

/// Runs `work` while the server is under load and returns its result. `work` starts after the
/// load's warm-up.
///
/// # Panics
/// If the server refuses a command or closes a connection.
pub fn while_loaded<T>(plan: &Plan, work: impl FnOnce() -> T) -> T {
    let is_over = &AtomicBool::new(false);
    scope(|scope| {
        let (begun, has_begun) = mpsc::channel();
        let load = scope.spawn(move || run::run(plan, &mut Beside { is_over, begun }));
        // This fails if the load failed. The cause is reported when the thread is joined below.
        let _ = has_begun.recv();
        let end = End(is_over);
        let result = work();
        drop(end);
        let outcome = load.join().expect("no panic").expect("the load runs");
        let errors = outcome.tally.errors;
        assert!(errors.is_empty(), "{errors:?}");
        result
    })
}

/// Stops the background threads on drop. Without it, a panic in `work` would leave the thread scope
/// waiting forever.
pub struct End<'a>(pub &'a AtomicBool);

impl Drop for End<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

struct Beside<'a> {
    is_over: &'a AtomicBool,
    begun: mpsc::Sender<()>,
}

impl Watcher for Beside<'_> {
    fn on_begin(&mut self) {
        // The receiver is gone if `work` panicked.
        let _ = self.begun.send(());
    }

    fn is_interrupted(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }
}
