//! Random commands make data, which go through each form in which data leave a node. They have to
//! come back equal.
//!
//! One node executes the commands, and a member of its shard applies what they change. Now and then
//! that member starts anew, with its own snapshot. Commands went on while that was taken.
//!
//! Everything follows from a seed. A failure shows it, with what was done last.

use super::file::write_commands;
use holdfast_control::durable::journal::{GroupCell, QuorumJournal};
use holdfast_control::durable::load::load;
use holdfast_control::durable::snapshot::SnapshotStep;
use holdfast_engine::{
    AccessNote, Engine, EngineConfig, Eviction, LoadBatch, LoadMode, Mode, Rng, SlotFilter,
    SnapshotProgress, SnapshotSink, TypeLimits,
};
use holdfast_executor::config::Config;
use holdfast_executor::executor::{Executor, Host, Now};
use holdfast_executor::migrate::stream::{KeyForm, KeySink, Stream};
use holdfast_executor::seam::ControlOut;
use holdfast_fixtures::Node;
use holdfast_fixtures::calls::Calls;
use holdfast_fixtures::diary::{Diary, shown_line};
use holdfast_fixtures::held::{Held, held};
use holdfast_fixtures::rare::Rare;
use holdfast_ids::{MemberId, ShardId};
use holdfast_raft_log::disk::MemDisk;
use holdfast_raft_log::{Committed, EntryId, SnapshotInfo};
use holdfast_rdb::{BatchSize, DumpCodec, Event, RdbReader, RdbSink, RdbVersion};
use holdfast_resp::reply::{self, Reply};
use holdfast_shard::entry::{Body, Entry, Level};
use holdfast_shard::replica::Replica;
use holdfast_slot_migration::ShardSlots;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

const SEEDS: u64 = 8;
/// Steps of one seed. Most are commands.
const STEPS: usize = 1200;
/// All forms are checked so often, in steps.
const CHECKED_EVERY: usize = 300;
/// Keys that no command names. With them the member's snapshot takes several steps.
const OTHER_KEYS: usize = 260;

const ME: MemberId = MemberId([1; 20]);
const LEADER: MemberId = MemberId([2; 20]);
const SHARD: ShardId = ShardId([9; 20]);

#[test]
fn what_leaves_a_node_comes_back_equal() {
    let mut starts = 0;
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        for step in 1..=STEPS {
            world.step();
            if step % CHECKED_EVERY == 0 {
                world.check();
            }
        }
        starts += world.starts;
    }
    assert!(starts > 2 * SEEDS, "only {starts} snapshots were whole");
}

/// It may lead next, and have to evict keys. All that it has loaded would be the first to go.
#[test]
fn a_member_that_starts_knows_which_keys_are_used() {
    let (idle, used) = (AccessNote::IdleSeconds, AccessNote::Frequency);
    for (policy, noted, known) in [
        ("allkeys-lru", idle(100), idle(100)),
        ("allkeys-lfu", used(100), used(100)),
        // The snapshot says nothing of it: the key counts as new.
        ("noeviction", idle(100), idle(0)),
    ] {
        let mut world = World::new(0);
        let set = world.member.core.config.force("maxmemory-policy", policy);
        set.expect("there is such a policy");
        let eviction = Eviction::named(policy).expect("there is such a policy");
        world.member.core.engine.config_mut().eviction = eviction;
        world.execute(&["SET", "k", "v"].map(|word| word.as_bytes().to_vec()));
        let now_ms = world.member.core.now.unix_ms();
        world.member.core.engine.set_access(0, b"k", noted, now_ms);
        while world.starts == 0 {
            world.go_on_with_snapshot();
        }
        let note = world.member.core.engine.access_note(0, b"k", now_ms);
        assert_eq!(note, Some(known), "{policy}");
    }
}

struct World {
    diary: Diary,
    rng: Rng,
    calls: Calls,
    rare: Rare,
    node: Node,
    /// What they have changed, and its length.
    log: Vec<Committed>,
    log_bytes: u64,
    member: Executor,
    /// What there is of the member's snapshot, while it is being taken.
    snapshot: Option<Vec<u8>>,
    /// So often the member has started with one.
    starts: u64,
}

struct NoHost;

