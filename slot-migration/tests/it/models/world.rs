//! The model's state and driver: the logs, the keys, the links and the requests of two shards.

mod actions;

use holdfast_slot_migration::{Action, JobOutcome, LinkMessage, SlotEpochs, SlotRecord};

use super::primary::{Event, JobEvent, Primary, Side, Timer, job_id, job_number};
use super::{Bounds, Rule};

/// A set of keys, one per bit. Each write adds a new key.
pub type Keys = u8;
/// The key that exists from the start.
pub const FIRST_KEY: Keys = 1;

#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub enum Entry {
    Write(Keys),
    Import(Keys),
    Record(&'static SlotRecord),
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub struct Shard {
    pub primary: &'static Primary,
    /// The previous primary, if it still answers requests.
    deposed: Option<&'static Primary>,
    pub uncommitted: Vec<Entry>,
    /// The committed keys of the slot.
    pub keys: Keys,
}

#[derive(Clone, Copy, Debug, PartialEq, Hash)]
enum Item {
    Establish(&'static SlotEpochs),
    Established(bool),
    Data(Keys),
    Message(LinkMessage),
}

/// An open end of a link.
#[derive(Clone, Debug, Default, PartialEq, Hash)]
struct End {
    incoming: Vec<Item>,
    /// The number of data items that this end has sent or executed.
    position: u64,
    is_cut: bool,
    is_snapshotting: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Hash)]
enum Pause {
    Expiring,
    /// `HandOff` is proposed.
    Deciding,
}

#[derive(Clone, Debug, Default, PartialEq, Hash)]
pub struct Job {
    pub source: usize,
    ends: [Option<End>; 2],
    pause: Option<Pause>,
}

#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub enum Stage {
    Sent,
    /// The sender has given up, but the request can still arrive.
    Late,
    Received,
    Answered(Option<JobOutcome>),
}

