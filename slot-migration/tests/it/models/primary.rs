//! A shard's primary: the real [`Migrations`], as an immutable value.
//!
//! Many states of the model share a primary's state, so each one is stored once, and its response
//! to each event is computed once.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::Mutex;

use holdfast_ids::{JobId, NodeId, ShardId, SlotRanges};
use holdfast_slot_migration::{
    Action, Applied, JobOutcome, Limits, LinkMessage, Migrations, Request, RequestId, ShardSlots,
    SlotEpochs, SlotRecord, SourceJob, SourceState, TargetAction, TargetJob, TargetState,
};

use crate::sides::at;

const SLOT: u16 = 7;
/// Events happen at time zero, and timers fire at this time, which is after every deadline.
const LATE_MS: u64 = 1 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Side {
    Source,
    Target,
}

impl Side {
    pub const BOTH: [Side; 2] = [Side::Source, Side::Target];

    pub fn peer(self) -> Side {
        Side::BOTH[1 - self as usize]
    }
}

/// An input of [`Migrations`]. A `usize` is the number of a job.
#[derive(Debug, PartialEq)]
pub enum Event {
    /// A new primary starts from the applied records.
    Elected,
    Record(&'static SlotRecord),
    Start(usize),
    Cancel,
    Establish(usize, &'static SlotEpochs),
    /// A request from that side of the job.
    Request(usize, Side),
    Job(usize, Side, JobEvent),
}

/// An input of one side of a job. A `u64` is a position in the stream.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum JobEvent {
    Connected,
    Established(bool),
    SnapshotBegun,
    SnapshotEnded,
    Paused(u64),
    Refused,
    Message(LinkMessage, u64),
    LinkDown,
    /// `None` if the request has failed.
    Answer(Option<JobOutcome>),
    Timer,
}

#[derive(Debug)]
pub struct Response {
    pub next: &'static Primary,
    pub actions: Vec<Action>,
    pub drops_keys: bool,
}

#[derive(Clone, Copy, Debug)]
pub enum Timer {
    /// Sends a request.
    Retry,
    /// Gives up waiting for the peer.
    Timeout,
}

pub struct Primary {
    migrations: Migrations,
    pub is_owner: bool,
    pub is_exporting: bool,
    pub epochs: SlotEpochs,
    pub timers: Vec<(usize, Side, Timer)>,
    responses: Mutex<Vec<(Event, &'static Response)>>,
}

impl PartialEq for Primary {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Hash for Primary {
    fn hash<H: Hasher>(&self, state: &mut H) {
        std::ptr::hash(self, state);
    }
}

impl std::fmt::Debug for Primary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.migrations.fmt(f)
    }
}

pub fn job_id(job: usize) -> JobId {
    JobId([job as u8; 20])
}

pub fn job_number(job: JobId) -> usize {
    job.0[0].into()
}

/// The repetitions of a request share an ID, and are answered together.
pub fn request_id(job: usize, from: Side) -> RequestId {
    RequestId(job as u64 * 2 + from as u64)
}

fn elect(slots: ShardSlots) -> Migrations {
    let limits = Limits {
        retry_min_ms: 1,
        retry_max_ms: 1,
        ..Limits::default()
    };
    let mut migrations = Migrations::new(NodeId(slots.shard().0), limits, 0);
    migrations.on_leadership(slots, at(0));
    migrations
}

fn timers(migrations: &mut Migrations) -> Vec<(usize, Side, Timer)> {
    let mut timers = Vec::new();
    for view in migrations.views() {
        let mut add = |side, due: Option<u64>, retries| {
            let timer = if retries {
                Timer::Retry
            } else {
                Timer::Timeout
            };
            timers.extend(due.map(|_| (job_number(view.job), side, timer)));
        };
        migrations.source(view.job, at(0), |it| {
            let retries = it.state() == SourceState::HandedOff;
            add(Side::Source, it.poll_timeout(), retries);
        });
        migrations.target(view.job, at(0), |it| {
            let retries = it.state() == TargetState::Resolving;
            add(Side::Target, it.poll_timeout(), retries);
        });
    }
    timers
}

impl Primary {
    /// Returns the first primary of shard 0, which owns the slot, or of shard 1.
    pub fn first(shard: u8) -> &'static Primary {
        let mut migrations = elect(ShardSlots::new(ShardId([shard; 20])));
        if shard == 0 {
            let slots = SlotRanges::single(SLOT);
            migrations.on_record(&SlotRecord::Assign { slots, taken: 5 }, at(0));
        }
        Primary::intern(migrations)
    }