impl Host for NoHost {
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

impl World {
    fn new(seed: u64) -> World {
        let limits = match seed % 2 {
            0 => TypeLimits::default(),
            // A few elements have the forms of many.
            _ => TypeLimits {
                hash_entries: 6,
                set_intset_entries: 6,
                set_entries: 6,
                zset_entries: 6,
                list_size: 4,
                stream_node_entries: 10,
                ..TypeLimits::default()
            },
        };
        let node = node(EngineConfig {
            hash_seed: [seed, 17],
            limits,
            // Commands could have it allocate all of the machine's memory.
            bulk_bytes_max: 1 << 16,
            reply_bytes_max: 1 << 16,
            ..EngineConfig::default()
        });
        World {
            diary: Diary::new(seed),
            rng: Rng::new(seed),
            calls: Calls::new(),
            rare: Rare::default(),
            node,
            log: Vec::new(),
            log_bytes: 0,
            member: member(),
            snapshot: None,
            starts: 0,
        }
    }

    fn step(&mut self) {
        match self.rng.below(40) {
            0 | 1 => self.go_on_with_snapshot(),
            2 => self.node.now_ms += self.rng.below(2000),
            3 => {
                let Node {
                    engine, fx, now_ms, ..
                } = &mut self.node;
                engine.active_expire_step(*now_ms, 10, fx);
                self.log_effects();
            }
            // Most commands are in the first one, and so meet each other.
            4 => self.node.db = (self.rng.below(6) / 5) as u16,
            _ => {
                let words = match self.rng.below(3) {
                    0 => self.calls.draw(&mut self.rng),
                    _ => self.rare.draw(&mut self.rng),
                };
                self.execute(&words);
            }
        }
    }

    fn execute(&mut self, words: &[Vec<u8>]) {
        let line = format!("database {}: {}", self.node.db, shown_line(words));
        self.diary.note(self.node.now_ms, line);
        let argv: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        let reply = self.node.raw(&argv);
        if argv[0].eq_ignore_ascii_case(b"xadd")
            && let Ok(Some((Reply::Bulk(id), _))) = reply::parse(&reply)
        {
            self.calls.note_id(&id);
            self.rare.note_id(&id);
        }
        self.log_effects();
    }

    /// What was changed becomes an entry, which the member applies.
    fn log_effects(&mut self) {
        let effects = self.node.fx.take_bytes();
        self.node.fx.clear_touched();
        // Each entry selects its own database.
        self.node.fx.reset_stream();
        if effects.is_empty() {
            return;
        }
        let start = self.log_bytes;
        self.log_bytes += effects.len() as u64;
        let entry = Entry::new(start, Body::Effects(effects.into()));
        let payload = entry.encode(Level::FIRST).expect("every level has effects");
        self.log.push(Committed {
            index: self.log.len() as u64,
            term: 1,
            leader: LEADER,
            payload: Some(payload),
        });
        self.apply_from(self.log.len() - 1);
    }

    fn apply_from(&mut self, first: usize) {
        // Each member has a clock of its own.
        self.member.begin_turn(Now {
            unix_us: self.node.now_ms * 500,
            mono_us: self.node.now_ms * 1000,
        });
        let entries = self.log[first..].iter().cloned().collect();
        let done = self.member.apply_committed(entries);
        assert!(done.is_plain(), "{done:?}");
    }

    /// The snapshot is begun, or makes a step. The member starts with it when it is whole.
    fn go_on_with_snapshot(&mut self) {
        let Some(mut file) = self.snapshot.take() else {
            let mut words = vec![b"MSET".to_vec()];
            for n in 0..OTHER_KEYS {
                words.extend([format!("other{n}").into_bytes(), b"v".to_vec()]);
            }
            self.execute(&words);
            assert_eq!(self.member.begin_shard_snapshot(), Some(()));
            self.snapshot = Some(Vec::new());
            return;
        };
        match self.member.step_shard_snapshot() {
            SnapshotStep::Bytes(bytes) => {
                file.extend(bytes);
                self.snapshot = Some(file);
            }
            SnapshotStep::Done(bytes, last) => {
                file.extend(bytes);
                self.start_member(file, last);
            }
            other => panic!("{other:?}"),
        }
    }

