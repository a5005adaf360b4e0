//! A randomized test in which one member of a durable shard repeatedly loses and regains leadership
//! while clients send arbitrary commands.
//!
//! Only the executor is real. The test simulates the other members, and the control thread that
//! passes Raft events to the executor. It owns the log, decides which proposals are committed or
//! lost, and tells the executor about leadership changes late or not at all. The replies that
//! clients received are checked against the log.
//!
//! Each run is determined by its seed. A failure prints the seed and the most recent actions.

mod clients;

use super::Test;
use super::copies::{ActionLog, Words, assert_same_data, shown_effects, shown_line};
use super::election::{table, table_of_replica};
use crate::connection::{Close, ConnId, State};
use crate::core::RunState;
use crate::core::control::{ControlInbox, ToControl, control_queue};
use crate::core::routing::Routing;
use crate::durability::exec::AppliedBatch;
use crate::durability::large_writes::Lengths;
use crate::executor::Executor;
use crate::journal::mock_group::{Group, ME, OTHER};
use crate::journal::quorum::{GroupCell, QuorumJournal};
use crate::mailbox::ToExecutor;
use crate::migration::exec::PauseId;
use crate::requests::{ApplyEntries, Ask, EndHandOver, EndScriptOfOtherLeadership};
use bytes::Bytes;
use holdfast_engine::{ApplyState, Engine, EngineConfig, Group as CommandGroup, Rng, Type};
use holdfast_ids::{MemberId, ShardId, SlotRanges};
use holdfast_raft_log::{Committed, Leadership, LeadershipId};
use holdfast_rdb::DumpCodec;
use holdfast_resp::{parse_i64, write};
use holdfast_shard::entry::{Body, Entry, Level};
use holdfast_shard::replica::{Replica, Step};
use holdfast_slot_migration::{ShardSlots, SlotRecord};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, channel};
use tokio::sync::oneshot;

const SEEDS: u64 = 24;
/// Number of turns with random events, per seed.
const TURNS: usize = 150;
/// Number of 100 ms turns without random events that are run after the random ones. They last long
/// enough for all timeouts to expire.
const QUIET_TURNS: usize = 70;
/// Number of final short turns, in which no further timer fires.
const LAST_TURNS: usize = 15;
/// Maximum number of turns that a shutdown may take.
const ENDING_TURNS: usize = 400;
const CLIENTS: usize = 8;

/// Keys for the writes whose results the test verifies. Randomly generated commands never use them.
const REGISTER: &str = "{t}register";
const LIST: &str = "{t}list";
/// A script that idles between two writes. `ARGV[1]` is the number of idle iterations.
const WRITING: &str = "redis.call('SET', KEYS[1], ARGV[2]) \
    for i = 1, tonumber(ARGV[1]) do end \
    redis.call('RPUSH', KEYS[2], ARGV[3]) \
    return 'done'";
/// A script that idles for `ARGV[1]` iterations and then lists all keys.
const READING: &str = "for i = 1, tonumber(ARGV[1]) do end return redis.call('KEYS', '*')";

#[test]
fn replies_match_the_log_across_leadership_changes() {
    let (mut rebuilt, mut replaced) = (0, 0);
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        for _ in 0..TURNS {
            world.turn();
        }
        match seed % 4 {
            0 => world.end(),
            _ => world.come_to_rest(),
        }
        world.check_transactions();
        rebuilt += world.rebuilt;
        replaced += world.replaced;
    }
    assert!(rebuilt > 0, "nothing was lost");
    assert!(replaced > 0, "no snapshot has come");
}

/// Where a client writes a [`Mark`], a unique value by which the test traces that write.
#[derive(Clone, Copy, PartialEq)]
enum Place {
    /// A string that each mark overwrites.
    Register,
    /// A list to which marks are appended.
    List,
    /// The name of a key.
    Name,
    /// A list on which other clients may block, and from which they may move the mark elsewhere.
    Queue,
}

