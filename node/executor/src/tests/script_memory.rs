//! Tests of the memory that scripts use and leave behind.

use super::Test;
use crate::core::host::Host;
use holdfast_engine::catalog::Kind;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

#[test]
fn garbage_is_exempt_until_it_is_collected_in_steps() {
    let body =
        "local t, s = {}, ('x'):rep(1e6) for i = 1, 5e4 do t[i] = {'' .. i} end return #(s .. s)";
    let library = format!("#!lua name=l\\nredis.register_function('f', function() {body} end)");
    let mut t = Test::new(false);
    let id = t.connect();
    t.send(id, &format!("FUNCTION LOAD \"{library}\"\n"));
    let argument = "x".repeat(1 << 20);
    for command in [
        format!("EVAL \"{body}\" 0\n"),
        "FCALL f 0\n".into(),
        format!("*4\n$4\nEVAL\n$0\n\n$1\n0\n$1048576\n{argument}\n"),
    ] {
        t.send(id, &command);
        assert!(!t.read(id).contains("ERR"));
        assert!(t.ex.core.budget.buffers.get() > 1_000_000, "{command:.9}");
        t.pass(10_000);
        assert!(t.ex.scripts.is_collecting());
        while t.ex.scripts.is_collecting() {
            t.pass(0);
        }
        // The other interpreter may have too little for a collection.
        assert!(t.ex.core.budget.buffers.get() < 10_000);
        assert!(t.ex.scripts.memory().iter().all(|it| *it < 200_000));
    }
}

/// A host that has 1 MiB less room each time that it is asked.
struct Shrinking(AtomicU64);

impl Host for Shrinking {
    fn memory_room(&self) -> u64 {
        64_u64.saturating_sub(self.0.fetch_add(1, Ordering::Relaxed)) << 20
    }

    fn memory_margin(&self) -> u64 {
        self.memory_room()
    }

    fn sleep(&self, _: Duration) {}

    fn memory(&self) -> (u64, u64) {
        (0, 0)
    }

    fn cpu_seconds(&self) -> (f64, f64) {
        (0.0, 0.0)
    }

    fn seed(&self) -> u64 {
        7
    }
}

#[test]
fn only_large_scripts_fail_near_the_hosts_limit() {
    let mut t = Test::new(false);
    let id = t.connect();
    for (command, part) in [
        (
            "EVAL \"for i = 1, 99 do redis.call('set', i, i) end\" 0",
            "OOM",
        ),
        ("EVAL \"return #('x'):rep(2e7)\" 0", "not enough memory"),
        (
            "FUNCTION LOAD \"#!lua name=l\\nlocal s = ('x'):rep(2e7)\"",
            "not enough memory",
        ),
        ("EVAL \"return redis.call('del', 1, 2)\" 0", ":2"),
    ] {
        t.ex.core.host = Box::new(Shrinking(AtomicU64::new(46)));
        t.send(id, &format!("{command}\n"));
        let reply = t.read(id);
        assert!(reply.contains(part), "{command}: {reply}");
    }
}

#[test]
fn functions_work_again_once_the_library_that_does_not_fit_is_deleted() {
    let mut t = Test::new(false);
    let id = t.connect();
    for (name, len) in [("small", "1"), ("large", "2e7")] {
        let library = format!(
            "#!lua name={name}\nlocal s = ('x'):rep({len}) \
             redis.register_function('{name}', function() return #s end)"
        );
        let catalog = &mut t.ex.core.engine.catalog;
        assert!(catalog.put(Kind::Library, library.as_bytes()).is_ok());
    }
    for (command, start) in [
        ("FCALL small 0\n", "-OOM "),
        ("FUNCTION DELETE large\n", "+OK\n"),
        ("FCALL small 0\n", ":1\n"),
    ] {
        t.ex.core.host = Box::new(Shrinking(AtomicU64::new(46)));
        t.send(id, command);
        let reply = t.read(id);
        assert!(reply.starts_with(start), "{command}: {reply}");
    }
}
