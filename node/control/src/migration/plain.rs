//! Slot migration without a log (`durability async`), by Valkey's commands and on Valkey's wire. The other
//! side may be a Valkey 9.1 or one of our own nodes.
//!
//! # Who does what
//!
//! - [`PlainMigrations`] has the jobs: when to pause, to grant, to claim, to give up.
//! - This module carries that out, as a task of the control thread. It has the links to targets.
//! - The executor has the data (`executor/src/migrate`): it sends a snapshot and then the effects, executes
//!   what comes, hides keys that are not ours yet, and tells the replicas by notices in its stream.
//! - The control thread's loop has the bus: it claims slots ([`Claim`]) and says when the view has changed.
//!
//! # The hand-over
//!
//! ```text
//! source                                          target
//!   writes to the slots wait
//!   ── PAUSED ──────────────────────────────►     all data are executed
//!   ◄──────────────────── REQUEST-FAILOVER ──
//!   ── FAILOVER-GRANTED ────────────────────►     Claim: a new config epoch; nodes.conf is written; keys are
//!                                                 shown; the routing table names this node
//!   ◄─────────────────────────── the bus ────
//!   the routing table names the target; then the writes go on, and are redirected; the keys are deleted
//! ```
//!
//! A write is lost only if the claim reaches the source after it has given up waiting. The order at the
//! source prevents another loss: the executor has the new table before it is told to let writes go on. So
//! [`PlainMigration::on_view`] is called only when the table has been handed over. And it is the
//! loop that tells the executor to let them go on ([`Wish::Resume`]).

use super::commands;
use super::directory::Directory;
use super::exec::{ExecEvent, ExportStep, Flow, PauseId};
use super::link::{Link, LinkEvent};
use super::peer::Credentials;
use super::snapshot::pump;
use bytes::Bytes;
use holdfast_executor::migrate::plain::Dropping;
use holdfast_executor::requests::{
    BeginExport, BeginPlainImport, CloseImport, DropPlainImport, EndExport, HearMigrations,
    PauseSlots, SendOnImport,
};
use holdfast_executor::seam::{DeferredToken, ExecutorHandle, ToExecutor};
use holdfast_ids::{JobId, NodeId, SlotRanges};
use holdfast_raft_log::planted::planted;
use holdfast_raft_log::{Clock, Moment};
use holdfast_resp::{Proto, write};
use holdfast_slot_migration::{
    ImportNotice, Limits, LinkMessage, Now, PlainAction, PlainMigrations, SourceAction,
    TargetAction, encode_command,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};
use tokio::sync::mpsc;

/// How often a running job's figures are looked at, beside the events that it has.
const LOOK_MS: u64 = 20;
/// A claim that has waited for longer is not made: see [`PlainMigrations`] for how long the source waits.
const CLAIM_WITHIN: Duration = Duration::from_millis(750);
/// Steps in which a failed job's keys are deleted before anything else is done.
const DROPS_AT_ONCE: usize = 8;
/// How long to wait when keys cannot be deleted now.
const DROP_WAIT: Duration = Duration::from_millis(100);

const IMPORTS: &[u8] = b"-ERR Slot import in progress.\r\n";
const EXPORTS: &[u8] = b"-ERR Slot export in progress.\r\n";
const BY_HAND_IN: &str = "ERR Slots are being manually imported";
const BY_HAND_OUT: &str = "ERR Slots are being manually migrated";
const HAS_LOG: &str = "ERR The other node is under 'durability quorum': its shard's log has to decide, and this \
                       node has none. Move the slots with CLUSTER SETSLOT and MIGRATE";
const DISAGREES: &str = "ERR Target node does not agree about current slot ownership";

/// The loop is to take slots for this node, if they are still the source's.
#[derive(Debug)]
pub struct Claim {
    /// The job that has brought them.
    pub job: JobId,
    pub slots: SlotRanges,
    /// Who has granted them.
    pub source: NodeId,
    /// When this was said. While this machine is suspended the source does not wait for it.
    pub at: Moment,
}

impl Claim {
    /// The source may let writes go on later than that.
    pub fn until(&self) -> Moment {
        self.at.after(CLAIM_WITHIN)
    }
}