    fn intern(mut migrations: Migrations) -> &'static Primary {
        static ALL: Mutex<BTreeMap<String, &Primary>> = Mutex::new(BTreeMap::new());
        let mut all = ALL.lock().unwrap();
        all.entry(format!("{migrations:?}")).or_insert_with(|| {
            let slots = migrations.slots().expect("a primary");
            Box::leak(Box::new(Primary {
                is_owner: slots.owns(SLOT),
                is_exporting: migrations.is_exporting(),
                epochs: slots.epochs_of(&SlotRanges::single(SLOT)),
                timers: timers(&mut migrations),
                migrations,
                responses: Mutex::default(),
            }))
        })
    }

    pub fn slots(&self) -> &ShardSlots {
        self.migrations.slots().expect("a primary")
    }

    /// Returns whether neither the log nor the primary has an unfinished job.
    pub fn is_idle(&self) -> bool {
        self.slots().unfinished().is_empty() && self.migrations.views().is_empty()
    }

    pub fn on(&self, event: Event) -> &'static Response {
        let mut responses = self.responses.lock().unwrap();
        if let Some(known) = responses.iter().find(|it| it.0 == event) {
            return known.1;
        }
        let response = Box::leak(Box::new(self.respond(&event)));
        responses.push((event, response));
        response
    }

    fn respond(&self, event: &Event) -> Response {
        let (mut it, now) = (self.migrations.clone(), at(0));
        let peer = self.slots().shard().0.map(|byte| 1 - byte);
        let (slots, shard, node) = (SlotRanges::single(SLOT), ShardId(peer), NodeId(peer));
        let (mut actions, mut drops_keys) = (Vec::new(), false);
        match *event {
            Event::Elected => it = elect(self.slots().clone()),
            Event::Record(record) => {
                drops_keys = matches!(
                    self.slots().clone().apply(record),
                    Ok(Applied::HandedOff(..) | Applied::StagingDropped(..))
                );
                it.on_record(record, now);
            }
            Event::Start(job) => it.start(job_id(job), slots, shard, node, now).unwrap(),
            Event::Cancel => it.cancel_all(now).unwrap(),
            Event::Establish(job, epochs) => {
                let reply = it.establish(job_id(job), slots, shard, node, epochs.clone(), now);
                if reply.is_err() {
                    let refusal = [TargetAction::ReplyEstablish(reply), TargetAction::CloseLink];
                    actions.extend(refusal.map(|action| Action::Target(job_id(job), action)));
                }
            }
            Event::Request(job, from) => {
                let request = match from {
                    Side::Source => Request::HandedOff(job_id(job)),
                    Side::Target => Request::Outcome(job_id(job)),
                };
                it.on_request(request_id(job, from), request, JobId([u8::MAX; 20]), now);
            }
            Event::Job(job, Side::Source, event) => {
                it.source(job_id(job), now, |job| notify_source(job, event));
            }
            Event::Job(job, Side::Target, event) => {
                it.target(job_id(job), now, |job| notify_target(job, event));
            }
        }
        actions.extend(std::iter::from_fn(|| it.poll_action()));
        Response {
            next: Primary::intern(it),
            actions,
            drops_keys,
        }
    }
}

fn notify_source(job: &mut SourceJob, event: JobEvent) {
    let (now, result) = (at(0), |is_ok: bool| {
        is_ok.then_some(()).ok_or_else(String::new)
    });
    match event {
        JobEvent::Connected => job.on_connected(now),
        JobEvent::Established(is_ok) => job.on_establish_reply(result(is_ok), now),
        JobEvent::SnapshotBegun => job.on_snapshot_begun(1, now),
        JobEvent::SnapshotEnded => job.on_snapshot_progress(1, true, now),
        JobEvent::Paused(position) => job.on_paused(position, now),
        JobEvent::Refused => job.on_refused("", now),
        JobEvent::Message(message, _) => job.on_message(message, now),
        JobEvent::LinkDown => job.on_link_down("", now),
        JobEvent::Answer(answer) => job.on_delivery(result(answer.is_some()), now),
        JobEvent::Timer => job.on_tick(at(LATE_MS)),
    }
}

fn notify_target(job: &mut TargetJob, event: JobEvent) {
    match event {
        JobEvent::Message(message, executed) => job.on_message(message, executed, at(0)),
        JobEvent::LinkDown => job.on_link_down(at(0)),
        JobEvent::Answer(answer) => job.on_answer(answer.ok_or_else(String::new), at(0)),
        JobEvent::Timer => job.on_tick(at(LATE_MS)),
        other => panic!("{other:?} is an event of the source"),
    }
}