/// A unique value that exactly one client writes.
struct Mark {
    place: Place,
    /// Number of occurrences in the log's effects.
    times: usize,
    /// The position of this mark among all marks in the log, starting at 1.
    number: usize,
    /// Whether the client received a reply that the write was not executed.
    is_refused: bool,
}

/// The reply that a client expects.
enum Asked {
    /// The reply to an ordinary command.
    Command,
    /// `+QUEUED`.
    Queued,
    Exec,
    Discard,
    /// The result of [`WRITING`].
    Script,
    /// The value of the key [`REGISTER`]. It must not be stale: its [`Mark::number`] must be at
    /// least this.
    Register(usize),
}

struct Client {
    id: ConnId,
    /// The requests that await a reply, in order, each with the indices of the [`Mark`]s that it
    /// writes.
    asked: VecDeque<(Asked, Vec<usize>)>,
    /// Indices of the [`Mark`]s that the open transaction will write.
    queued: Vec<usize>,
    /// Whether the client has sent `READONLY`.
    reads_copies: bool,
    /// Whether the client has stopped sending.
    is_leaving: bool,
}

/// How the quorum responds while this node is leader.
#[derive(Clone, Copy, PartialEq)]
enum Quorum {
    Answers,
    /// Responses take longer than a lease.
    AnswersLate,
    IsSilent,
}

/// How far the news of a leadership change has travelled from the Raft group, through the control
/// thread, to the executor.
enum News {
    Nothing,
    /// The control thread has received it.
    Comes(Leadership),
    /// The change was sent to the executor. The receiver yields whether the executor must rebuild
    /// its data from the log.
    Told(Receiver<bool>),
    Rebuild,
}

/// The control thread's current work on the shard's data.
enum Work {
    Nothing,
    /// Entries are waiting for a script to end.
    Applies(Receiver<AppliedBatch>),
    /// The executor is discarding its data. The data that replaces it must reflect at least this
    /// many log entries.
    Drops(Receiver<Engine>, usize),
    /// Replacement data that reflects the first `upto` log entries is being loaded. Loading
    /// finishes after `steps` more control steps.
    Loads {
        upto: usize,
        steps: u64,
    },
    Installs(Receiver<Option<Engine>>),
}

/// The state that a member builds from the log alone.
struct Member {
    engine: Engine,
    replica: Replica,
}

impl Member {
    fn new(engine: Engine) -> Member {
        let mut slots = ShardSlots::new(ShardId([9; 20]));
        let all = SlotRecord::Assign {
            slots: SlotRanges::all(),
            taken: 1,
        };
        assert!(slots.apply(&all).is_ok());
        let replica = Replica::new(ME, slots).at_level(Level::NEWEST);
        Member { engine, replica }
    }

    /// Applies the next entry and returns its effects.
    fn apply(&mut self, entry: &Committed, now_ms: u64) -> Bytes {
        match self.replica.on_committed(entry) {
            Ok(Step::Nothing) => Bytes::new(),
            Ok(Step::Effects(effects)) => {
                let mut state = ApplyState::default();
                let applied = self.engine.apply(&effects, &mut state, now_ms);
                assert_eq!(applied, Ok(()), "{}", shown_effects(&effects));
                effects
            }
            Ok(Step::Unit(effects)) => {
                let mut state = ApplyState::default();
                let applied = self.engine.apply_outline(&effects, &mut state, now_ms);
                let effects = Bytes::from(effects.to_vec());
                assert_eq!(applied, Ok(()), "{}", shown_effects(&effects));
                effects
            }
            other => panic!("entry {}: {other:?}", entry.index),
        }
    }
}

struct World {
    words: Words,
    diary: ActionLog,
    t: Test,
    /// The clock that measures script time slices.
    clock: &'static AtomicU64,
    inbox: ControlInbox,
    /// This node's handle to the shard's simulated Raft group.
    group: Group,
    tables: [Arc<Routing>; 2],
    /// Index of the table that the executor currently has.
    shown_table: Option<usize>,