/// What the loop is to do on the bus.
#[derive(Debug)]
pub enum Wish {
    Claim(Claim),
    /// Ask the source of this job to let writes wait, once this node may take slots.
    AskForPause(JobId),
    /// Call [`PlainMigration::on_pause_asked`] once this node may give slots away.
    HearOfPause(JobId),
    /// Let a node take these slots, whatever its epoch is. It hears of that only when this waits here.
    Grant(SlotRanges, NodeId),
    /// Let it do so no longer.
    EndGrant(SlotRanges),
    /// Have the writes go on that wait for this job. The loop may know already that the slots are
    /// another node's, and wait for a disk before it tells the executor.
    Resume(JobId),
}

/// What the task is told.
#[derive(Debug)]
enum Input {
    Exec(ExecEvent),
    Command {
        token: DeferredToken,
        argv: Vec<Bytes>,
        proto: Proto,
        directory: Arc<Directory>,
    },
    View(NodeId, Arc<Directory>),
    Claimed(JobId, bool),
    PauseAsked(JobId),
    Dropped(JobId),
    Link(JobId, LinkEvent),
    Snapshot(JobId, ExportStep),
    Configure(Limits, usize, Credentials),
}

/// Which jobs run: slots are not opened by hand meanwhile.
#[derive(Debug, Default)]
struct Busy {
    imports: AtomicBool,
    exports: AtomicBool,
}

/// What the task needs.
#[derive(Clone, Debug)]
pub struct PlainContext {
    pub me: NodeId,
    pub executor: ExecutorHandle,
    /// How nodes authenticate with each other.
    pub credentials: Credentials,
    pub limits: Limits,
    /// `cluster-slot-migration-log-max-len`
    pub log_max: usize,
}

/// A handle of the task.
#[derive(Clone, Debug)]
pub struct PlainMigration {
    /// Unbounded as a queue: what bounds it are the clients, of which each waits for its answer, and the jobs.
    tx: mpsc::UnboundedSender<Input>,
    busy: Arc<Busy>,
}

fn is(argv: &[Bytes], i: usize, word: &str) -> bool {
    argv.get(i)
        .is_some_and(|arg| arg.eq_ignore_ascii_case(word.as_bytes()))
}

impl PlainMigration {
    /// Starts the task. Its wishes come out of the queue.
    pub fn start(cx: PlainContext) -> (PlainMigration, mpsc::UnboundedReceiver<Wish>) {
        let (tx, rx) = mpsc::unbounded_channel();
        let (wishes, wished) = mpsc::unbounded_channel();
        let busy = Arc::new(Busy::default());
        let task = Task {
            jobs: PlainMigrations::new(cx.me, cx.limits, cx.log_max),
            cx,
            tx: tx.clone(),
            wishes,
            busy: busy.clone(),
            started: Clock::here().now(),
            running: BTreeMap::new(),
            establishing: BTreeMap::new(),
            directory: Arc::default(),
        };
        tokio::spawn(task.run(rx));
        (PlainMigration { tx, busy }, wished)
    }

    /// The handle of a task that is giving slots away.
    #[cfg(all(test, not(madsim)))]
    pub fn exporting() -> PlainMigration {
        let (tx, _) = mpsc::unbounded_channel();
        let busy = Arc::new(Busy::default());
        busy.exports.store(true, Ordering::Relaxed);
        PlainMigration { tx, busy }
    }

    /// Whether a command is `DEBUG SLOTMIGRATION`.
    pub fn is_debug(argv: &[Bytes]) -> bool {
        is(argv, 0, "debug") && is(argv, 1, "slotmigration")
    }