    /// The member starts with a snapshot, and applies the entries behind it.
    fn start_member(&mut self, file: Vec<u8>, last: EntryId) {
        let path = PathBuf::from("snapshot");
        let info = SnapshotInfo::of_file(path, file.len() as u64, last);
        let disk = MemDisk::new();
        disk.set_content(&info.path, file);
        let empty = self
            .member
            .core
            .empty_engine(Box::new(DumpCodec::default()));
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let now_ms = self.member.core.now.unix_ms();
        let loading = load(&disk, &info, ME, SHARD, Level::NEWEST, empty, now_ms);
        let loaded = runtime.expect("a runtime").block_on(loading);
        let (engine, replica) = loaded.expect("a snapshot that can be read");
        drop(self.member.install_state(engine, replica));
        self.apply_from(last.index as usize + 1);
        self.starts += 1;
    }

    fn check(&mut self) {
        // What has expired, and was not deleted yet, is part of the data.
        self.node.mode = Mode::Import;
        let expected = data(&mut self.node);
        for ((db, key), (ours, _)) in &expected {
            let theirs = held(&self.member.core.engine, *db, key);
            let key = key.escape_ascii();
            assert!(
                *ours == theirs,
                "{key} of database {db} is {ours:?}, and at the member {theirs:?}"
            );
        }
        let is_same = self.member.core.engine.digest() == self.node.engine.digest();
        assert!(is_same, "the member has other keys");

        let file = file_of(&mut self.node.engine, RdbVersion::V80);
        let file = file.expect("this version has a form for all values");
        let mut copy = loaded(&file);
        assert_equal("a file", &expected, &data(&mut copy));
        check_older_files(copy);

        let mut commands = applied(&as_commands(&file));
        assert_equal("a base of commands", &expected, &data(&mut commands));

        let mut restored = self.restored(&expected);
        assert_equal("DUMP and RESTORE", &expected, &data(&mut restored));

        for form in [KeyForm::Single, KeyForm::Chunks] {
            let stream = Stream::default();
            let sink = KeySink::new(stream.clone(), form, Arc::default());
            drop(filled(&mut self.node.engine, sink));
            let mut moved = applied(&stream.take());
            let form = format!("a migration ({form:?})");
            assert_equal(&form, &expected, &data(&mut moved));
        }
        (self.node.mode, self.node.db) = (Mode::Primary, 0);
    }

    /// A node to which a client has copied each key.
    fn restored(&mut self, data: &Data) -> Node {
        let mut copy = empty();
        for ((db, key), (held, _)) in data {
            (self.node.db, copy.db) = (*db, *db);
            let Reply::Bulk(payload) = reply_of(&mut self.node, &[b"DUMP", key]) else {
                panic!("{} cannot be dumped", key.escape_ascii());
            };
            let until = held.expire_at_ms.unwrap_or(0).to_string();
            let argv: [&[u8]; 5] = [b"RESTORE", key, until.as_bytes(), &payload, b"ABSTTL"];
            let reply = reply_of(&mut copy, &argv);
            let key = key.escape_ascii();
            assert_eq!(reply, Reply::Simple(b"OK".to_vec()), "{key}");
        }
        copy
    }
}

/// A member of the shard that has nothing yet.
fn member() -> Executor {
    let mut config = Config::default();
    let set = config.force("durability", "quorum");
    set.expect("there is such a directive");
    let codec = || Box::new(DumpCodec::default());
    let now = Now {
        unix_us: 0,
        mono_us: 0,
    };
    let control = ControlOut::default();
    let member = Executor::new(config, codec(), control, Box::new(NoHost), now);
    let mut member = member.expect("a sound configuration");
    let replica = Replica::new(ME, ShardSlots::new(SHARD));
    let engine = member.core.empty_engine(codec());
    member.enter_shard(QuorumJournal::new(replica, GroupCell::default()), engine);
    member
}

fn node(config: EngineConfig) -> Node {
    let mut node = Node::with(config);
    node.engine.set_codec(Box::new(DumpCodec::default()));
    node
}

/// A node for data that come back.
fn empty() -> Node {
    let mut node = node(EngineConfig::default());
    node.mode = Mode::Import;
    node
}

fn reply_of(node: &mut Node, argv: &[&[u8]]) -> Reply {
    let raw = node.raw(argv);
    let parsed = reply::parse(&raw).expect("a reply");
    parsed.expect("a whole reply").0
}

/// What is known of each key. The text is for streams, and has more than members of a shard tell
/// each other.
type Data = BTreeMap<(u16, Vec<u8>), (Held, String)>;

fn data(node: &mut Node) -> Data {
    let mut data = Data::new();
    for db in 0..node.engine.databases_len() as u16 {
        node.db = db;
        let Reply::Array(keys) = reply_of(node, &[b"KEYS", b"*"]) else {
            panic!("KEYS has failed");
        };
        for key in keys.iter().filter_map(Reply::as_bytes) {
            let text = node.raw(&[b"XINFO", b"STREAM", key, b"FULL", b"COUNT", b"0"]);
            let text = String::from_utf8_lossy(&text).into_owned();
            let known = (held(&node.engine, db, key), text);
            data.insert((db, key.to_vec()), known);
        }
    }
    data
}

fn assert_equal(form: &str, before: &Data, after: &Data) {
    for name in before.keys().chain(after.keys()) {
        let (before, after) = (before.get(name), after.get(name));
        let (db, key) = (name.0, name.1.escape_ascii());
        assert!(
            before == after,
            "{form}: {key} of database {db} was {before:?}, and came back as {after:?}"
        );
    }
}

/// Gives a sink all that an engine has.
fn filled<S: SnapshotSink + 'static>(engine: &mut Engine, sink: S) -> Box<S> {
    let id = engine.snapshot_begin(SlotFilter::All, Box::new(sink));
    while engine.snapshot_step(id, 50) == SnapshotProgress::More {}
    let sink = engine.snapshot_finish(id).expect("it was running");
    sink.into_any().downcast().expect("the same sink")
}