    /// All committed entries.
    log: Vec<Committed>,
    /// The state that results from `log`.
    copy: Member,
    term: u64,
    /// This node's current leadership (one period as leader), or `None` if the other node is
    /// leader.
    leadership: Option<LeadershipId>,
    quorum: Quorum,
    /// Number of entries that this node's group knows to be committed.
    heard: usize,
    /// Number of entries passed to the executor.
    given: usize,
    /// The last leadership state that the control thread has read from the Raft group.
    noticed: Leadership,
    news: News,
    work: Work,
    /// Whether writes are paused for a leadership transfer.
    is_failing_over: bool,
    /// Whether a shutdown is waiting for another node to become leader.
    awaits_successor: bool,

    clients: Vec<Client>,
    marks: Vec<Mark>,
    /// Number of marks in the log.
    written: usize,
    /// The highest [`Mark::number`] that any client has seen in, or successfully written to,
    /// [`REGISTER`]. Later reads must not return an older mark.
    known: usize,
    transactions: Vec<Vec<usize>>,
    /// Number of state rebuilds, and of snapshots received.
    rebuilt: usize,
    replaced: usize,
}

/// Simulation of the shard and the control thread.
impl World {
    fn new(seed: u64) -> World {
        let settings = [
            ("durability", "quorum"),
            ("durability-timeout", "1000"),
            ("cluster-enabled", "yes"),
            ("cluster-databases", "16"),
        ];
        let mut t = Test::with(false, &settings);
        let (control, inbox) = control_queue();
        t.ex.core.control = control;
        let (group, cell) = (Group::default(), GroupCell::default());
        assert!(cell.set(group.clone()).is_ok());
        let engine = t.ex.core.empty_engine(Box::new(DumpCodec::default()));
        let Member { engine, replica } = Member::new(engine);
        crate::durability::enter_shard(&mut t.ex, QuorumJournal::new(replica, cell), engine);
        t.ex.core.rng = Rng::new(seed);
        t.ex.large_writes.set_lengths(Lengths {
            write: 1 << 10,
            refer: 32,
            part: 1 << 9,
            in_flight: 4 << 10,
        });
        let config = t.ex.core.engine.config_mut();
        (config.bulk_bytes_max, config.reply_bytes_max) = (1 << 16, 1 << 16);
        let config = EngineConfig {
            cluster: true,
            hash_seed: [seed, 17],
            ..EngineConfig::default()
        };
        let noticed = group.play().leadership;
        let mut world = World {
            words: Words::new(seed),
            diary: ActionLog::new(seed),
            clock: t.slice_scripts(),
            t,
            inbox,
            group,
            tables: [table(1), table_of_replica()],
            shown_table: None,
            log: Vec::new(),
            copy: Member::new(Engine::new(config, Box::new(DumpCodec::default()))),
            term: 0,
            leadership: None,
            quorum: Quorum::Answers,
            heard: 0,
            given: 0,
            noticed,
            news: News::Nothing,
            work: Work::Nothing,
            is_failing_over: false,
            awaits_successor: false,
            clients: Vec::new(),
            marks: Vec::new(),
            written: 0,
            known: 0,
            transactions: Vec::new(),
            rebuilt: 0,
            replaced: 0,
        };
        world.begin_turn(0);
        world.elect_this_node(1);
        world.show_table();
        for i in 0..CLIENTS {
            world.connect();
            if i == 0 {
                world.clients[i].reads_copies = true;
                world.ask(i, Asked::Command, &line("READONLY"), Vec::new());
            }
        }
        world.end_turn();
        world
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.words.rng.below(bound)
    }

    fn note(&mut self, line: String) {
        self.diary.note(self.t.now.mono_ms(), line);
    }

    fn turn(&mut self) {
        let passed_ms = match self.below(100) {
            0 => 2000,
            1..5 => 100,
            _ => self.below(4),
        };
        self.begin_turn(passed_ms);
        for _ in 0..=self.below(8) {
            match self.below(10) {
                0..4 => self.act(),
                4..8 => self.control(),
                _ => self.decide(),
            }
        }
        self.end_turn();
    }