    /// Why a command has to wait until the jobs are over, as an encoded reply: `CLUSTER SETSLOT`.
    pub fn refusal(&self, argv: &[Bytes]) -> Option<&'static [u8]> {
        if !is(argv, 0, "cluster") || !is(argv, 1, "setslot") {
            return None;
        }
        if self.busy.imports.load(Ordering::Relaxed) {
            return Some(IMPORTS);
        }
        let exports = self.busy.exports.load(Ordering::Relaxed);
        exports.then_some(EXPORTS)
    }

    /// Takes a command that is ours. Its answer goes to the executor.
    pub fn command(
        &self,
        token: DeferredToken,
        argv: Vec<Bytes>,
        proto: Proto,
        directory: Directory,
    ) {
        let directory = Arc::new(directory);
        self.send(Input::Command {
            token,
            argv,
            proto,
            directory,
        });
    }

    /// The bus's view has changed, and the executor has been sent the table that says so.
    pub fn on_view(&self, me: NodeId, directory: Directory) {
        self.send(Input::View(me, Arc::new(directory)));
    }

    /// The slots of a [`Claim`] are this node's, or were no longer the source's.
    pub fn on_claimed(&self, job: JobId, is_ours: bool) {
        self.send(Input::Claimed(job, is_ours));
    }

    /// The target of a job from this node has asked it to let writes wait, and it may give the slots
    /// away.
    pub fn on_pause_asked(&self, job: JobId) {
        self.send(Input::PauseAsked(job));
    }

    /// Puts other limits in force for new jobs, and other credentials for new connections.
    pub fn configure(&self, limits: Limits, log_max: usize, credentials: Credentials) {
        self.send(Input::Configure(limits, log_max, credentials));
    }

    fn send(&self, input: Input) {
        // The task runs as long as the process.
        let _ = self.tx.send(input);
    }
}

struct Running {
    link: Link,
    flow: Arc<Flow>,
}

struct Task {
    cx: PlainContext,
    tx: mpsc::UnboundedSender<Input>,
    wishes: mpsc::UnboundedSender<Wish>,
    jobs: PlainMigrations,
    busy: Arc<Busy>,
    started: Moment,
    running: BTreeMap<JobId, Running>,
    /// Clients whose `ESTABLISH` waits for its answer.
    establishing: BTreeMap<JobId, DeferredToken>,
    /// As the last view had it.
    directory: Arc<Directory>,
}

impl Task {
    fn now(&self) -> Now {
        let unix = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        Now {
            mono_ms: Clock::here().now().since(self.started).as_millis() as u64,
            unix_s: unix.as_secs(),
        }
    }

    async fn run(mut self, mut rx: mpsc::UnboundedReceiver<Input>) {
        let events = self.tx.clone();
        let hear = HearMigrations(Box::new(move |event| {
            // The control thread ends before the executor does.
            let _ = events.send(Input::Exec(event));
        }));
        let Ok(known) = self.cx.executor.run(hear).await else {
            return;
        };
        self.follow(known);
        loop {
            let now = self.now().mono_ms;
            let mut due = self.jobs.poll_timeout().unwrap_or(now + 3_600_000);
            if !self.running.is_empty() {
                due = due.min(now + LOOK_MS);
            }
            // Sleeping less than a millisecond is not sleeping.
            let wait = Duration::from_millis(due.saturating_sub(now).max(1));
            match tokio::time::timeout(wait, rx.recv()).await {
                Ok(None) => return,
                Ok(Some(input)) => self.on_input(input).await,
                Err(_) => {}
            }
            self.look();
            let now = self.now();
            if self.jobs.poll_timeout().is_some_and(|at| at <= now.mono_ms) {
                self.jobs.on_tick(now);
            }
            self.drive().await;
            self.show_busy();
        }
    }

    /// Imports that the executor knows of, and no job here.
    fn follow(&mut self, known: Vec<ImportNotice>) {
        let now = self.now();
        for notice in known {
            self.jobs.on_notice(notice, now);
        }
    }

    fn show_busy(&self) {
        let (imports, exports) = (self.jobs.is_importing(), self.jobs.is_exporting());
        self.busy.imports.store(imports, Ordering::Relaxed);
        self.busy.exports.store(exports, Ordering::Relaxed);
    }

    /// Tells the running jobs how long their streams are. A Valkey does not say how much it has executed: what the
    /// link has taken counts.
    fn look(&mut self) {
        let now = self.now();
        for (&job, running) in &self.running {
            let flow = &running.flow;
            let written = running.link.written();
            let streamed = flow.streamed.load(Ordering::Relaxed);
            flow.executed
                .fetch_max(written.min(streamed), Ordering::Relaxed);
            let unsent = streamed.saturating_sub(written);
            self.jobs
                .source(job, now, |it| it.on_streamed(streamed, unsent, now));
        }
    }

