//! A randomized test in which concurrent clients send arbitrary commands to the leader of a durable
//! shard. Another member applies each log entry, and must end up with the same data.
//!
//! Each run is determined by its seed. A failure prints the seed and the most recent actions.

pub(super) use holdfast_fixtures::diary::{ActionLog, shown_line};

use super::Test;
use super::large_write::{UnitJournal, journal};
use crate::connection::ConnId;
use crate::durability::large_writes::Lengths;
use crate::executor::Executor;
use crate::journal::AnyJournal;
use holdfast_engine::{ApplyState, Engine, EngineConfig, Group, Rng, key_slot};
use holdfast_fixtures::Node;
use holdfast_fixtures::calls::Calls;
use holdfast_fixtures::diary::shown;
use holdfast_fixtures::held::held;
use holdfast_fixtures::rare::Rare;
use holdfast_ids::ShardRole;
use holdfast_rdb::DumpCodec;
use holdfast_resp::write;

const SEEDS: u64 = 8;
/// Number of turns per seed.
const TURNS: usize = 700;
/// Number of turns between comparisons of the two members.
const COMPARED_EVERY: usize = 20;
const CLIENTS: usize = 8;

/// A script that calls the commands in `ARGV`, each preceded by its argument count. `ARGV[1]` is
/// the number of idle loop iterations after each command.
const SCRIPT: &str = "local at = 2 \
    while ARGV[at] do \
        local last = at + tonumber(ARGV[at]) \
        redis.pcall(unpack(ARGV, at + 1, last)) \
        for i = 1, tonumber(ARGV[1]) do end \
        at = last + 1 \
    end";

const LIBRARY: &str = "#!lua name=l\n\
    redis.register_function('f', function() return redis.call('incr', '{t}a') end)";

#[test]
fn a_member_that_applies_the_log_has_the_same_data() {
    let mut served = 0;
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        for turn in 1..=TURNS {
            world.turn();
            if turn % COMPARED_EVERY == 0 {
                world.compare();
            }
        }
        world.compare();
        served += world.served;
    }
    // At least one run must include a large write (one that is logged in several parts) that
    // unblocks a client. This is the only case in which a log entry both refers to separately
    // logged arguments and contains the effects of two commands.
    assert!(served > 0, "nobody was served behind a large write");
}

/// Runs commands on a primary, applies their effects to a copy as separate log entries, and
/// compares the replies to `queries` after each.
fn check_copy(lines: impl IntoIterator<Item = impl AsRef<str>>, queries: &[&str]) -> Node {
    let [mut primary, mut copy] = [1, 2].map(|seed| Node::new(false, seed));
    for line in lines {
        let line = line.as_ref();
        primary.now_ms += 10;
        copy.now_ms += 10;
        primary.run(line);
        let (effects, state) = (primary.fx.take_bytes(), &mut ApplyState::default());
        copy.engine.apply(&effects, state, copy.now_ms).unwrap();
        for query in queries {
            assert_eq!(primary.run(query), copy.run(query), "{query} after {line}");
        }
    }
    primary
}

#[test]
fn a_copy_has_the_same_consumers_and_deliveries() {
    let polls = [
        "XREADGROUP GROUP g a STREAMS s >",
        "XREADGROUP GROUP g b STREAMS s 0",
        "XREADGROUP GROUP g c NOACK STREAMS s >",
        "XREADGROUP GROUP g d CLAIM 9999 STREAMS s >",
        "XCLAIM s g e 9999 1",
        "XAUTOCLAIM s g f 9999 0",
    ];
    let deliveries = [
        "XADD s 1 f v",
        "XADD s 2 f v",
        "XGROUP CREATE s g 0",
        "XREADGROUP GROUP g busy STREAMS s >",
        "XREADGROUP GROUP g busy STREAMS s 0",
        "XDEL s 2",
        "XREADGROUP GROUP g busy STREAMS s 0",
    ];
    let queries = ["XINFO GROUPS s", "XPENDING s g - + 9"];
    let mut primary = check_copy(deliveries.iter().chain(&polls), &queries);
    for poll in polls {
        primary.run(poll);
        assert!(primary.fx.is_empty(), "{poll}");
    }
}

#[test]
fn a_copy_of_a_vector_set_has_the_same_graph() {
    let lines = (0..100).map(|n| format!("VADD v VALUES 2 50 {n} e{n} M 4"));
    check_copy(lines, &["VINFO v", "VLINKS v e0"]);
}