    fn begin_turn(&mut self, passed_ms: u64) {
        self.t.now.unix_us += passed_ms * 1000;
        self.t.now.mono_us += passed_ms * 1000;
        self.t.ex.begin_turn(self.t.now);
        self.answer();
    }

    fn end_turn(&mut self) {
        self.t.ex.end_turn();
        self.t.ex.take_dirty(&mut Vec::new());
        self.receive();
        while let Ok(message) = self.inbox.try_recv() {
            match message {
                ToControl::HandOver => self.awaits_successor = true,
                ToControl::Shutdown => self.t.ex.on_message(ToExecutor::Exit),
                _ => {}
            }
        }
    }

    /// Triggers a random event in the shard, independently of this node.
    fn decide(&mut self) {
        let roll = self.below(100);
        match self.leadership {
            Some(_) => match roll {
                0..4 => self.elect_other_node(),
                4 | 5 => self.elect_this_node(self.term + 1),
                // Simulate a rejected proposal. The node then drops its later proposals and starts
                // a new period as leader within the same Raft term.
                6 | 7 => self.elect_this_node(self.term),
                8..14 => {
                    let states = [Quorum::Answers, Quorum::AnswersLate, Quorum::IsSilent];
                    self.quorum = states[self.words.rng.index(states.len())];
                    self.answer();
                }
                _ if self.quorum != Quorum::IsSilent => self.commit_some(),
                _ => {}
            },
            None => match roll {
                0..8 => self.elect_this_node(self.term + 1),
                8..40 => self.write_elsewhere(),
                // Entries may arrive before the group reports the new leader.
                40..50 => self.learn(),
                50..90 => {
                    let leader = (self.words.rng.below(4) > 0).then_some(OTHER);
                    self.group.play().follow(leader, self.term);
                    self.learn();
                }
                _ => {}
            },
        }
    }

    /// Elects or re-elects this node. It serves once all previously committed entries are applied.
    fn elect_this_node(&mut self, term: u64) {
        self.note(format!("this node is elected in term {term}"));
        if self.leadership.is_some() {
            // This node is re-elected without another leader in between. Those of its proposals
            // that had reached the log are therefore committed in the new term.
            self.commit_some();
        }
        self.group.play().follow(None, term);
        self.term = term;
        self.quorum = Quorum::Answers;
        let first_index = self.append(ME, None);
        self.leadership = Some(LeadershipId { term, first_index });
        self.learn();
    }

    /// Elects the other node, which has some of this node's proposals. This node finds out only
    /// later.
    fn elect_other_node(&mut self) {
        let heard = self.heard;
        self.commit_some();
        self.heard = heard;
        self.leadership = None;
        self.term += 1;
        self.note(format!("the other node is elected in term {}", self.term));
        let mut play = self.group.play();
        // The voters elect a new leader only after the old lease has expired, so this node no
        // longer has one.
        (play.lease, play.followed) = (None, None);
        play.commits = heard as u64;
        drop(play);
        self.append(OTHER, None);
    }

    fn commit_some(&mut self) {
        let proposed = self.group.play().proposed.len();
        let some = self.words.rng.index(proposed + 1);
        self.commit(some);
    }

    /// Commits this node's first `some` proposals.
    fn commit(&mut self, some: usize) {
        let payloads: Vec<Bytes> = self.group.play().proposed.drain(..some).collect();
        for payload in payloads {
            self.append(ME, Some(payload));
        }
        self.learn();
    }