/// A request from one side of a job to the other shard.
#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub struct Call {
    job: usize,
    pub from: Side,
    pub stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Step {
    Start {
        shard: usize,
    },
    Write {
        shard: usize,
    },
    Commit {
        shard: usize,
    },
    EndSnapshot {
        job: usize,
    },
    /// Reads the next item of a link, or its end.
    Receive {
        job: usize,
        side: Side,
    },
    Retry {
        job: usize,
        side: Side,
    },
    Deliver(Call),
    Lose(Call),
    Fault(Fault),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    /// The new primary has only the first `kept` uncommitted entries.
    Failover {
        shard: usize,
        kept: usize,
    },
    Cancel {
        shard: usize,
    },
    CutLink {
        job: usize,
    },
    ExpirePause {
        job: usize,
    },
    Timeout {
        job: usize,
        side: Side,
    },
    FailCall(Call),
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub struct World {
    removed: Option<Rule>,
    pub left: Bounds,
    pub shards: [Shard; 2],
    pub jobs: Vec<Job>,
    pub calls: Vec<Call>,
    /// The keys of all committed client writes.
    pub written: Keys,
}

impl World {
    pub fn new(left: Bounds, removed: Option<Rule>) -> World {
        let shard = |number, keys| Shard {
            primary: Primary::first(number),
            deposed: None,
            uncommitted: Vec::new(),
            keys,
        };
        World {
            removed,
            left,
            shards: [shard(0, FIRST_KEY), shard(1, 0)],
            jobs: Vec::new(),
            calls: Vec::new(),
            written: FIRST_KEY,
        }
    }

    fn follows(&self, rule: Rule) -> bool {
        self.removed != Some(rule)
    }

    fn shard_of(&self, job: usize, side: Side) -> usize {
        self.jobs[job].source ^ side as usize
    }

    fn end(&mut self, job: usize, side: Side) -> &mut Option<End> {
        &mut self.jobs[job].ends[side as usize]
    }

    pub fn accepts_writes(&self, shard: usize) -> bool {
        let pauses = |job: &Job| job.source == shard && job.pause.is_some();
        self.shards[shard].primary.is_owner
            && !(self.follows(Rule::Pause) && self.jobs.iter().any(pauses))
    }

    /// Returns whether only a client or a fault can change the state.
    pub fn is_quiescent(&self) -> bool {
        if self.shards.iter().any(|it| !it.uncommitted.is_empty()) {
            return false;
        }
        let mut steps = Vec::new();
        self.steps(&mut steps);
        let is_external =
            |it| matches!(it, Step::Start { .. } | Step::Write { .. } | Step::Fault(_));
        steps.into_iter().all(is_external)
    }

    pub fn steps(&self, steps: &mut Vec<Step>) {
        let mut add = |is_enabled: bool, step| {
            if is_enabled && (self.left.faults > 0 || !matches!(step, Step::Fault(_))) {
                steps.push(step);
            }
        };
        for (shard, it) in self.shards.iter().enumerate() {
            let can_start = it.primary.is_owner && !it.primary.is_exporting;
            add(self.left.jobs > 0 && can_start, Step::Start { shard });
            add(
                self.left.writes > 0 && self.accepts_writes(shard),
                Step::Write { shard },
            );
            add(!it.uncommitted.is_empty(), Step::Commit { shard });
            add(
                it.primary.is_exporting,
                Step::Fault(Fault::Cancel { shard }),
            );
            for kept in 0..=it.uncommitted.len() {
                add(true, Step::Fault(Fault::Failover { shard, kept }));
            }
            for &(job, side, timer) in &it.primary.timers {
                match timer {
                    Timer::Retry => add(true, Step::Retry { job, side }),
                    Timer::Timeout => add(true, Step::Fault(Fault::Timeout { job, side })),
                }
            }
        }
        for (job, it) in self.jobs.iter().enumerate() {
            let mut is_connected = false;
            for &side in &Side::BOTH {
                if let Some(end) = &it.ends[side as usize] {
                    let is_over = end.is_cut || it.ends[side.peer() as usize].is_none();
                    add(
                        is_over || !end.incoming.is_empty(),
                        Step::Receive { job, side },
                    );
                    add(end.is_snapshotting, Step::EndSnapshot { job });
                    is_connected |= !end.is_cut;
                }
            }
            add(is_connected, Step::Fault(Fault::CutLink { job }));
            add(
                it.pause == Some(Pause::Expiring),
                Step::Fault(Fault::ExpirePause { job }),
            );
        }
        for &call in &self.calls {
            add(call.stage != Stage::Received, Step::Deliver(call));
            add(call.stage == Stage::Late, Step::Lose(call));
            add(
                call.stage != Stage::Late,
                Step::Fault(Fault::FailCall(call)),
            );
        }
    }

    pub fn take(&mut self, step: Step) {
        match step {
            Step::Start { shard } => {
                self.left.jobs -= 1;
                self.jobs.push(Job {
                    source: shard,
                    ..Job::default()
                });
                self.handle(shard, Event::Start(self.jobs.len() - 1));
            }
            Step::Write { shard } => self.write(shard),
            Step::Commit { shard } => {
                let actions = self.commit(shard);
                self.perform(shard, actions);
            }
            Step::EndSnapshot { job } => {
                self.end(job, Side::Source)
                    .as_mut()
                    .unwrap()
                    .is_snapshotting = false;
                self.notify(job, Side::Source, JobEvent::SnapshotEnded);
            }
            Step::Receive { job, side } => self.receive(job, side),
            Step::Retry { job, side } => self.notify(job, side, JobEvent::Timer),
            Step::Deliver(call) => self.deliver(call),
            Step::Lose(call) => self.remove(call),
            Step::Fault(fault) => self.inject(fault),
        }
        self.calls.sort_by_key(|it| (it.job, it.from));
    }

    fn inject(&mut self, fault: Fault) {
        self.left.faults -= 1;
        match fault {
            Fault::Failover { shard, kept } => self.fail_over(shard, kept),
            Fault::Cancel { shard } => self.handle(shard, Event::Cancel),
            Fault::CutLink { job } => {
                for end in self.jobs[job].ends.iter_mut().flatten() {
                    end.incoming.clear();
                    end.is_cut = true;
                }
            }
            Fault::ExpirePause { job } => self.jobs[job].pause = None,
            Fault::Timeout { job, side } => self.notify(job, side, JobEvent::Timer),
            Fault::FailCall(call) => {
                self.abandon(call);
                self.notify(call.job, call.from, JobEvent::Answer(None));
            }
        }
    }

    fn write(&mut self, shard: usize) {
        let key = FIRST_KEY << self.left.writes;
        self.left.writes -= 1;
        self.shards[shard].uncommitted.push(Entry::Write(key));
        for job in 0..self.jobs.len() {
            let has_begun = matches!(self.end(job, Side::Source), Some(end) if end.position > 0);
            if has_begun && self.jobs[job].source == shard && self.follows(Rule::Capture) {
                self.stream(job, key);
            }
        }
    }

    fn commit(&mut self, shard: usize) -> &'static [Action] {
        let it = &mut self.shards[shard];
        match it.uncommitted.remove(0) {
            Entry::Write(keys) => {
                it.keys |= keys;
                self.written |= keys;
            }
            Entry::Import(keys) => it.keys |= keys,
            Entry::Record(record) => {
                let response = it.primary.on(Event::Record(record));
                it.primary = response.next;
                if response.drops_keys {
                    it.keys = 0;
                    if let SlotRecord::HandOff { job } = record {
                        self.jobs[job_number(*job)].pause = None;
                    }
                }
                return &response.actions;
            }
        }
        &[]
    }

    fn fail_over(&mut self, shard: usize, kept: usize) {
        if !self.follows(Rule::Lease) {
            self.shards[shard].deposed = Some(self.shards[shard].primary);
        }
        for _ in 0..kept {
            self.commit(shard);
        }
        self.shards[shard].uncommitted.clear();
        for job in &mut self.jobs {
            job.ends[job.source ^ shard] = None;
            job.pause = job.pause.filter(|_| job.source != shard);
        }
        for call in self.calls.clone() {
            if self.shard_of(call.job, call.from) == shard {
                self.abandon(call);
            } else if call.stage == Stage::Received {
                self.remove(call);
                self.call(call.job, call.from, Stage::Answered(None));
            }
        }
        let response = self.shards[shard].primary.on(Event::Elected);
        self.shards[shard].primary = response.next;
        if self.follows(Rule::Resume) {
            self.perform(shard, &response.actions);
        }
    }

    fn send(&mut self, job: usize, to: Side, item: Item) {
        if let Some(end) = self.end(job, to).as_mut().filter(|it| !it.is_cut) {
            end.incoming.push(item);
        }
    }

    fn stream(&mut self, job: usize, keys: Keys) {
        self.end(job, Side::Source).as_mut().unwrap().position += 1;
        self.send(job, Side::Target, Item::Data(keys));
    }

    fn receive(&mut self, job: usize, side: Side) {
        let shard = self.shard_of(job, side);
        let end = self.end(job, side).as_mut().unwrap();
        if end.incoming.is_empty() {
            *self.end(job, side) = None;
            return self.notify(job, side, JobEvent::LinkDown);
        }
        let position = end.position;
        match end.incoming.remove(0) {
            Item::Establish(epochs) => self.handle(shard, Event::Establish(job, epochs)),
            Item::Established(is_ok) => self.notify(job, side, JobEvent::Established(is_ok)),
            Item::Message(message) => self.notify(job, side, JobEvent::Message(message, position)),
            Item::Data(keys) => {
                end.position += 1;
                self.shards[shard].uncommitted.push(Entry::Import(keys));
            }
        }
    }

    fn call(&mut self, job: usize, from: Side, stage: Stage) {
        self.calls.push(Call { job, from, stage });
    }

    fn remove(&mut self, call: Call) {
        let index = self.calls.iter().position(|it| *it == call);
        self.calls.remove(index.unwrap());
    }

    fn abandon(&mut self, call: Call) {
        self.remove(call);
        if matches!(call.stage, Stage::Sent | Stage::Late) {
            self.call(call.job, call.from, Stage::Late);
        }
    }

    fn deliver(&mut self, call: Call) {
        self.remove(call);
        let Call { job, from, stage } = call;
        match stage {
            Stage::Answered(answer) => return self.notify(job, from, JobEvent::Answer(answer)),
            Stage::Sent => self.call(job, from, Stage::Received),
            Stage::Late | Stage::Received => {}
        }
        let (shard, request) = (self.shard_of(job, from.peer()), Event::Request(job, from));
        let Shard {
            primary, deposed, ..
        } = self.shards[shard];
        if let Some(deposed) = deposed.filter(|it| it.is_idle()) {
            self.perform(shard, &deposed.on(request).actions);
        } else if !self.follows(Rule::AbortBeforeAnswer)
            && primary.slots().outcome(job_id(job)) == JobOutcome::Undecided
        {
            self.notify(job, from, JobEvent::Answer(Some(JobOutcome::Aborted)));
        } else {
            self.handle(shard, request);
        }
    }

    fn notify(&mut self, job: usize, side: Side, event: JobEvent) {
        self.handle(self.shard_of(job, side), Event::Job(job, side, event));
    }

    fn handle(&mut self, shard: usize, event: Event) {
        let response = self.shards[shard].primary.on(event);
        self.shards[shard].primary = response.next;
        self.perform(shard, &response.actions);
    }
}