    async fn on_input(&mut self, input: Input) {
        let now = self.now();
        match input {
            Input::Exec(event) => self.on_exec(event),
            Input::Command {
                token,
                argv,
                proto,
                directory,
            } => self.on_command(token, &argv, proto, &directory).await,
            Input::View(me, directory) => self.on_view(me, directory).await,
            Input::Claimed(job, is_ours) => self.jobs.on_claimed(job, is_ours, now),
            Input::PauseAsked(job) => {
                self.jobs
                    .on_source_message(job, LinkMessage::RequestPause, now);
            }
            Input::Dropped(job) => self.jobs.on_dropped(job, now),
            Input::Link(job, event) => self.on_link(job, event).await,
            Input::Snapshot(job, step) => {
                self.look();
                self.jobs.source(job, now, |it| {
                    it.on_snapshot_progress(step.keys, step.done, now);
                });
            }
            Input::Configure(limits, log_max, credentials) => {
                self.jobs.set_limits(limits, log_max);
                self.cx.limits = limits;
                self.cx.log_max = log_max;
                self.cx.credentials = credentials;
            }
        }
    }

    async fn on_view(&mut self, me: NodeId, directory: Arc<Directory>) {
        if me != self.cx.me {
            // `CLUSTER RESET HARD`. What runs ends: no write may go on waiting for it.
            let now = self.now();
            self.jobs.on_view(false, |_| None, now);
            self.drive().await;
            self.cx.me = me;
            self.jobs = PlainMigrations::new(me, self.cx.limits, self.cx.log_max);
            if let Ok(known) = self.cx.executor.read(|ex| ex.known_imports()).await {
                self.follow(known);
            }
        }
        let is_primary = directory.peer(me).is_some_and(|peer| peer.primary);
        let owner = |slots: &SlotRanges| commands::owner_of(slots, &directory).ok();
        let now = self.now();
        self.jobs.on_view(is_primary, owner, now);
        self.directory = directory;
    }

    fn on_exec(&mut self, event: ExecEvent) {
        let now = self.now();
        match event {
            ExecEvent::Message(job, message, executed) => {
                self.jobs
                    .target(job, now, |it| it.on_message(message, executed, now));
            }
            ExecEvent::Executed(job, executed) => {
                self.jobs
                    .target(job, now, |it| it.on_committed(executed, now));
            }
            ExecEvent::DataError(job, error) => {
                self.jobs.target(job, now, |it| it.give_up(&error, now));
            }
            ExecEvent::LinkClosed(job) => self.jobs.on_target_link_down(job, now),
            ExecEvent::ExportEnded(job, why) => {
                self.jobs.source(job, now, |it| it.on_refused(why, now));
            }
            ExecEvent::Flushed => self.jobs.on_flushed(now),
            ExecEvent::Notice(notice) => self.on_notice(notice, now),
            ExecEvent::Resynced => self.jobs.on_resync(now),
            // There is no log.
            ExecEvent::Leadership(_) | ExecEvent::Record(_) => {}
        }
    }

    fn on_notice(&mut self, notice: ImportNotice, now: Now) {
        if let ImportNotice::Begun { job, slots, .. } = &notice {
            tracing::info!("Slot migration {job} of {slots} occurs on the primary");
        }
        self.jobs.on_notice(notice, now);
    }

    async fn on_link(&mut self, job: JobId, event: LinkEvent) {
        self.look();
        if let LinkEvent::Message(LinkMessage::RequestFailover(_)) = event {
            // Without an executor nothing can be granted, either.
            let may = self.cx.executor.read(|ex| ex.may_grant_slots()).await;
            if !may.unwrap_or_default() {
                let (now, why) = (self.now(), "A failover or a shutdown is under way");
                return self.jobs.source(job, now, |it| it.on_refused(why, now));
            }
        }
        let now = self.now();
        match event {
            LinkEvent::Message(LinkMessage::RequestPause) => self.wish(Wish::HearOfPause(job)),
            LinkEvent::Message(message) => self.jobs.on_source_message(job, message, now),
            LinkEvent::Authenticating => {
                self.jobs.source(job, now, |it| it.on_authenticating(now));
            }
            LinkEvent::Connected => self.jobs.source(job, now, |it| it.on_connected(now)),
            LinkEvent::Established(reply) => {
                self.jobs
                    .source(job, now, |it| it.on_establish_reply(reply, now));
            }
            LinkEvent::Down(reason) => {
                self.jobs
                    .source(job, now, |it| it.on_link_down(&reason, now));
            }
        }
    }

