//! Coordinates a distributed command on the node that received it from the client, as a sequence of
//! [rounds](super::round).
//!
//! ```text
//! query     Read
//! change    Check ─► Delete (only with DD, once per batch) ─► Change ─► Install
//! ```
//!
//! If the first round finds that the shards' definitions differ, `Fetch` and `Install` synchronize
//! them, and the command restarts. Every change of definitions is executed on the shard that owns
//! slot 0, which puts the changes in one order.

use holdfast_aggregate::Result;
use holdfast_engine::fanout::{FanOut, Next, Progress};
use holdfast_engine::{Call, Command, Engine};

use super::messages::{Batch, ShardResponse, Task};
use super::round::{Gathered, Round, RoundOptions, Step};
use super::version::{Version, databases};
use super::wire::Reader;
use super::{info_has, replies};
use crate::commands::indexes::DROPPED_BATCH;
use crate::definitions::{Definitions, TRANSIENT_BYTES};
use crate::query::profile::Profile;
use crate::rows::{Class, deletes_documents};
use crate::sliced::Merge;
use crate::state::State;
use crate::{aggregate, query};

/// How long a shard lets a query wait for its index to be built.
const BUILD_MS: u64 = 30_000;

/// Extra time beyond `TIMEOUT` for a shard to report its own timeout.
const GRACE_MS: u64 = 100;

const UNSETTLED: &str = "TRYAGAIN The shards differ in their definitions for search";
const OVERTAKEN: &str = "TRYAGAIN Another change of definitions has replaced this one";

#[derive(Default)]
struct Coordinator {
    /// The client's command, or `None` if this fan-out only synchronizes the shards' definitions.
    command: Option<(&'static Command, Class)>,
    argv: Vec<Vec<u8>>,
    manner: RoundOptions,
    /// The current round. `None` before the first round starts.
    round: Option<Round>,
    /// The pipeline of an aggregation, which follows the last round.
    merge: Option<Merge>,
    began_ns: u64,
    /// Whether the shards' definitions have already been synchronized for this command.
    has_shared: bool,
    /// The newest definitions version seen in the first round.
    newest: Version,
    /// The error that prevented some shards from being synchronized, if any.
    missing: Option<String>,
    /// Whether a round that modifies data has been started.
    has_written: bool,
    /// The [`ShardResponse::subject`] of the index whose documents are being deleted.
    emptied: Option<u64>,
    /// The lowest number of documents that the shards have reported during a deletion.
    undeleted: u64,
    /// The saved reply of an applied change.
    reply: Vec<u8>,
}

pub(super) fn begin(command: &'static Command, argv: &[&[u8]]) -> Box<dyn FanOut> {
    let command = Class::of(&command.spec).map(|class| (command, class));
    Box::new(Coordinator::new(command, argv))
}

pub(super) fn share(engine: &Engine) -> Vec<(u16, Box<dyn FanOut>)> {
    let asker = || -> Box<dyn FanOut> { Box::new(Coordinator::new(None, &[])) };
    databases(engine).map(|db| (db, asker())).collect()
}

/// Returns the responses whose definitions may be authoritative. A shard without slots may have
/// unrelated definitions from elsewhere. It therefore counts only if its definitions descend from
/// the same first change as the slot owners', or if the owners have no version.
fn entitled(pieces: &[ShardResponse]) -> impl Iterator<Item = &ShardResponse> {
    let owners = pieces.iter().filter(|it| !it.slots.is_empty());
    let own = owners.map(|it| it.version).max().unwrap_or_default();
    let is_any = own == Version::default();
    let counts = move |it: &&ShardResponse| {
        is_any || !it.slots.is_empty() || it.version.has_same_origin(own)
    };
    pieces.iter().filter(counts)
}

/// Returns how often a round copies its request: to a question and to a link for each shard.
fn copies(at: &Progress<'_>) -> usize {
    2 * at.shards.len() + 1
}

fn check_room(call: &Call<'_>, bytes: usize) -> Result<()> {
    query::check_room(bytes, call.room().max(TRANSIENT_BYTES))
}

impl FanOut for Coordinator {
    fn advance(&mut self, engine: &mut Engine, call: &mut Call<'_>, mut at: Progress<'_>) -> Next {
        if self.round.is_none() && self.merge.is_none() {
            let bytes: usize = self.argv.iter().map(|it| it.len() + size_of_val(it)).sum();
            match check_room(call, copies(&at) * bytes) {
                Ok(()) => self.start(engine, call, &at),
                Err(error) => call.reply.error(error.as_bytes()),
            }
        }
        while let Some(mut round) = self.round.take() {
            let result = match round.advance(&mut at) {
                Step::Needs(next) => {
                    self.round = Some(round);
                    return next;
                }
                Step::Done(gathered) => self.go_on(engine, call, round.task, gathered, &mut at),
                Step::Failed(error) if self.has_written => {
                    Err(format!("{error}. The change may have been made"))
                }
                Step::Failed(error) => Err(error),
            };
            if let Err(error) = result {
                call.reply.fail(0, error.as_bytes());
            }
        }
        match self.merge.take().map(|it| it.advance(engine, call)) {
            Some(Ok(unfinished)) => self.merge = unfinished,
            Some(Err(error)) => call.reply.error(error.as_bytes()),
            None => {}
        }
        match self.merge {
            Some(_) => Next::Wait(at.now_ms),
            None => Next::Done,
        }
    }

