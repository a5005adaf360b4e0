//! Handles the commands that start, list, cancel and query jobs: `CLUSTER MIGRATESLOTS` and related
//! subcommands.

use super::questions::new_job_id;
use super::{OLDER_MEMBER, PendingCommand, Task};
use crate::migration::{commands, siblings};
use crate::reply::{error, is_command};
use bytes::Bytes;
use holdfast_executor::mailbox::DeferredToken;
use holdfast_executor::requests::AnswerWith;
use holdfast_ids::{NodeId, ShardId, SlotEpoch};
use holdfast_resp::Proto;
use holdfast_slot_migration::{Now, Request, RequestId, SlotEpochs, SlotRecord, followed_views};

/// The error for a migration to a non-durable target. This is refused because the source cannot
/// undo a committed hand-off. If the link failed at that moment, such a target would drop the only
/// copy of the keys.
const TARGET_NOT_DURABLE: &str = "ERR The target node is not under 'durability quorum'";

/// The error for a source without a log. If the link failed after the last of the data, the job's
/// outcome could not be determined.
const SOURCE_NOT_DURABLE: &str = "ERR The source node is not under 'durability quorum'. Move the slots with CLUSTER SETSLOT \
                            and MIGRATE";

impl Task {
    /// Executes a command. If it names a node that has not yet reported whether it is durable,
    /// defers it until the report arrives or its deadline passes.
    ///
    /// A node reports this in its first bus message after this node's start, which normally takes
    /// milliseconds.
    pub(super) async fn take_command(&mut self, it: PendingCommand) {
        match self.unheard_peer(&it.argv) {
            None => self.on_command(it.token, &it.argv, it.proto).await,
            Some(node) if self.now().mono_ms >= it.until_ms => {
                let why = format!(
                    "ERR Node {node} has not responded since this node started, so it is unknown \
                     whether it is under 'durability quorum'. Try again in a moment"
                );
                self.answer(it.token, Err(why)).await;
            }
            Some(_) => {
                self.directory.request_refresh();
                self.unheard.push(it);
            }
        }
    }

    fn unheard_peer(&self, argv: &[Bytes]) -> Option<NodeId> {
        let args: Vec<&[u8]> = argv.iter().map(|arg| &arg[..]).collect();
        let directory = self.directory.get();
        let is_unheard = |node: &NodeId| {
            let peer = directory.peer(*node).filter(|_| *node != self.cx.me);
            peer.is_some_and(|peer| peer.has_log.is_none())
        };
        commands::other_sides(&args).into_iter().find(is_unheard)
    }

    async fn on_command(&mut self, token: DeferredToken, argv: &[Bytes], proto: Proto) {
        let (name, args) = commands::split(argv);
        let (rest, now) = (&args[..], self.now());
        let result = match name.as_slice() {
            b"migrateslots" if rest.len() >= 2 => self.migrate_slots(rest, now).map(|()| ok()),
            b"getslotmigrations" if rest.is_empty() => Ok(self.views(proto).await),
            b"cancelslotmigrations"
                if rest.is_empty() || rest.len() == 1 && rest[0].eq_ignore_ascii_case(b"all") =>
            {
                self.jobs.cancel_all(now).map(|()| ok()).map_err(error)
            }
            b"syncslots" if !rest.is_empty() => {
                if let [word, shard] = rest
                    && word.eq_ignore_ascii_case(b"state")
                    && let Some(shard) = ShardId::parse(shard)
                {
                    let answer =
                        AnswerWith(token, Box::new(move |ex| siblings::state_reply(ex, shard)));
                    // If the executor has exited, no client is waiting.
                    let _ = self.cx.executor.begin(answer).await;
                    return;
                }
                let logs_epochs = self.logs_epochs().await;
                match self.sync_slots(token, rest, logs_epochs, now) {
                    Ok(()) => return,
                    Err(error) => Err(error),
                }
            }
            other => Err(commands::wrong_arity(other)),
        };
        self.answer(token, result).await;
    }

