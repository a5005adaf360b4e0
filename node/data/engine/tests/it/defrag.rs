//! Tests that moving every allocation of every type changes nothing that a client can observe.

use holdfast_engine::Rng;
use holdfast_fixtures::Node;
use holdfast_fixtures::calls::Calls;

/// Two engines that execute the same commands, one of which keeps moving all its allocations.
struct Twins {
    still: Node,
    moving: Node,
    runs: usize,
}

impl Twins {
    fn new(cluster: bool, seed: u64) -> Twins {
        let [still, moving] = [(); 2].map(|()| {
            let mut node = Node::new(cluster, seed);
            node.engine.config_mut().bulk_bytes_max = 1 << 16;
            node.engine.config_mut().reply_bytes_max = 1 << 16;
            node
        });
        Twins {
            still,
            moving,
            runs: 0,
        }
    }

    fn run(&mut self, argv: &[&[u8]]) -> Vec<u8> {
        let reply = self.still.raw(argv);
        let line = argv.join(&b' ');
        assert!(reply == self.moving.raw(argv), "{}", line.escape_ascii());
        assert!(self.still.fx.take_bytes() == self.moving.fx.take_bytes());
        reply
    }

    fn run_line(&mut self, line: &str) {
        let reply = self.run(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        assert!(reply[0] != b'-', "{line}: {}", reply.escape_ascii());
    }

    /// Performs one step, and returns the number of allocations that it has moved.
    fn step(&mut self) -> u64 {
        let engine = &mut self.moving.engine;
        if !engine.is_defragging() {
            engine.defrag_begin_moving_everything();
            self.runs += 1;
        }
        let before = engine.stats().defrag_moved;
        engine.defrag_step();
        engine.stats().defrag_moved - before
    }

    fn check(&self) {
        assert_eq!(self.still.engine.digest(), self.moving.engine.digest());
    }
}

#[test]
fn random_commands_get_the_same_replies() {
    for seed in 0..2 {
        let (mut rng, mut calls) = (Rng::new(seed), Calls::new());
        let mut twins = Twins::new(seed == 1, seed);
        for _ in 0..8_000 {
            let words = calls.draw(&mut rng);
            twins.run(&words.iter().map(Vec::as_slice).collect::<Vec<_>>());
            twins.step();
        }
        twins.check();
        assert!(twins.runs > 100, "{}", twins.runs);
    }
}

#[test]
fn large_values_move_in_bounded_steps_while_they_change() {
    let long = "x".repeat(3000);
    let key = "k".repeat(5000);
    for (setup, write) in [
        ("PING", format!("SET {key}# {long}{long}{long}")),
        ("PING", format!("RPUSH k {long}#")),
        ("PING", format!("SADD k {long}#")),
        ("PING", format!("ZADD k # {long}#")),
        ("PING", format!("HSETEX k EX 1# FIELDS 1 f# {long}")),
        ("PING", format!("XADD k 1-# f {long}")),
        ("JSON.SET k $ {}", format!("JSON.SET k $.f# \"{long}\"")),
        ("TS.CREATE k CHUNK_SIZE 48", "TS.ADD k # #.7#".into()),
        ("TOPK.RESERVE k 2000", "TOPK.ADD k item#".into()),
        ("PING", "VADD k VALUES 3 # 1 0.# name#".into()),
        ("PING", "FT.SUGADD k word# #".into()),
    ] {
        let mut twins = Twins::new(false, 1);
        if setup != "PING" {
            twins.run_line(setup);
        }
        let mut writes = (1..).map(|n: u32| write.replace('#', &n.to_string()));
        writes
            .by_ref()
            .take(1500)
            .for_each(|it| twins.run_line(&it));
        let mut steps = Vec::new();
        while twins.runs < 3 {
            steps.push(twins.step());
            twins.run_line(&writes.next().unwrap());
            assert!(steps.len() < 1000, "{write:.30} does not end");
        }
        twins.check();
        let (most, all) = (steps.iter().max().unwrap(), steps.iter().sum::<u64>());
        assert!(*most <= 320 && all > 1000, "{write:.30}: {steps:?}");
    }
}

#[test]
fn an_index_gives_the_same_answers_while_it_moves() {
    let mut twins = Twins::new(false, 1);
    twins.run_line("FT.CREATE i SCHEMA t TEXT g TAG SORTABLE n NUMERIC");
    for n in 0..3000 {
        let text = format!("common,w{},w{}", n % 7, n % 500);
        twins.run_line(&format!("HSET k{} t {text} g {text}{text} n {n}", n % 1200));
        for node in [&mut twins.still, &mut twins.moving] {
            while node.engine.derive_step(node.now_ms) {}
        }
        assert!(twins.step() <= 320);
        if n % 20 == 0 {
            for query in ["w3", "@g:{common}", "@n:[500,2000]", "w1*"] {
                twins.run_line(&format!("FT.SEARCH i {query} SORTBY g"));
            }
        }
    }
    assert!(twins.runs > 10, "{}", twins.runs);
}
