//! Runs [fan-outs](holdfast_engine::fanout) (requests sent to all shards), both for client commands
//! and to distribute search definitions to new shards. [`crate::forwarding::subrequests`]
//! transports the requests.

pub(crate) mod dispatch;
mod layout;
mod strikes;

use crate::connection::forwarded_client::Session;
use crate::connection::{ConnId, State};
use crate::core::Core;
use crate::forwarding::frames::Choices;
use crate::forwarding::links::Forwarding;
use holdfast_engine::fanout::{Answer, FanOut, INVALID_PART, Next, Progress, Question, SPREAD};
use holdfast_engine::{Call, CmdError, Mode};
use holdfast_ids::NodeId;
use holdfast_resp::ReplyWriter;
use layout::{Layout, is_primary};
use std::collections::{BTreeMap, BTreeSet};
use strikes::Strikes;

/// Retry delay for search definitions that have not reached all shards.
const SHARE_AGAIN_MS: u64 = 1000;
const WARNING_INTERVAL_MS: u64 = 60_000;

/// A client waiting for a reply, with the sequence number of its [`State::Deferred`].
pub(crate) type Waiter = (ConnId, u64);

struct Running {
    fan_out: Box<dyn FanOut>,
    waiter: Option<Waiter>,
    choices: Choices,
    reads_replicas: bool,
    sessions: Vec<Session>,
    answers: Vec<Answer>,
    strikes: Strikes,
    /// When to advance this fan-out even if no further answer has arrived, on the monotonic clock.
    due_ms: u64,
}

/// The fan-outs running on this node.
#[derive(Default)]
pub(crate) struct FanOuts {
    pub layout: Layout,
    running: BTreeMap<u64, Running>,
    /// The `due_ms` and the number of each running fan-out.
    due: BTreeSet<(u64, u64)>,
    begun: u64,
    /// The primaries that owned slots when the search index definitions were last sent to all
    /// shards.
    shared_with: Vec<NodeId>,
    /// When to check whether the primaries differ from `shared_with`, on the monotonic clock.
    share_at_ms: Option<u64>,
    /// The monotonic time before which a shard that rejects parts is not logged again.
    quiet_until_ms: u64,
}

impl FanOuts {
    #[inline]
    pub fn is_active(&self) -> bool {
        !self.running.is_empty() || self.share_at_ms.is_some()
    }

    /// Returns the monotonic time at which the running all-shard commands next need to be advanced.
    pub fn deadline_ms(&self, forwarding: &Forwarding) -> Option<u64> {
        let due = self.due.first().map(|it| it.0).into_iter();
        let at_once = forwarding.asking.has_answers().then_some(0);
        due.chain(self.share_at_ms).chain(at_once).min()
    }

    /// Returns the deadline of the fan-out that a client is waiting for, on the monotonic clock.
    #[cfg(test)]
    pub fn due_ms_of(&self, waiter: Waiter) -> Option<u64> {
        let own = self.running.values().find(|it| it.waiter == Some(waiter));
        own.map(|it| it.due_ms)
    }

    /// Starts a fan-out, which sends its first requests at the end of the turn. `choices` holds the
    /// client's session options.
    pub fn begin(
        &mut self,
        fan_out: Box<dyn FanOut>,
        waiter: Option<Waiter>,
        choices: Choices,
        reads_replicas: bool,
    ) {
        self.begun += 1;
        let running = Running {
            fan_out,
            waiter,
            choices,
            reads_replicas,
            sessions: Vec::new(),
            answers: Vec::new(),
            strikes: Strikes::default(),
            due_ms: 0,
        };
        self.running.insert(self.begun, running);
        self.due.insert((0, self.begun));
    }

    /// Handles a new routing table.
    pub fn on_routing(&mut self, core: &Core, forwarding: &mut Forwarding) {
        let Some(routing) = core.shard.routing.as_deref() else {
            return;
        };
        let is_gone = |it: &NodeId| routing.endpoint(it).is_none() || routing.failed.contains(it);
        forwarding.stop_asking(is_gone, core.now.mono_ms());
        self.running.values_mut().for_each(|it| it.due_ms = 0);
        self.due = self.running.keys().map(|number| (0, *number)).collect();
        if !core.engine.catalog.is_empty() {
            self.share_at_ms = Some(0);
        }
    }

    /// Schedules the search definitions to be distributed at `at_ms`, even if the shards have not
    /// changed.
    pub fn share_again(&mut self, at_ms: u64) {
        self.shared_with.clear();
        self.share_at_ms = Some(at_ms);
    }

    /// On a primary, sends the search index definitions to all shards if the set of primaries that
    /// own slots has changed, so that new shards get them. This node need not own slots itself: it
    /// may just have lost its last ones.
    fn share(&mut self, core: &Core) {
        let (Some(routing), Some(spread)) = (&core.shard.routing, SPREAD.first()) else {
            return;
        };
        let shards = self.layout.shards(routing).iter();
        let owners = shards.filter(|it| !it.slots.is_empty());
        let owners: Vec<NodeId> = owners.map(|it| it.primary).collect();
        if !is_primary(core) || core.is_standby() || owners == self.shared_with {
            return;
        }
        if self.running.values().any(|it| it.waiter.is_none()) {
            self.share_at_ms = Some(core.now.mono_ms() + SHARE_AGAIN_MS);
            return;
        }
        self.shared_with = owners;
        if self.shared_with.iter().all(|it| *it == routing.me) {
            return;
        }
        for (db, fan_out) in (spread.share)(&core.engine) {
            let choices = Choices {
                db,
                ..Choices::default()
            };
            self.begin(fan_out, None, choices, false);
        }
    }