    /// Refuses a command that would start a job that a standby could not follow.
    pub(super) async fn check_pairing(&self, argv: &[Bytes]) -> Result<(), &'static str> {
        let args: Vec<&[u8]> = argv.iter().map(|arg| &arg[..]).collect();
        if is_command(argv, &["cluster", "syncslots", "export"]) {
            return self.check_move(None).await;
        }
        let directory = self.directory.get();
        for node in commands::other_sides(&args) {
            if let Some(peer) = directory.peer(node) {
                self.check_move(Some(peer.shard)).await?;
            }
        }
        Ok(())
    }

    /// See `Executor::move_refusal`.
    pub(super) async fn check_move(&self, other: Option<ShardId>) -> Result<(), &'static str> {
        let refusal = self.cx.executor.read(move |ex| ex.move_refusal(other));
        refusal.await.ok().flatten().map_or(Ok(()), Err)
    }

    async fn views(&self, proto: Proto) -> Vec<u8> {
        let mut views = self.jobs.views();
        if self.jobs.slots().is_none() {
            let executor = &self.cx.executor;
            let slots = executor.read(|ex| ex.core.shard.journal.slots().cloned());
            if let Ok(Some(slots)) = slots.await {
                views.splice(0..0, followed_views(&slots));
            }
        }
        let mut out = Vec::new();
        commands::write_views(&views, proto, &mut out);
        out
    }

    fn migrate_slots(&mut self, args: &[&[u8]], now: Now) -> Result<(), String> {
        let Some(slots) = self.jobs.slots() else {
            return Err("ERR Slot migration can only be used on primary nodes.".into());
        };
        let directory = self.directory.get();
        let moves = commands::migrate_slots(args, self.cx.me, |slot| slots.owns(slot), &directory)?;
        let has_log = |m: &commands::Move| directory.has_log(m.target_node) == Some(true);
        if !moves.iter().all(has_log) {
            return Err(TARGET_NOT_DURABLE.into());
        }
        // Validate every group first, so that either all jobs start or none.
        for m in &moves {
            let record = SlotRecord::Export {
                job: new_job_id(directory.line),
                slots: m.slots.clone(),
                target: m.target,
                target_node: m.target_node,
            };
            slots.check(&record).map_err(error)?;
        }
        for m in moves {
            let job = new_job_id(directory.line);
            m.log_start(job);
            self.jobs
                .start(job, m.slots, m.target, m.target_node, now)
                .map_err(error)?;
        }
        Ok(())
    }

    /// Handles `CLUSTER SYNCSLOTS`. `Ok` means that the reply is sent later.
    fn sync_slots(
        &mut self,
        token: DeferredToken,
        args: &[&[u8]],
        logs_epochs: bool,
        now: Now,
    ) -> Result<(), String> {
        if args[0].eq_ignore_ascii_case(b"establish") {
            let directory = self.directory.get();
            let e = commands::establish(&args[1..], self.cx.me, &directory)?;
            if directory.has_log(e.source_node) != Some(true) {
                return Err(SOURCE_NOT_DURABLE.into());
            }
            // If the source sends no epochs, treat the slots as newly assigned to this shard.
            let me = self.jobs.slots().map(|slots| slots.shard());
            let fresh = match logs_epochs {
                true => SlotEpoch::taken(directory.next_epoch, me.unwrap_or(e.source)),
                false => SlotEpoch::default(),
            };
            let epochs = e.epochs;
            let epochs = epochs.unwrap_or_else(|| SlotEpochs::uniform(&e.slots, fresh));
            if !logs_epochs && !epochs.are_least() {
                return Err(format!("ERR {OLDER_MEMBER}"));
            }
            self.jobs
                .establish(e.job, e.slots, e.source, e.source_node, epochs, now)
                .map_err(error)?;
            self.establishing.insert(e.job, token);
            return Ok(());
        }
        if let Some(parsed) = commands::request(args) {
            let (asked, mut request) = parsed?;
            let Some(slots) = self.jobs.slots().filter(|slots| slots.shard() == asked) else {
                return Err(
                    "NOTPRIMARY This node is not the primary of the requested shard".into(),
                );
            };
            if let Request::Export {
                slots: wanted,
                target,
                target_node,
            } = &mut request
                && let Some(marked) = wanted.iter().find_map(|slot| slots.migrating(slot))
                && let Some(peer) = self.directory.get().peer(marked)
                && peer.shard == *target
            {
                // Record the node that `SETSLOT … MIGRATING` named as the target, instead of the
                // requesting node. The two differ if the target shard has changed its leader since.
                *target_node = marked;
            }
            self.next_request += 1;
            let id = RequestId(self.next_request);
            let job = match &request {
                Request::Outcome(job) => Some(*job),
                Request::HandedOff(_) | Request::Export { .. } | Request::HandOff(_) => None,
            };
            self.asking.insert(id, (token, job));
            let fresh = new_job_id(self.directory.get().line);
            self.jobs.on_request(id, request, fresh, now);
            return Ok(());
        }
        Err(commands::misplaced(args))
    }
}

fn ok() -> Vec<u8> {
    b"+OK\r\n".to_vec()
}