    async fn on_command(
        &mut self,
        token: DeferredToken,
        argv: &[Bytes],
        proto: Proto,
        directory: &Directory,
    ) {
        let args: Vec<&[u8]> = argv.iter().map(|a| &a[..]).collect();
        let now = self.now();
        let name = args
            .get(1)
            .map(|a| a.to_ascii_lowercase())
            .unwrap_or_default();
        let rest = args.get(2..).unwrap_or_default();
        let result = match name.as_slice() {
            b"migrateslots" if rest.len() >= 2 => self.migrate_slots(rest, directory, now),
            b"getslotmigrations" if rest.is_empty() => {
                self.look();
                let mut out = Vec::new();
                commands::write_views(&self.jobs.views(), proto, &mut out);
                return self.reply(token, out).await;
            }
            b"cancelslotmigrations" if rest.is_empty() => self
                .jobs
                .cancel_all(now)
                .map_err(|error| format!("ERR {error}")),
            b"syncslots" if !rest.is_empty() => {
                match self.sync_slots(token, rest, directory, now) {
                    // The answer comes later.
                    Ok(()) => return,
                    Err(error) => Err(error),
                }
            }
            b"slotmigration" => {
                self.hinder(rest, now);
                Ok(())
            }
            other => Err(format!(
                "ERR wrong number of arguments for 'cluster|{}' command",
                String::from_utf8_lossy(other)
            )),
        };
        self.reply(token, encoded(&result)).await;
    }

    async fn reply(&self, token: DeferredToken, bytes: Vec<u8>) {
        // Whoever is answered may ask for something next that the jobs forbid.
        self.show_busy();
        let reply = ToExecutor::Reply { token, bytes };
        // Without an executor nobody waits.
        let _ = self.cx.executor.send(reply).await;
    }

    /// `DEBUG SLOTMIGRATION`, from the third argument on.
    fn hinder(&mut self, args: &[&[u8]], now: Now) {
        let [which, value] = args else { return };
        let on = *value != b"0";
        match which.eq_ignore_ascii_case(b"prevent-pause") {
            true => self.jobs.hold_pauses(on, now),
            false => self.jobs.hold_claims(on),
        }
    }

    /// Whether jobs may begin here at all.
    fn check(&self, directory: &Directory) -> Result<(), String> {
        let nothing = SlotRanges::default();
        self.jobs
            .check_start(&nothing)
            .map_err(|error| format!("ERR {error}"))?;
        if directory.imports_by_hand {
            return Err(BY_HAND_IN.into());
        }
        if directory.migrates_by_hand {
            return Err(BY_HAND_OUT.into());
        }
        Ok(())
    }

    fn migrate_slots(
        &mut self,
        args: &[&[u8]],
        directory: &Directory,
        now: Now,
    ) -> Result<(), String> {
        self.check(directory)?;
        let me = self.cx.me;
        let is_mine = |slot| directory.owner(slot).is_some_and(|owner| owner.node == me);
        let moves = commands::migrate_slots(args, me, is_mine, directory)?;
        // All or none.
        for m in &moves {
            self.jobs
                .check_start(&m.slots)
                .map_err(|error| format!("ERR {error}"))?;
            if directory.has_log(m.target_node) == Some(true) {
                return Err(HAS_LOG.into());
            }
        }
        for m in moves {
            let job = JobId(rand::random());
            tracing::info!(
                "Slot migration {job} of {} to {} begins",
                m.slots,
                m.target_node
            );
            self.jobs
                .start(job, m.slots, (m.target, m.target_node), now)
                .map_err(|error| format!("ERR {error}"))?;
        }
        Ok(())
    }