#[test]
fn a_copy_of_a_downsampled_series_has_the_same_chunks() {
    let lines = [
        "TS.CREATE t",
        "TS.CREATE d CHUNK_SIZE 48 ENCODING UNCOMPRESSED",
        "TS.CREATERULE t d AGGREGATION sum 10",
        "TS.ADD t 145 1",
        "TS.ADD d 140 1",
        "TS.MADD t 101 1 t 83 1 t 66 1",
        // This recomputes the bucket at 100, and then reopens it.
        "TS.DEL t 103 181",
    ];
    check_copy(lines, &["TS.INFO d DEBUG"]);
}

struct World {
    words: Words,
    diary: ActionLog,
    t: Test,
    /// The other member's data.
    copy: Engine,
    clients: Vec<ConnId>,
    /// Number of large writes that unblocked a waiting client.
    served: usize,
}

impl World {
    fn new(seed: u64) -> World {
        let settings = [("durability", "quorum"), ("durability-timeout", "1000")];
        let mut t = Test::with(false, &settings);
        t.ex.set_journal(AnyJournal::Mock(Box::<UnitJournal>::default()));
        t.ex.on_role(ShardRole::Primary, 1);
        t.ex.core.rng = Rng::new(seed);
        t.slice_scripts();
        t.ex.large_writes.set_lengths(Lengths {
            write: 1 << 10,
            refer: 32,
            part: 1 << 9,
            in_flight: 4 << 10,
        });
        // Without these limits, random commands could exhaust the machine's memory.
        let config = t.ex.core.engine.config_mut();
        (config.bulk_bytes_max, config.reply_bytes_max) = (1 << 16, 1 << 16);
        let clients = (0..CLIENTS).map(|_| t.connect()).collect();
        let config = EngineConfig {
            hash_seed: [seed, 17],
            ..EngineConfig::default()
        };
        World {
            words: Words::new(seed),
            diary: ActionLog::new(seed),
            t,
            copy: Engine::new(config, Box::new(DumpCodec::default())),
            clients,
            served: 0,
        }
    }

    fn turn(&mut self) {
        let passed_ms = match self.words.rng.below(100) {
            0 => 2000,
            1..5 => 100,
            _ => self.words.rng.below(4),
        };
        self.t.now.unix_us += passed_ms * 1000;
        self.t.now.mono_us += passed_ms * 1000;
        self.t.ex.begin_turn(self.t.now);
        if self.words.rng.below(2) == 0 {
            self.commit();
        }
        for _ in 0..=self.words.rng.below(4) {
            self.act();
        }
        // While an entry is in flight, the effects of several turns are batched.
        journal(&mut self.t).in_flight = self.words.rng.index(2);
        self.t.ex.end_turn();
        self.follow();
        self.receive();
    }

    /// Commits all log entries, and a random number of the pending parts of writes that are too
    /// large for one entry. As in a real shard, no parts are committed while a script is running.
    fn commit(&mut self) {
        self.t.commit_all();
        if self.t.ex.scripts.is_paused() {
            return;
        }
        let proposed = &mut journal(&mut self.t).proposed;
        let some = self.words.rng.index(proposed.len() + 1);
        let parts: Vec<(u64, usize)> = proposed.drain(..some).collect();
        if !parts.is_empty() {
            self.note(format!("{some} parts are committed"));
            crate::durability::on_parts_logged(&mut self.t.ex, &parts);
        }
    }

    /// Makes a random client send a command, unless it is blocked.
    fn act(&mut self) {
        let i = self.words.rng.index(CLIENTS);
        let id = self.clients[i];
        let c = &self.t.ex.core.conns[id];
        let (is_ready, in_multi) = (c.is_ready(), c.transaction.is_open());
        if !is_ready {
            // Occasionally disconnect a blocked client, because some would otherwise block forever.
            if self.words.rng.below(10) == 0 {
                self.note(format!("client {i} hangs up"));
                self.t.ex.on_closed(id);
                self.clients[i] = self.t.connect();
            }
            return;
        }
        if !self.t.ex.takes_input() {
            return;
        }
        let words = match self.words.rng.below(20) {
            0..4 if in_multi => vec![b"EXEC".to_vec()],
            4 if in_multi => vec![b"DISCARD".to_vec()],
            5 => self.words.script(),
            _ => self.words.command(),
        };
        self.send(i, &words);
    }
}