    fn has_written(&self) -> bool {
        self.has_written
    }
}

impl Coordinator {
    fn new(command: Option<(&'static Command, Class)>, argv: &[&[u8]]) -> Coordinator {
        Coordinator {
            command,
            argv: argv.iter().map(|it| it.to_vec()).collect(),
            undeleted: u64::MAX,
            ..Coordinator::default()
        }
    }

    fn words(&self) -> Vec<&[u8]> {
        self.argv.iter().map(Vec::as_slice).collect()
    }

    fn start(&mut self, engine: &mut Engine, call: &mut Call<'_>, at: &Progress<'_>) {
        let argv = self.words();
        let words = argv.get(2..).unwrap_or_default();
        // Ignore parse errors here; the shards report them.
        let options = match self.command.map(|it| it.1) {
            Some(Class::Search) => query::parts::options(words),
            Some(Class::Aggregate) => aggregate::parts::options(words),
            Some(Class::Hybrid) => aggregate::hybrid::options(words),
            Some(Class::Profile) => match query::profiled(words) {
                Ok((true, words)) => query::parts::options(words),
                Ok((false, words)) => aggregate::parts::options(words),
                Err(_) => None,
            },
            _ => None,
        };
        let is_lenient = match self.command {
            None => true,
            Some((_, Class::Info)) => info_has(&argv, "SOMESHARDS"),
            _ => options.as_ref().is_some_and(|it| it.some_shards),
        };
        let usual_ms = State::with(engine, |state, _| state.settings.timeout_ms);
        let limit_ms = match options.map_or(0, |it| it.timeout_ms.unwrap_or(usual_ms)) {
            0 if is_lenient => at.time_limit_ms,
            0 => BUILD_MS + at.time_limit_ms,
            timeout_ms => timeout_ms.saturating_add(GRACE_MS),
        };
        self.manner = RoundOptions {
            end_ms: at.now_ms.saturating_add(limit_ms),
            is_lenient,
            asks_itself: self.command.is_none(),
            avoids_replicas: false,
            random: call.rng.next_u64(),
        };
        self.began_ns = engine.finding.clock.now_ns();
        self.ask_first(engine);
    }

    fn ask(&mut self, task: Task) {
        let is_clients = !matches!(task, Task::Fetch(_) | Task::Install(..));
        let argv = (is_clients && self.command.is_some()).then_some(&self.argv[..]);
        self.has_written |= matches!(task, Task::Delete(_) | Task::Change(..));
        self.round = Some(Round::new(task, argv, self.manner));
    }

    fn ask_first(&mut self, engine: &mut Engine) {
        self.ask(match self.command {
            None | Some((_, Class::Change)) => Task::Check,
            Some(_) => Task::Read(State::with(engine, |it, _| it.settings.default_dialect)),
        });
    }

    /// Handles a completed round: starts the next one or writes the reply.
    fn go_on(
        &mut self,
        engine: &mut Engine,
        call: &mut Call<'_>,
        task: Task,
        Gathered { pieces, missing }: Gathered,
        at: &mut Progress<'_>,
    ) -> Result<()> {
        let is_first = matches!(task, Task::Read(_) | Task::Check);
        if let Some(missing) = missing.as_ref().filter(|_| self.command.is_none()) {
            // Only a shard that owns slots can establish which definitions are authoritative.
            let tells =
                |it: &ShardResponse| !it.slots.is_empty() && it.version != Version::default();
            if !pieces.iter().any(tells) {
                return Err(missing.clone());
            }
            self.missing = Some(missing.clone());
        }
        if is_first && !self.agree(&pieces) {
            if at.now_ms >= self.manner.end_ms {
                return Err(UNSETTLED.into());
            }
            // A replica may simply be lagging, so retry on the primaries before synchronizing
            // definitions.
            match at.reads_replicas && !self.manner.avoids_replicas && self.command.is_some() {
                true => self.ask_primaries(engine),
                false => self.ask(Task::Fetch(self.newest)),
            }
            return Ok(());
        }
        // The definitions may be on a shard that has just handed off its last slots.
        let has_none = self.newest == Version::default() && !self.has_shared;
        if is_first && has_none && at.shards.iter().any(|it| it.slots.is_empty()) {
            self.ask(Task::Fetch(self.newest));
            return Ok(());
        }
        if let Some(failed) = pieces.iter().find(|it| it.has_failed) {
            call.reply.error(&failed.body);
            return Ok(());
        }
        // Once a change is made, its installation must not be refused.
        if matches!(task, Task::Check) && self.command.is_some() {
            check_room(
                call,
                Definitions::of(engine, call.db).copied_bytes(copies(at)),
            )?;
        }
        let mut bodies = pieces.iter().filter(|it| !it.body.is_empty());
        let change = Task::Change(self.newest, self.manner.random, self.emptied);
        match (task, self.command) {
            (Task::Read(_), Some((_, class))) => {
                return self.merge(engine, call, class, pieces, missing);
            }
            (Task::Check, Some((it, _))) if deletes_documents(&it.spec, &self.words()) => {
                self.begin_deletion(&pieces);
            }
            (Task::Delete(Some(batch)), _) if bodies.clone().next().is_some() => {
                let left = bodies.try_fold(0, |sum: u64, it| {
                    Reader::new(&it.body)
                        .number()
                        .map(|it| sum.saturating_add(it))
                })?;
                self.delete_more(batch, left, at);
            }
            (Task::Check | Task::Delete(_), Some(_)) => self.ask(change),
            (Task::Change(..), _) => match bodies.next() {
                Some(piece) => {
                    let mut from = Reader::new(&piece.body);
                    self.reply = from.bytes()?.to_vec();
                    self.ask(Task::Install(from.rest().to_vec(), true));
                }
                None => self.ask(Task::Fetch(self.newest)),
            },
            (Task::Fetch(_), _) => match entitled(&pieces)
                .filter(|it| !it.body.is_empty())
                .max_by_key(|it| it.version)
            {
                Some(piece) => {
                    check_room(call, copies(at) * piece.body.len())?;
                    self.ask(Task::Install(piece.body.clone(), false));
                }
                None => self.ask_first(engine),
            },
            (Task::Install(_, false), Some(_)) => {
                self.has_shared = true;
                self.ask_first(engine);
            }
            (Task::Install(_, true), _) => match bodies.all(|it| it.body == [1]) {
                true => call.reply.adopt(std::mem::take(&mut self.reply)),
                false => return Err(OVERTAKEN.into()),
            },
            (_, None) => match self.missing.take() {
                Some(missing) => return Err(missing),
                None => call.reply_ok(),
            },
        }
        Ok(())
    }

    /// Starts a deletion. An alias is resolved only once, even if the command restarts, so that all
    /// rounds act on the same index.
    fn begin_deletion(&mut self, checks: &[ShardResponse]) {
        if self.emptied.is_none() {
            self.emptied = checks.first().map(|it| it.subject);
            if let Some(named) = checks.iter().find(|it| !it.body.is_empty()) {
                self.argv[1].clone_from(&named.body);
            }
        }
        let limit = DROPPED_BATCH as u64;
        let batch = self.emptied.map(|subject| Batch { limit, subject });
        self.ask(Task::Delete(batch));
    }

    /// Starts the next round of a deletion, after the shards have reported `left` documents.
    fn delete_more(&mut self, mut batch: Batch, left: u64, at: &Progress<'_>) {
        // The deletion must end even if clients keep adding documents.
        if left >= self.undeleted {
            batch.limit = batch.limit.saturating_mul(2);
        }
        self.undeleted = self.undeleted.min(left);
        self.manner.end_ms = at.now_ms.saturating_add(BUILD_MS + at.time_limit_ms);
        self.ask(Task::Delete(Some(batch)));
    }

    fn ask_primaries(&mut self, engine: &mut Engine) {
        self.manner.avoids_replicas = true;
        self.ask_first(engine);
    }

    /// Records the newest version, and returns whether all shards have it. After one
    /// synchronization, it suffices that they agree on the named index, so that concurrent changes
    /// cannot starve the command.
    fn agree(&mut self, pieces: &[ShardResponse]) -> bool {
        self.newest = entitled(pieces)
            .map(|it| it.version)
            .max()
            .unwrap_or_default();
        let is_same = |it: &[ShardResponse]| it[0].subject == it[1].subject;
        pieces.iter().all(|it| it.version == self.newest)
            || self.has_shared && pieces.windows(2).all(is_same)
    }

    fn merge(
        &mut self,
        engine: &mut Engine,
        call: &mut Call<'_>,
        class: Class,
        pieces: Vec<ShardResponse>,
        missing: Option<String>,
    ) -> Result<()> {
        let (argv, clock) = (self.words(), engine.finding.clock);
        let bodies: Vec<&[u8]> = pieces.iter().map(|it| &it.body[..]).collect();
        let (mut class, mut words) = (class, argv.get(2..).unwrap_or_default());
        let mut profile = Profile::default();
        if class == Class::Profile {
            let (searches, rest) = query::profiled(words).map_err(|_| "ERR syntax error")?;
            class = if searches {
                Class::Search
            } else {
                Class::Aggregate
            };
            (words, profile) = (rest, Profile::since(clock, self.began_ns));
        }
        profile.warning = missing;
        if matches!(class, Class::Tags | Class::Spellcheck) {
            /// Short words take this many times their encoded size.
            const EXPANSION: usize = 12;
            let bytes: usize = bodies.iter().map(|it| it.len()).sum();
            query::check_room(EXPANSION * bytes, call.room())?;
        }
        match class {
            Class::Search => query::parts::merge_hits(call, words, &bodies, &mut profile),
            Class::Spellcheck => query::parts::merge_misspelled(call, &bodies),
            Class::Aggregate => {
                self.merge = Some(Merge::new(call, words, pieces, profile));
                Ok(())
            }
            Class::Hybrid => {
                let report = aggregate::hybrid::Report {
                    clock,
                    began_ns: self.began_ns,
                    warning: profile.warning,
                };
                aggregate::hybrid::merge_rankings(engine, call, words, &bodies, report)
            }
            Class::Info => replies::info(call, &bodies),
            Class::Tags => replies::union(call, &bodies),
            Class::Documents => replies::documents(call, &bodies, self.names_several()),
            Class::Definitions | Class::Profile | Class::Change => {
                let newest = pieces.iter().max_by_key(|it| it.version);
                newest.iter().for_each(|it| call.reply.raw(&it.body));
                Ok(())
            }
        }
    }

    fn names_several(&self) -> bool {
        self.command.is_some_and(|it| it.0.spec.name == "ft.mget")
    }
}