    /// An `Ok` means that the answer comes later.
    fn sync_slots(
        &mut self,
        token: DeferredToken,
        args: &[&[u8]],
        directory: &Directory,
        now: Now,
    ) -> Result<(), String> {
        if !args[0].eq_ignore_ascii_case(b"establish") {
            let word = String::from_utf8_lossy(args[0]).to_ascii_uppercase();
            return Err(match LinkMessage::parse(args) {
                Some(_) => format!(
                    "ERR CLUSTER SYNCSLOTS {word} should only be used by slot migration clients"
                ),
                None => "ERR syntax error".into(),
            });
        }
        self.check(directory)?;
        let e = commands::establish(&args[1..], self.cx.me, directory)?;
        if commands::owner_of(&e.slots, directory)? != e.source_node {
            return Err(DISAGREES.into());
        }
        if directory.has_log(e.source_node) == Some(true) {
            return Err(HAS_LOG.into());
        }
        self.jobs
            .establish(e.job, e.slots, (e.source, e.source_node), now)
            .map_err(|error| format!("ERR {error}"))?;
        self.establishing.insert(e.job, token);
        Ok(())
    }

    fn wish(&self, wish: Wish) {
        // The control thread's loop ends only with the process.
        let _ = self.wishes.send(wish);
    }

    /// Does what the jobs want done.
    async fn drive(&mut self) {
        while let Some(action) = self.jobs.poll_action() {
            match action {
                PlainAction::Source(job, action) => self.drive_source(job, action).await,
                PlainAction::Target(job, action) => self.drive_target(job, action).await,
                PlainAction::Claim(job, slots) => {
                    if let Some(it) = self.jobs.target_job(job) {
                        let source = it.source_node();
                        let at = Clock::here().now();
                        self.wish(Wish::Claim(Claim {
                            job,
                            slots,
                            source,
                            at,
                        }));
                    }
                }
                PlainAction::Grant(slots, to) => self.wish(Wish::Grant(slots, to)),
                PlainAction::EndGrant(slots) => self.wish(Wish::EndGrant(slots)),
                PlainAction::Drop(job, message) => self.drop_import(job, message).await,
            }
        }
    }

    /// Deletes the keys of a job that has failed. If they are few, at once: the link is closed behind that, and
    /// whoever sees it closed may offer the slots again.
    async fn drop_import(&mut self, job: JobId, message: String) {
        let executor = self.cx.executor.clone();
        for _ in 0..DROPS_AT_ONCE {
            match executor.run(DropPlainImport(job, message.clone())).await {
                Ok(Dropping::More) => {}
                Ok(Dropping::Later) => break,
                Ok(Dropping::Done) => {
                    let now = self.now();
                    return self.jobs.on_dropped(job, now);
                }
                Ok(Dropping::NotOurs) | Err(_) => return,
            }
        }
        let tx = self.tx.clone();
        tokio::spawn(async move {
            if drop_keys(&executor, job, message).await {
                // The task runs as long as the process.
                let _ = tx.send(Input::Dropped(job));
            }
        });
    }