pub(crate) struct Words {
    pub rng: Rng,
    calls: Calls,
    rare: Rare,
}

impl Words {
    pub fn new(seed: u64) -> Words {
        Words {
            rng: Rng::new(seed),
            calls: Calls::new(),
            rare: Rare::default(),
        }
    }

    pub fn script(&mut self) -> Vec<Vec<u8>> {
        let steps = 1500 * self.rng.below(3);
        let mut words = vec![b"EVAL".to_vec(), SCRIPT.into(), b"0".to_vec()];
        words.push(steps.to_string().into_bytes());
        for _ in 0..=self.rng.below(4) {
            let command = self.command();
            words.push(command.len().to_string().into_bytes());
            words.extend(command);
        }
        words
    }

    pub fn command(&mut self) -> Vec<Vec<u8>> {
        match self.rng.below(8) {
            0..4 => return self.sensible_command(),
            4 => return self.rare.draw(&mut self.rng),
            _ => {}
        }
        loop {
            let mut words = self.calls.draw(&mut self.rng);
            // `PFSELFTEST` is slow and changes nothing.
            if words[0] == b"pfselftest" {
                continue;
            }
            let last = words.len() - 1;
            if last > 0 && self.rng.below(4) == 0 {
                let at = match self.rng.below(2) {
                    0 => last,
                    _ => 1 + self.rng.index(last),
                };
                words[at] = self.word();
            }
            return words;
        }
    }

    /// Returns a command from a fixed list of templates. These are needed because fully random
    /// commands rarely block or unblock a client, or change much data.
    fn sensible_command(&mut self) -> Vec<Vec<u8>> {
        let rng = &mut self.rng;
        let mut key = |group: Group| format!("{{t}}{}{}", group as u8, rng.below(2));
        let (l, m) = (key(Group::List), key(Group::List));
        let (s, z, h) = (key(Group::Stream), key(Group::SortedSet), key(Group::Hash));
        let n = rng.below(3);
        let line = match rng.below(50) {
            0..7 => format!("XREADGROUP GROUP g c{n} BLOCK 0 STREAMS {s} >"),
            7 => format!("XREADGROUP GROUP h c{n} NOACK BLOCK 0 STREAMS {s} >"),
            8 => format!("XREAD BLOCK 0 STREAMS {s} $"),
            9..13 => format!("XGROUP CREATE {s} g $ MKSTREAM"),
            13 => format!("XGROUP CREATE {s} h 0 MKSTREAM"),
            14..21 => format!("XADD {s} * f WORD"),
            21 => format!("XADD {s} MAXLEN 9 * f WORD g WORD"),
            22 => format!("BLPOP {l} {m} 0"),
            23 => format!("BLMOVE {l} {m} LEFT RIGHT 0"),
            24 => format!("BLMPOP 0 2 {l} {m} RIGHT COUNT 2"),
            25..28 => format!("RPUSH {l} a WORD"),
            28 => format!("BZMPOP 0 1 {z} MAX COUNT 2"),
            29 => format!("ZADD {z} 1 a 2 WORD"),
            30 => format!("HSET {h} f WORD g w"),
            31 => format!("HPEXPIRE {h} 50 FIELDS 1 f"),
            32 => format!("PEXPIRE {l} 50"),
            33 => "SET {t}a WORD PX 50".into(),
            34 => format!("MOVE {l} {n}"),
            35 => format!("COPY {l} {m} DB {n} REPLACE"),
            36 => format!("SWAPDB 0 {n}"),
            // Keep most clients in database 0, so that they interact.
            37 | 38 => format!("SELECT {}", n / 2),
            39..43 => "MULTI".into(),
            43 => format!("WATCH {l} {s}"),
            44 => "CLIENT PAUSE 20 WRITE".into(),
            45 => "CLIENT PAUSE 5 ALL".into(),
            46 => "CLIENT UNPAUSE".into(),
            47 => "FUNCTION LOAD REPLACE LIBRARY".into(),
            48 => "FCALL f 0".into(),
            _ => ["FLUSHALL", "FLUSHDB", "FUNCTION FLUSH", "PING"][rng.index(4)].into(),
        };
        let words = line.split(' ').map(|word| match word {
            "WORD" => self.word(),
            "LIBRARY" => LIBRARY.into(),
            word => word.into(),
        });
        words.collect()
    }

