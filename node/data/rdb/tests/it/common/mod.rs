//! Shared helpers for the model tests: an engine, a replica that applies its effects, and
//! incremental snapshots.

pub mod model;

use holdfast_engine::{
    ApplyState, Call, Effects, Engine, EngineConfig, Mode, Rng, SlotFilter, SnapshotId,
    SnapshotProgress, TypeLimits,
};
use holdfast_rdb::{DumpCodec, Event, RdbReader, RdbSink, RdbVersion};
use holdfast_resp::Proto;
use holdfast_resp::reply::{self, Reply};

/// Formats a reply on one line, with array elements separated by spaces.
pub fn text(reply: &Reply) -> String {
    match reply {
        Reply::Bulk(b) | Reply::Simple(b) => String::from_utf8_lossy(b).into_owned(),
        Reply::Int(n) => n.to_string(),
        Reply::Null => "nil".into(),
        Reply::Array(items) => items.iter().map(text).collect::<Vec<_>>().join(" "),
        Reply::Error(e) => format!("error: {}", String::from_utf8_lossy(e)),
        other => panic!("{other:?}"),
    }
}

/// An engine and its replica.
pub struct Pair {
    pub engine: Engine,
    pub copy: Engine,
    apply: ApplyState,
    pub fx: Effects,
    pub rng: Rng,
    pub now_ms: u64,
    limits: TypeLimits,
}

impl Pair {
    pub fn new(seed: u64, limits: TypeLimits) -> Pair {
        let mut fx = Effects::new();
        fx.set_enabled(true);
        Pair {
            engine: engine(seed, limits),
            copy: engine(seed + 100, limits),
            apply: ApplyState::default(),
            fx,
            rng: Rng::new(seed),
            now_ms: 1_000_000,
            limits,
        }
    }

    /// Executes a command and applies its effects to the replica.
    pub fn run_argv(&mut self, argv: &[&[u8]]) -> Reply {
        let reply = execute(
            &mut self.engine,
            argv,
            self.now_ms,
            Mode::Primary,
            &mut self.rng,
            &mut self.fx,
        );
        self.forward();
        reply
    }

    /// Like `run_argv`, but takes space-separated arguments and returns the reply as text.
    pub fn run(&mut self, line: &str) -> String {
        let argv: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        text(&self.run_argv(&argv))
    }

    /// Deletes up to `budget` expired keys and fields. Returns `true` if more may remain.
    pub fn expire(&mut self, budget: usize) -> bool {
        let more = self
            .engine
            .active_expire_step(self.now_ms, budget, &mut self.fx);
        self.forward();
        more
    }

    /// Applies the accumulated effects to the replica.
    fn forward(&mut self) {
        let effects = self.fx.take_bytes();
        // Skew the replica's clock to verify that applying effects does not depend on it.
        let now_ms = self.now_ms * 2;
        if let Err(error) = self.copy.apply(&effects, &mut self.apply, now_ms) {
            panic!("{error}: {}", String::from_utf8_lossy(&effects));
        }
    }

    /// Asserts that the replica has identical content, including expired entries.
    pub fn check_copy(&self) {
        assert_eq!(self.engine.digest(), self.copy.digest());
        assert_eq!(
            self.engine.expiring_hashes_len(0),
            self.copy.expiring_hashes_len(0)
        );
        assert_eq!(self.engine.expiries_len(0), self.copy.expiries_len(0));
    }

    /// Starts an RDB snapshot.
    pub fn begin(&mut self) -> SnapshotId {
        let sink = Box::new(RdbSink::new(RdbVersion::V80));
        self.engine.snapshot_begin(SlotFilter::All, sink)
    }

    /// Advances the snapshot by one step. Returns `true` if work remains.
    pub fn step(&mut self, id: SnapshotId) -> bool {
        self.engine.snapshot_step(id, 1) == SnapshotProgress::More
    }

    /// Returns the RDB file of a completed snapshot.
    pub fn finish(&mut self, id: SnapshotId) -> Vec<u8> {
        let sink = self.engine.snapshot_finish(id).unwrap();
        let mut sink = sink.into_any().downcast::<RdbSink>().unwrap();
        sink.writer.finish();
        let (file, mut copy) = (sink.writer.take(), Vec::new());
        let mut walker = holdfast_rdb::walk::Walker::default();
        walker.feed(&file);
        walker.advance(&mut copy).unwrap();
        assert!(copy == file[..file.len() - 8], "the walker knows each type");
        file
    }

    /// Loads an RDB file into a new engine.
    pub fn load(&self, file: &[u8], seed: u64) -> Engine {
        let mut reader = RdbReader::default();
        reader.feed(file);
        let mut loaded = engine(seed, self.limits);
        while let Some(event) = reader.poll().unwrap() {
            if let Event::Key {
                db,
                key,
                expire_at_ms,
                value,
                ..
            } = event
            {
                assert!(loaded.load_key(db as u16, &key, expire_at_ms, value));
            }
        }
        loaded
    }

    /// Simulates a restart by reloading both the engine and the replica from `file`.
    pub fn restart_from(&mut self, file: &[u8]) {
        let seed = self.rng.below(1000);
        self.engine = self.load(file, seed);
        self.copy = self.load(file, seed + 1);
    }
}

pub fn engine(seed: u64, limits: TypeLimits) -> Engine {
    let config = EngineConfig {
        hash_seed: [seed, 5],
        limits,
        ..EngineConfig::default()
    };
    Engine::new(config, Box::new(DumpCodec::default()))
}

/// Executes a command in database 0.
pub fn execute(
    engine: &mut Engine,
    argv: &[&[u8]],
    now_ms: u64,
    mode: Mode,
    rng: &mut Rng,
    fx: &mut Effects,
) -> Reply {
    let mut out = Vec::new();
    engine.execute(
        Engine::command(argv[0]).expect("a command"),
        &mut Call {
            argv,
            db: 0,
            slot: None,
            proto: Proto::Resp2,
            now_ms,
            mode,
            may_block: false,
            rng,
            reply: (&mut out).into(),
            blobs: None,
            fx,
        },
    );
    let (reply, used) = reply::parse(&out).unwrap().expect("a whole reply");
    assert_eq!(used, out.len(), "one reply");
    reply
}