    async fn drive_source(&mut self, job: JobId, action: SourceAction) {
        let now = self.now();
        let executor = self.cx.executor.clone();
        match action {
            SourceAction::Connect(node) => {
                let Some(peer) = self.directory.peer(node).cloned() else {
                    let why = "target node not found";
                    return self.jobs.source(job, now, |it| it.on_link_down(why, now));
                };
                let tx = self.tx.clone();
                let limit = Duration::from_millis(self.cx.limits.handshake_timeout_ms);
                let link = Link::open(peer, self.cx.credentials.clone(), limit, move |event| {
                    // The task outlives its links.
                    let _ = tx.send(Input::Link(job, event));
                });
                let flow = Arc::default();
                self.running.insert(job, Running { link, flow });
            }
            SourceAction::Establish => {
                if let (Some(running), Some(it)) =
                    (self.running.get(&job), self.jobs.source_job(job))
                {
                    let argv = commands::establish_argv(job, self.cx.me, it.slots(), None);
                    let mut bytes = Vec::new();
                    encode_command(&argv, &mut bytes);
                    // A link that is down says so itself.
                    let _ = running.link.out.send(bytes);
                }
            }
            SourceAction::BeginSnapshot => self.begin_snapshot(job).await,
            SourceAction::Send(message) => {
                if message == LinkMessage::FailoverGranted && planted("claim_not_awaited") {
                    self.wish(Wish::Resume(job));
                }
                if let Some(running) = self.running.get(&job) {
                    let mut bytes = Vec::new();
                    message.encode(&mut bytes);
                    // As above.
                    let _ = running.link.out.send(bytes);
                }
            }
            SourceAction::Pause => {
                let Some(it) = self.jobs.source_job(job) else {
                    return;
                };
                let (slots, lag) = (it.slots().clone(), it.lag_bytes());
                tracing::info!(
                    "Pausing writes (remaining_repl_size is {lag}) to allow slot migration {job} to finalize failover."
                );
                let pause = PauseSlots(PauseId::Job(job), slots);
                let paused = executor.run(pause).await;
                let now = self.now();
                self.jobs.source(job, now, |it| match paused {
                    Ok(position) => it.on_paused(position, now),
                    Err(_) => it.on_refused("The node is stopping", now),
                });
            }
            SourceAction::Resume => self.wish(Wish::Resume(job)),
            SourceAction::CloseLink => {
                self.running.remove(&job);
                // As above.
                let _ = executor.run(EndExport(job)).await;
            }
            SourceAction::Finished(ending) => {
                self.running.remove(&job);
                tracing::info!("Slot migration {job} away from here: {}", ending.as_str());
            }
            // The jobs answer these themselves.
            SourceAction::Propose(_) | SourceAction::Deliver(_) => {}
        }
    }

    async fn begin_snapshot(&mut self, job: JobId) {
        let (Some(running), Some(it)) = (self.running.get(&job), self.jobs.source_job(job)) else {
            return;
        };
        let (out, flow, slots) = (
            running.link.out.clone(),
            running.flow.clone(),
            it.slots().clone(),
        );
        let form = running.link.key_form();
        let executor = self.cx.executor.clone();
        let begin = BeginExport(job, slots, form, out, flow.clone());
        let begun = executor.run(begin).await;
        let now = self.now();
        let Ok(Some(keys)) = begun else {
            let why = "Failed to start snapshot";
            return self.jobs.source(job, now, |it| it.on_refused(why, now));
        };
        self.jobs
            .source(job, now, |it| it.on_snapshot_begun(keys, now));
        let (tx, window) = (self.tx.clone(), self.cx.limits.window_bytes);
        tokio::spawn(pump(job, executor, flow, window, move |step| {
            // The task outlives its jobs.
            let _ = tx.send(Input::Snapshot(job, step));
        }));
    }

    async fn drive_target(&mut self, job: JobId, action: TargetAction) {
        let executor = self.cx.executor.clone();
        match action {
            TargetAction::ReplyEstablish(reply) => {
                if let Some(token) = self.establishing.remove(&job) {
                    self.begin_import(job, token, reply).await;
                }
            }
            TargetAction::Send(LinkMessage::RequestPause) => self.wish(Wish::AskForPause(job)),
            TargetAction::Send(message) => {
                // Without an executor there is no link.
                let _ = executor.run(SendOnImport(job, message)).await;
            }
            TargetAction::CloseLink => {
                // As above.
                let _ = executor.run(CloseImport(job)).await;
            }
            TargetAction::Finished(ending) => {
                tracing::info!("Slot migration {job} to here: {}", ending.as_str());
            }
            // The jobs answer these themselves.
            TargetAction::Propose(_) | TargetAction::Ask { .. } => {}
        }
    }

    /// Answers `ESTABLISH`. What the client sends from then on is data.
    async fn begin_import(&mut self, job: JobId, token: DeferredToken, reply: Result<(), String>) {
        let it = self.jobs.target_job(job);
        let Some((source, slots)) = it.map(|it| (it.source_node(), it.slots().clone())) else {
            let error = reply.err().unwrap_or_else(|| "the job is over".into());
            return self
                .reply(token, encoded(&Err(format!("ERR {error}"))))
                .await;
        };
        if let Err(error) = reply {
            self.reply(token, encoded(&Err(format!("ERR {error}"))))
                .await;
            let now = self.now();
            return self.jobs.target(job, now, |it| it.give_up(&error, now));
        }
        let begin = BeginPlainImport(token, job, source, slots, commands::established());
        if let Ok(Err(error)) = self.cx.executor.run(begin).await {
            let now = self.now();
            self.jobs.target(job, now, |it| it.give_up(&error, now));
        }
    }
}