    /// Returns an argument of random length. The lengths cover the thresholds above which an
    /// argument is logged by reference instead of copied, and above which it is split across log
    /// entries. The longest arguments are also received into a dedicated buffer, which can become
    /// the stored value without a copy.
    pub fn word(&mut self) -> Vec<u8> {
        const LENGTHS: [usize; 8] = [1, 31, 32, 100, 600, 1100, 1500, 3000];
        let len = match self.rng.below(40) {
            0 => 40_000,
            _ => LENGTHS[self.rng.index(LENGTHS.len())],
        };
        vec![b'a' + self.rng.below(26) as u8; len]
    }

    /// Sends a command as client `id`.
    pub fn send(&mut self, ex: &mut Executor, id: ConnId, words: &[Vec<u8>]) {
        let mut bytes = Vec::new();
        write::command(&mut bytes, words);
        // Split the input, because an argument that arrives in one read gets no buffer of its own.
        let (first, rest) = bytes.split_at(1 + self.rng.index(bytes.len() - 1));
        ex.on_bytes(id, first);
        ex.on_bytes(id, rest);
    }

    /// Records the stream entry ids in a reply, so that later commands can refer to existing
    /// entries.
    pub fn note_told(&mut self, told: &str) {
        for line in told.lines().filter(|line| is_entry(line)) {
            self.calls.note_id(line.as_bytes());
            self.rare.note_id(line.as_bytes());
        }
    }
}

impl World {
    fn send(&mut self, i: usize, words: &[Vec<u8>]) {
        self.note(format!("client {i}: {}", shown_line(words)));
        self.words.send(&mut self.t.ex, self.clients[i], words);
    }

    fn note(&mut self, line: String) {
        self.diary.note(self.t.now.mono_ms(), line);
    }

    /// Applies the logged entries on the other member.
    fn follow(&mut self) {
        for (effects, repeated) in std::mem::take(&mut journal(&mut self.t).entries) {
            let told = || shown_effects(&effects);
            assert_eq!(Engine::check_effects(&effects), Ok(()), "{}", told());
            // Each member has its own clock.
            let now_ms = self.t.now.unix_ms() / 2;
            let mut state = ApplyState::default();
            let applied = self.copy.apply(&effects, &mut state, now_ms);
            assert_eq!(applied, Ok(()), "{}", told());
            // Count large writes that unblocked a client. An entry that starts with `SELECT`
            // instead of `MULTI` comes from a single command, not a transaction. If it also
            // contains an `XCLAIM`, that is the effect of a blocked `XREADGROUP` which the command
            // unblocked.
            let begins_alone = effects.starts_with(b"*2\r\n$6\r\nSELECT\r\n");
            if begins_alone && repeated < effects.len() {
                let mut words = effects.windows(6);
                self.served += usize::from(words.any(|word| word == b"XCLAIM"));
            }
        }
    }

    fn receive(&mut self) {
        for id in &self.clients {
            self.words.note_told(&self.t.read(*id));
        }
    }

    fn compare(&mut self) {
        // After this, everything executed so far is in the log.
        self.t.finish_scripts();
        self.t.ex.flush_effects();
        self.follow();
        assert_same_data(&self.t.ex.core.engine, &self.copy);
    }
}

pub(crate) fn assert_same_data(leader: &Engine, copy: &Engine) {
    let slot = key_slot(b"{t}");
    for db in 0..leader.databases_len() as u16 {
        for key in leader.all_slot_keys(db, slot, usize::MAX) {
            let (ours, theirs) = (held(leader, db, &key), held(copy, db, &key));
            assert_eq!(ours, theirs, "{} in database {db}", shown(&key));
        }
    }
    // The digests also cover extra keys on the other member, and keys in other slots.
    assert!(leader.digest() == copy.digest(), "other data");
    assert!(leader.catalog.iter().eq(copy.catalog.iter()));
}

/// Returns whether a line is a stream entry id.
fn is_entry(line: &str) -> bool {
    let is_number = |part: &str| part.parse::<u64>().is_ok();
    let parts = line.split_once('-');
    parts.is_some_and(|(ms, number)| is_number(ms) && is_number(number))
}

/// Formats effects for display, omitting the middle of long ones.
pub(crate) fn shown_effects(effects: &[u8]) -> String {
    const ENDS: usize = 1000;
    match effects.len() {
        0..=2000 => effects.escape_ascii().to_string(),
        len => {
            let (begin, end) = (&effects[..ENDS], &effects[len - ENDS..]);
            format!("{} ... {}", begin.escape_ascii(), end.escape_ascii())
        }
    }
}