/// All that an engine has as a file. An error names a key for which this version has no form.
fn file_of(engine: &mut Engine, version: RdbVersion) -> Result<Vec<u8>, (u32, Vec<u8>)> {
    let mut sink = filled(engine, RdbSink::new(version));
    if let Some((db, key)) = sink.writer.refused() {
        return Err((db, key.to_vec()));
    }
    sink.writer.finish();
    Ok(sink.writer.take())
}

/// A node that has read a file.
fn loaded(file: &[u8]) -> Node {
    let mut node = empty();
    let mut batch = LoadBatch::new(node.engine.placer());
    let size = BatchSize {
        keys: 50,
        bytes: 10_000,
    };
    let how = LoadMode {
        now_ms: node.now_ms,
        keeps_expired: true,
        merge: false,
    };
    let mut reader = RdbReader::default();
    reader.feed(file);
    while let Some(event) = reader
        .poll_batch(&mut batch, size)
        .expect("a file that can be read")
    {
        assert!(!matches!(event, Event::EmptyKey(_)), "{event:?}");
        node.engine.load(&mut batch, how).expect("each key once");
    }
    reader.end_of_input().expect("a whole file");
    node
}

/// A node that has applied commands.
fn applied(commands: &[u8]) -> Node {
    let mut node = empty();
    let applied = node.engine.apply(commands, &mut node.apply, node.now_ms);
    assert_eq!(applied, Ok(()));
    node
}

/// A base of the append-only file with `aof-use-rdb-preamble no`, as it is made of a file.
fn as_commands(file: &[u8]) -> Vec<u8> {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("base.rdb");
    std::fs::write(&path, file).expect("written");
    write_commands(&path, false).expect("a sound file");
    std::fs::read(&path).expect("read")
}

/// The files that older servers get. What these do not know is left out.
fn check_older_files(mut node: Node) {
    for version in [RdbVersion::V11, RdbVersion::V10] {
        let file = loop {
            match file_of(&mut node.engine, version) {
                Ok(file) => break file,
                // It has fields that expire.
                Err((db, key)) => {
                    node.db = db as u16;
                    node.raw(&[b"DEL", &key]);
                }
            }
        };
        let [before, after] = [&mut node, &mut loaded(&file)].map(|node| {
            let mut data = data(node);
            if version == RdbVersion::V10 {
                // It does not say when consumers were active last.
                data.values_mut().for_each(|(_, text)| text.clear());
            }
            data
        });
        assert_equal(&format!("a file of {version:?}"), &before, &after);
    }
}