    /// Makes the fan-out of a departed client due, which cancels it unless it has written.
    pub fn forget(&mut self, waiter: Waiter) {
        let own = (self.running.iter_mut()).find(|(_, it)| it.waiter == Some(waiter));
        if let Some((number, running)) = own {
            running.reschedule(&mut self.due, *number, 0);
        }
    }

    /// Advances all fan-outs that are due. Returns the completed replies.
    pub fn advance(
        &mut self,
        core: &mut Core,
        forwarding: &mut Forwarding,
    ) -> Vec<(Waiter, Vec<u8>)> {
        let now_ms = core.now.mono_ms();
        if self.share_at_ms.take_if(|at_ms| *at_ms <= now_ms).is_some() {
            self.share(core);
        }
        for ((number, at), answer) in forwarding.asking.take_answers() {
            if let Answer::Given(reply) = &answer
                && reply.trim_ascii_end().strip_prefix(b"-") == Some(INVALID_PART.as_bytes())
                && now_ms >= self.quiet_until_ms
            {
                self.quiet_until_ms = now_ms + WARNING_INTERVAL_MS;
                tracing::warn!(
                    "Label queries such as TS.MRANGE cover only this shard until all primaries are upgraded"
                );
            }
            if let Some(running) = self.running.get_mut(&number) {
                running.strikes.on_answer(at, &answer);
                running.answers[at] = answer;
                running.reschedule(&mut self.due, number, 0);
            }
        }
        let due = self.due.range(..=(now_ms, u64::MAX));
        let mut replies = Vec::new();
        for number in BTreeSet::from_iter(due.map(|(_, number)| *number)) {
            let Some(reply) = self.advance_one(core, forwarding, number) else {
                continue;
            };
            let Some(ended) = self.running.remove(&number) else {
                continue;
            };
            self.due.remove(&(ended.due_ms, number));
            forwarding.cancel_fan_out(number, ended.sessions.into_iter());
            match ended.waiter {
                Some(waiter) => replies.push((waiter, reply)),
                None if reply.starts_with(b"-") => self.share_again(now_ms + SHARE_AGAIN_MS),
                None => {}
            }
        }
        replies
    }

    /// Advances one fan-out. Returns its reply if it has finished.
    fn advance_one(
        &mut self,
        core: &mut Core,
        forwarding: &mut Forwarding,
        number: u64,
    ) -> Option<Vec<u8>> {
        let (running, routing) = (self.running.get_mut(&number)?, core.shard.routing.clone()?);
        let (now_ms, mut reply) = (core.now.mono_ms(), Vec::new());
        let waits = |(id, seq): Waiter| {
            let state = core.conns.get(id).map(|c| &c.state);
            matches!(state, Some(State::Deferred(awaited)) if *awaited == seq)
        };
        if running.waiter.is_some_and(|it| !waits(it)) && !running.fan_out.has_written() {
            return Some(reply);
        }
        running.choices.user[..].clone_into(&mut core.engine.finding.user);
        core.engine.finding.clock = core.clock;
        loop {
            let mut call = Call {
                argv: &[],
                db: running.choices.db,
                slot: None,
                proto: running.choices.proto,
                now_ms: core.now.unix_ms(),
                mode: Mode::Replica,
                may_block: false,
                rng: &mut core.rng,
                reply: ReplyWriter::new(&mut reply, usize::MAX, &core.host),
                blobs: None,
                fx: &mut core.fx,
            };
            let progress = Progress {
                me: routing.me,
                shards: self.layout.shards(&routing),
                answers: &mut running.answers,
                reads_replicas: running.reads_replicas,
                now_ms,
                time_limit_ms: core.settings.durability_timeout_ms,
            };
            match (running.fan_out).advance(&mut core.engine, &mut call, progress) {
                Next::Ask(questions) => {
                    let nodes = questions.iter().map(|it| it.to);
                    let is_admitted = running.strikes.admits(nodes, self.layout.shards(&routing));
                    if !is_admitted && !running.fan_out.has_written() {
                        return Some(crate::forwarding::SUSPECTED.into());
                    }
                    running.ask(forwarding, number, questions, routing.me, now_ms)
                }
                Next::Wait(until_ms) => {
                    running.reschedule(&mut self.due, number, until_ms);
                    return None;
                }
                Next::Done => {
                    if call.reply.is_cut() {
                        call.reply.fail(0, CmdError::NO_MEMORY.as_bytes());
                    }
                    return Some(reply);
                }
            }
        }
    }
}

impl Running {
    fn reschedule(&mut self, due: &mut BTreeSet<(u64, u64)>, number: u64, at_ms: u64) {
        due.remove(&(std::mem::replace(&mut self.due_ms, at_ms), number));
        due.insert((at_ms, number));
    }

    fn ask(
        &mut self,
        forwarding: &mut Forwarding,
        number: u64,
        questions: Vec<Question>,
        me: NodeId,
        now_ms: u64,
    ) {
        forwarding.cancel_fan_out(number, self.sessions.drain(..));
        self.answers.clear();
        for (at, question) in questions.into_iter().enumerate() {
            let asked = forwarding.ask((number, at), question, &self.choices, (me, now_ms));
            self.sessions.extend(asked.ok());
            (self.answers).push(asked.map_or_else(Answer::Lost, |_| Answer::Awaited));
            self.strikes.on_answer(at, &self.answers[at]);
        }
    }
}