    /// Appends a committed entry to the log.
    fn append(&mut self, leader: MemberId, payload: Option<Bytes>) -> u64 {
        let entry = Committed {
            index: self.log.len() as u64,
            term: self.term,
            leader,
            payload,
        };
        // Each member has its own clock.
        let effects = self.copy.apply(&entry, self.t.now.unix_ms() / 2);
        for n in marks_in(&effects) {
            let mark = &mut self.marks[n];
            assert!(!mark.is_refused, "{n} is written, and was refused");
            if mark.times == 0 {
                self.written += 1;
                mark.number = self.written;
            }
            mark.times += 1;
            let may_spread = mark.place == Place::Queue;
            assert!(mark.times == 1 || may_spread, "{n} is written twice");
        }
        let index = entry.index;
        self.log.push(entry);
        index
    }

    /// Lets this node's group learn the commit index.
    fn learn(&mut self) {
        self.heard = self.log.len();
        self.group.play().commits = self.heard as u64;
    }

    /// Simulates the quorum's responses to this node, if it is leader.
    fn answer(&self) {
        let mut play = self.group.play();
        if let Some(leadership) = self.leadership
            && play.leadership == Leadership::Leader(leadership)
        {
            play.lease = (self.quorum == Quorum::Answers).then_some(leadership.term);
            if self.quorum != Quorum::IsSilent {
                play.answer(leadership.term);
            }
        }
    }

    /// Simulates a client write that the other node executes and acknowledges.
    fn write_elsewhere(&mut self) {
        let mut marks = Vec::new();
        let lines = match self.below(3) {
            0 => {
                let mark = self.mark(Place::Register, &mut marks);
                vec![format!("SET {REGISTER} {mark}")]
            }
            1 => {
                let mark = self.mark(Place::List, &mut marks);
                vec![format!("RPUSH {LIST} {mark}")]
            }
            _ => {
                let (key, mark) = (self.queue(), self.mark(Place::Queue, &mut marks));
                vec![format!("DEL {key}"), format!("RPUSH {key} {mark}")]
            }
        };
        let mut effects = Vec::new();
        write::command(&mut effects, &["SELECT", "0"]);
        for words in &lines {
            write::command(&mut effects, &line(words));
        }
        self.note(format!("the other node writes {}", lines.join(", ")));
        let start = self.copy.replica.position().0;
        let entry = Entry::new(start, Body::Effects(effects.into()));
        let payload = entry.encode(Level::NEWEST).expect("a level in force");
        self.append(OTHER, Some(payload));
        marks.into_iter().for_each(|n| self.tell(n, Some(true)));
    }

    /// Performs one random step of the control thread.
    fn control(&mut self) {
        match self.below(20) {
            0..5 => self.notify_leadership(),
            5..8 => self.open_leadership(),
            8 | 9 => self.show_table(),
            10 => self.hand_over(),
            // Exceed `busy-reply-threshold`.
            11 if self.t.ex.scripts.is_paused() => {
                self.clock.fetch_add(6_000_000_000, Ordering::Relaxed);
            }
            12 if self.awaits_successor => self.end_hand_over(),
            _ => self.work(),
        }
    }