/// `+OK`, or the error.
fn encoded(result: &Result<(), String>) -> Vec<u8> {
    let mut out = Vec::new();
    match result {
        Ok(()) => write::ok(&mut out),
        Err(error) => write::error(&mut out, error.as_bytes()),
    }
    out
}

/// Deletes the keys of a job that has failed, in steps between which clients have their turn. Whether it was this
/// node's to do.
async fn drop_keys(executor: &ExecutorHandle, job: JobId, message: String) -> bool {
    loop {
        match executor.run(DropPlainImport(job, message.clone())).await {
            Ok(Dropping::More) => {}
            Ok(Dropping::Later) => tokio::time::sleep(DROP_WAIT).await,
            Ok(Dropping::Done) => return true,
            Ok(Dropping::NotOurs) | Err(_) => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_executor::seam::{Wake, executor_queue};

    fn argv(line: &str) -> Vec<Bytes> {
        line.split(' ')
            .map(|word| Bytes::copy_from_slice(word.as_bytes()))
            .collect()
    }

    /// It knows whether slots could be taken. And it may have heard of the target's claim, and wait for
    /// room for `nodes.conf`.
    #[tokio::test]
    async fn writes_wait_and_go_on_when_the_loop_says_so() {
        let (executor, _inbox) = executor_queue(Wake::Channel);
        let (tx, _inputs) = mpsc::unbounded_channel();
        let (wishes, mut wished) = mpsc::unbounded_channel();
        let cx = PlainContext {
            me: NodeId([1; 20]),
            executor,
            credentials: Credentials::default(),
            limits: Limits::default(),
            log_max: 1,
        };
        let mut task = Task {
            jobs: PlainMigrations::new(cx.me, cx.limits, cx.log_max),
            cx,
            tx,
            wishes,
            busy: Arc::default(),
            started: Clock::here().now(),
            running: BTreeMap::new(),
            establishing: BTreeMap::new(),
            directory: Arc::default(),
        };
        let job = JobId([3; 20]);
        let request = TargetAction::Send(LinkMessage::RequestPause);
        let asked = tokio::time::timeout(Duration::from_secs(5), task.drive_target(job, request));
        assert!(asked.await.is_ok(), "the executor is not asked");
        assert!(matches!(wished.try_recv(), Ok(Wish::AskForPause(it)) if it == job));
        let asked = LinkEvent::Message(LinkMessage::RequestPause);
        task.on_link(job, asked).await;
        assert!(matches!(wished.try_recv(), Ok(Wish::HearOfPause(it)) if it == job));
        let resumed = task.drive_source(job, SourceAction::Resume);
        let resumed = tokio::time::timeout(Duration::from_secs(5), resumed).await;
        assert!(resumed.is_ok(), "the executor is not asked");
        assert!(matches!(wished.try_recv(), Ok(Wish::Resume(it)) if it == job));
    }

    #[test]
    fn slots_are_not_opened_by_hand_while_jobs_run() {
        let (tx, _rx) = mpsc::unbounded_channel();
        let it = PlainMigration {
            tx,
            busy: Arc::default(),
        };
        let setslot = argv("CLUSTER SETSLOT 0 STABLE");
        assert_eq!(it.refusal(&setslot), None);
        it.busy.exports.store(true, Ordering::Relaxed);
        let refusal = it.refusal(&setslot).unwrap_or_default();
        assert!(refusal.starts_with(b"-ERR Slot export"));
        it.busy.imports.store(true, Ordering::Relaxed);
        let refusal = it.refusal(&setslot).unwrap_or_default();
        assert!(refusal.starts_with(b"-ERR Slot import"));
        assert_eq!(it.refusal(&argv("CLUSTER NODES")), None);
    }
}