    /// Runs `f` on the executor once no script is running.
    fn run<T: Send + 'static>(
        &mut self,
        f: impl FnOnce(&mut Executor) -> T + Send + 'static,
    ) -> Receiver<T> {
        let (tell, answer) = channel();
        let task = move |ex: &mut Executor| {
            // The receiver may have been dropped.
            let _ = tell.send(f(ex));
        };
        self.t.ex.on_message(ToExecutor::Visit(Box::new(task)));
        answer
    }

    /// Runs a request on the executor immediately, even during a script.
    fn do_now<A: Ask>(&mut self, ask: A) -> A::Answer {
        let (tell, mut told) = oneshot::channel();
        let request = Box::new(ask.request(Some(tell)));
        let now = true;
        self.t.ex.on_message(ToExecutor::Request { request, now });
        told.try_recv().expect("it waits for no script")
    }

    fn group_cell(&self) -> GroupCell {
        let journal = self.t.ex.quorum();
        journal.expect("a durable shard").group_cell()
    }

    /// Updates the routing table to point to the current leader.
    fn show_table(&mut self) {
        let table = usize::from(self.leadership.is_none());
        if self.shown_table != Some(table) {
            self.note(format!("the bus names node {}", table + 1));
            self.shown_table = Some(table);
            let table = self.tables[table].clone();
            self.t.ex.on_message(ToExecutor::Routing(table));
        }
    }

    /// Starts or ends the write pause of a leadership transfer, which may fail.
    fn hand_over(&mut self) {
        self.is_failing_over = !self.is_failing_over;
        if self.is_failing_over {
            self.note("writes wait".into());
            self.run(|ex| crate::migration::pause_slots(ex, PauseId::HandOver, &SlotRanges::all()));
            return;
        }
        if self.leadership.is_some() && self.below(2) == 0 {
            self.give_leadership_away();
        }
        self.note("writes wait no longer".into());
        self.run(|ex| crate::migration::resume_slots(ex, PauseId::HandOver));
    }

    /// Transfers leadership to the other node, after committing all of this node's proposals.
    fn give_leadership_away(&mut self) {
        let proposed = self.group.play().proposed.len();
        self.commit(proposed);
        self.elect_other_node();
    }

    /// Completes the leadership transfer of a shutdown, so that the process can exit.
    fn end_hand_over(&mut self) {
        self.awaits_successor = false;
        if self.leadership.is_some() {
            self.give_leadership_away();
        }
        self.do_now(EndHandOver());
    }

    /// Lets this node serve as leader once all entries from before its election are applied.
    fn open_leadership(&mut self) {
        let Some(id) = self.leadership else {
            return;
        };
        let is_applied = self.given as u64 > id.first_index && matches!(self.work, Work::Nothing);
        let leadership = Leadership::Leader(id);
        if is_applied && self.group.play().leadership != leadership {
            self.note(format!("this node may serve in term {}", id.term));
            self.group.play().leadership = leadership;
            self.answer();
        }
    }

    /// Performs the next step of telling the executor about the Raft group's current leadership
    /// state. That state may be outdated by the time the executor receives it.
    fn notify_leadership(&mut self) {
        self.news = match std::mem::replace(&mut self.news, News::Nothing) {
            News::Nothing => {
                let leadership = self.group.play().leadership;
                if leadership == self.noticed {
                    return;
                }
                self.noticed = leadership;
                let group = self.group_cell();
                self.do_now(EndScriptOfOtherLeadership(group, leadership));
                News::Comes(leadership)
            }
            News::Comes(leadership) => {
                self.note(format!("the executor is told of {leadership:?}"));
                News::Told(self.run(move |ex| crate::durability::take_leadership(ex, leadership)))
            }
            News::Told(answer) => match answer.try_recv() {
                // Sometimes skip the rebuild and elect the other node instead. This simulates a
                // node that hands leadership to a member whose data is already in memory.
                Ok(true) if self.leadership.is_some() && self.below(4) == 0 => {
                    self.elect_other_node();
                    News::Nothing
                }
                Ok(true) => News::Rebuild,
                Ok(false) => News::Nothing,
                Err(_) => News::Told(answer),
            },
            News::Rebuild => match self.is_rebuilt() {
                true => News::Nothing,
                false => News::Rebuild,
            },
        };
    }

    /// Returns whether the executor's in-memory data is known to match the log. If it is not,
    /// starts rebuilding the data from the log. Returns `false` without doing anything while other
    /// work or a script is in progress.
    fn is_rebuilt(&mut self) -> bool {
        if !matches!(self.work, Work::Nothing) || self.t.ex.scripts.is_paused() {
            return false;
        }
        let is_trusted = self.t.ex.core.shard.journal.is_trusted();
        if !is_trusted {
            let last = self
                .t
                .ex
                .quorum()
                .and_then(|it| it.replica().last_applied());
            self.drop_data(last.map_or(0, |last| last.index as usize + 1));
        }
        is_trusted
    }

    fn drop_data(&mut self, end: usize) {
        self.note(format!("memory is built anew from {end} entries or more"));
        self.rebuilt += 1;
        let empty = self.t.ex.core.empty_engine(Box::new(DumpCodec::default()));
        self.work = Work::Drops(
            self.run(move |ex| crate::durability::drop_state(ex, empty)),
            end,
        );
    }

    fn work(&mut self) {
        self.work = match std::mem::replace(&mut self.work, Work::Nothing) {
            Work::Nothing => return self.give_entries(),
            Work::Applies(answer) => match answer.try_recv() {
                Ok(done) => return self.conclude(done),
                Err(_) => Work::Applies(answer),
            },
            Work::Drops(old, end) => match old.try_recv() {
                Ok(_) => {
                    // A newer snapshot may have arrived from the other leader.
                    let more = match self.leadership.is_none() && self.below(4) == 0 {
                        true => self.words.rng.index(self.heard - end + 1),
                        false => 0,
                    };
                    Work::Loads {
                        upto: end + more,
                        steps: self.below(6),
                    }
                }
                Err(_) => Work::Drops(old, end),
            },
            Work::Loads { upto, steps: 0 } => {
                let engine = self.t.ex.core.empty_engine(Box::new(DumpCodec::default()));
                let mut member = Member::new(engine);
                for entry in &self.log[..upto] {
                    member.apply(entry, self.t.now.unix_ms());
                }
                self.note(format!("memory is replaced by {upto} entries"));
                self.given = upto;
                let Member { engine, replica } = member;
                Work::Installs(
                    self.run(move |ex| crate::durability::install_state(ex, engine, replica)),
                )
            }
            Work::Loads { upto, steps } => Work::Loads {
                upto,
                steps: steps - 1,
            },
            Work::Installs(old) => match old.try_recv() {
                Ok(_) => Work::Nothing,
                Err(_) => Work::Installs(old),
            },
        };
    }

    /// Passes the next entries to the executor, or a snapshot instead.
    fn give_entries(&mut self) {
        let behind = self.heard - self.given;
        let is_replica_link = matches!(self.group.play().leadership, Leadership::Follower { .. });
        if self.leadership.is_none() && is_replica_link && behind > 0 && self.below(3) == 0 {
            self.replaced += 1;
            self.work = Work::Loads {
                upto: self.given + 1 + self.words.rng.index(behind),
                steps: self.below(3),
            };
            return;
        }
        let end = self.given + self.words.rng.index(behind + 1);
        let batch: VecDeque<Committed> = self.log[self.given..end].iter().cloned().collect();
        if batch.is_empty() {
            return;
        }
        self.note(format!("entries {} to {}", self.given, end - 1));
        self.given = end;
        let (group, entries) = (self.group_cell(), Box::new(move || batch));
        let applied = self.do_now(ApplyEntries(group, entries, None));
        match applied.expect("it is in this shard") {
            Ok(done) => self.conclude(done),
            Err(batch) => {
                self.work = Work::Applies(
                    self.run(move |ex| crate::durability::apply_committed(ex, batch)),
                );
            }
        }
    }

    fn conclude(&mut self, done: AppliedBatch) {
        assert!(done.fault.is_none(), "{:?}", done.fault);
        if let Some(first) = done.rest.front() {
            self.drop_data(first.index as usize);
        }
    }
}

fn line(words: &str) -> Vec<Vec<u8>> {
    words.split(' ').map(|word| word.into()).collect()
}

fn shown_id(id: ConnId) -> String {
    format!("client {}.{}", id.index, id.serial)
}

/// Returns the indices of the marks (unique test values of the form `~NNNNNN~`) that occur in
/// logged commands or in a reply.
fn marks_in(bytes: &[u8]) -> Vec<usize> {
    if !bytes.contains(&b'~') {
        return Vec::new();
    }
    let words = bytes.split(|byte| *byte == b'~');
    let words = words.filter(|word| word.len() == 6 && word.iter().all(u8::is_ascii_digit));
    let numbers = words.filter_map(|word| std::str::from_utf8(word).ok()?.parse().ok());
    numbers.collect()
}
