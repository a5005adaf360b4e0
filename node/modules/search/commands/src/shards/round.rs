//! One round of a distributed command: sends a request to all shards and retries until each slot is
//! covered exactly once.
//!
//! Each response lists the slots that its shard owned at the time. If slots moved during the round,
//! some are missing or duplicated, and all shards are queried again. A manually migrated slot has
//! keys on two shards, and keys move only from the owner to the target. The owner therefore lists
//! the keys that it covered, and the target is then queried for the rest.

use std::collections::BTreeMap;

use holdfast_engine::fanout::{Answer, Next, Progress, Question, Shard};
use holdfast_ids::{NodeId, SlotSet};

use super::messages::{Note, ShardResponse, SlotKeys, Task};
use super::version::Version;

/// Cap on the exponential backoff between attempts.
const PAUSE_MS_MAX: u64 = 50;
/// With `SOMESHARDS`, slots that are still missing after this many attempts are omitted.
const LENIENT_ATTEMPTS: u32 = 5;
/// Maximum number of slot ranges, and of nodes, listed in an error message.
const NAMED_MAX: usize = 5;
/// Error codes from a shard that are not worth retrying.
const FINAL: [&str; 5] = ["ERR", "NOPERM", "OOM", "MISCONF", "NOREPLICAS"];

/// Options shared by all rounds of a command.
#[derive(Clone, Copy, Default)]
pub(super) struct RoundOptions {
    /// The deadline for responses, on the monotonic clock.
    pub end_ms: u64,
    /// Whether partial results are acceptable.
    pub is_lenient: bool,
    /// Whether to query this node even if it has no slots.
    pub asks_itself: bool,
    /// Whether to query primaries even for a `READONLY` client.
    pub avoids_replicas: bool,
    /// A random number that selects among replicas and serves as the id of a change.
    pub random: u64,
}

/// The result of a round.
pub(super) struct Gathered {
    /// The owners' responses, ordered by first slot, followed by those of manual migration targets.
    pub pieces: Vec<ShardResponse>,
    /// For a partial result, a description of what is missing.
    pub missing: Option<String>,
}

pub(super) enum Step {
    Needs(Next),
    Done(Gathered),
    /// The round failed with this error message.
    Failed(String),
}

enum Stage {
    Pause { until_ms: u64 },
    Owners,
    Targets,
}

struct Asked {
    node: NodeId,
    /// The address of the shard's primary.
    address: String,
    /// Whether the node was a primary with slots when it was queried.
    is_owner: bool,
    is_replica: bool,
    /// Whether the round can complete without this node, because it is a replica or has no slots.
    is_dispensable: bool,
}

pub(super) struct Round {
    pub task: Task,
    argv: Vec<Vec<u8>>,
    is_internal: bool,
    manner: RoundOptions,
    stage: Stage,
    asked: Vec<Asked>,
    asked_ms: u64,
    pieces: Vec<ShardResponse>,
    /// The slots that the current attempt has not covered.
    missing: SlotSet,
    /// Descriptions of the failures in the current attempt.
    problems: Vec<String>,
    /// Whether this node was queried because of `asks_itself` and failed to respond.
    lacks_own: bool,
    failures: u32,
    first_failure_ms: Option<u64>,
}

impl Round {
    /// Creates a round. If `argv` is `None`, the request is internal instead of being made on
    /// behalf of a client.
    pub fn new(task: Task, argv: Option<&[Vec<u8>]>, manner: RoundOptions) -> Round {
        let internal = || vec![b"FT._DEFINE".to_vec(), b"SHARE".to_vec()];
        Round {
            task,
            argv: argv.map_or_else(internal, <[_]>::to_vec),
            is_internal: argv.is_none(),
            manner,
            stage: Stage::Pause { until_ms: 0 },
            asked: Vec::new(),
            asked_ms: 0,
            pieces: Vec::new(),
            missing: SlotSet::new(),
            problems: Vec::new(),
            lacks_own: false,
            failures: 0,
            first_failure_ms: None,
        }
    }

    pub fn advance(&mut self, at: &mut Progress<'_>) -> Step {
        if let Stage::Pause { until_ms } = self.stage {
            return Step::Needs(match at.now_ms < until_ms {
                true => Next::Wait(until_ms),
                false => self.ask_owners(at),
            });
        }
        if let Some(until_ms) = self.awaits(at) {
            return Step::Needs(Next::Wait(until_ms));
        }
        let pieces = match self.take_answers(at) {
            Ok(pieces) => pieces,
            Err(error) => return Step::Failed(error),
        };
        if let Stage::Owners = self.stage {
            self.cover(pieces);
            let is_enough = self.missing.is_empty() || self.may_lack(at);
            if is_enough && self.pieces.iter().any(|it| !it.leaving.is_empty()) {
                return Step::Needs(self.ask_targets(at));
            }
        } else {
            pieces
                .iter()
                .for_each(|it| self.missing.subtract(&it.slots));
            self.pieces.extend(pieces);
        }
        self.conclude(at)
    }

    fn question(&self, asked: &Asked, arriving: &[SlotKeys]) -> Question {
        Question {
            to: asked.node,
            argv: self.argv.clone(),
            note: Note::encode(&self.task, !asked.is_replica, arriving),
            is_internal: self.is_internal,
        }
    }

    fn ask_owners(&mut self, at: &Progress<'_>) -> Next {
        // Use replicas only for the first attempt; retries go to the primaries.
        let reads = matches!(self.task, Task::Read(_));
        let uses_replicas =
            at.reads_replicas && !self.manner.avoids_replicas && reads && self.failures == 0;
        let choose = |shard: &Shard| {
            let replica = match shard.replicas.len() as u64 {
                _ if shard.replicas.contains(&at.me) => Some(at.me),
                0 => None,
                len => Some(shard.replicas[(self.manner.random % len) as usize]),
            };
            let replica = replica.filter(|_| uses_replicas);
            Asked {
                node: replica.unwrap_or(shard.primary),
                address: shard.address.clone(),
                is_owner: replica.is_none() && !shard.slots.is_empty(),
                is_replica: replica.is_some(),
                is_dispensable: replica.is_some()
                    || shard.slots.is_empty() && shard.primary != at.me,
            }
        };
        let asks_all = matches!(self.task, Task::Fetch(it) if it == Version::default());
        let is_asked = |it: &&Shard| {
            asks_all || !it.slots.is_empty() || self.manner.asks_itself && it.primary == at.me
        };
        self.asked = at.shards.iter().filter(is_asked).map(choose).collect();
        (self.stage, self.asked_ms) = (Stage::Owners, at.now_ms);
        self.problems.clear();
        self.lacks_own = false;
        Next::Ask(self.asked.iter().map(|it| self.question(it, &[])).collect())
    }

    fn ask_targets(&mut self, at: &Progress<'_>) -> Next {
        let mut arriving: BTreeMap<usize, Vec<SlotKeys>> = BTreeMap::new();
        let all = self.pieces.iter_mut();
        for (node, keys) in all.flat_map(|it| std::mem::take(&mut it.leaving)) {
            self.missing.insert(keys.0);
            let has_node = |it: &Shard| it.primary == node || it.replicas.contains(&node);
            match at.shards.iter().position(has_node) {
                Some(shard) => arriving.entry(shard).or_default().push(keys),
                None => self.problems.push(format!("{node} has failed")),
            }
        }
        (self.stage, self.asked_ms) = (Stage::Targets, at.now_ms);
        self.asked.clear();
        let mut questions = Vec::new();
        for (shard, keys) in arriving {
            let asked = Asked {
                node: at.shards[shard].primary,
                address: at.shards[shard].address.clone(),
                is_owner: false,
                is_replica: false,
                is_dispensable: false,
            };
            questions.push(self.question(&asked, &keys));
            self.asked.push(asked);
        }
        Next::Ask(questions)
    }

    /// Marks responses as lost if they are overdue or their node no longer owns slots. Returns the
    /// earliest deadline of those still pending.
    fn awaits(&self, at: &mut Progress<'_>) -> Option<u64> {
        let mut until_ms: Option<u64> = None;
        for (asked, answer) in self.asked.iter().zip(at.answers.iter_mut()) {
            if !matches!(answer, Answer::Awaited) {
                continue;
            }
            let end_ms = match asked.is_dispensable {
                true => self.manner.end_ms.min(self.asked_ms + at.time_limit_ms / 2),
                false => self.manner.end_ms,
            };
            let owns = |it: &Shard| it.primary == asked.node && !it.slots.is_empty();
            if at.now_ms >= end_ms {
                *answer = Answer::Lost("does not answer in time");
            } else if asked.is_owner && !at.shards.iter().any(owns) {
                *answer = Answer::Lost("is no longer a primary with slots");
            } else {
                until_ms = Some(until_ms.map_or(end_ms, |it| it.min(end_ms)));
            }
        }
        until_ms
    }

    fn take_answers(&mut self, at: &mut Progress<'_>) -> Result<Vec<ShardResponse>, String> {
        let mut pieces = Vec::new();
        for (asked, answer) in self.asked.iter().zip(at.answers.iter_mut()) {
            let problem = match std::mem::replace(answer, Answer::Awaited) {
                Answer::Given(reply) if reply.starts_with(b"-") => {
                    let error = String::from_utf8_lossy(reply[1..].trim_ascii_end());
                    match error.split_once(' ').unwrap_or_default() {
                        (code, _) if FINAL.contains(&code) && !asked.is_dispensable => {
                            return Err(error.into_owned());
                        }
                        ("TRYAGAIN", text) => text.to_owned(),
                        _ => format!("says '{error}'"),
                    }
                }
                Answer::Given(reply) => {
                    pieces.push(ShardResponse::decode(reply)?);
                    continue;
                }
                Answer::Lost(why) => why.to_owned(),
                Answer::Awaited => continue,
            };
            self.lacks_own |= self.manner.asks_itself && asked.node == at.me;
            self.problems.push(format!("{} {problem}", asked.address));
        }
        Ok(pieces)
    }

    /// Keeps the owners' responses whose slot sets are disjoint. If two overlap, the second is
    /// discarded and its slots count as missing.
    fn cover(&mut self, mut pieces: Vec<ShardResponse>) {
        pieces.sort_by_cached_key(|it| it.slots.iter().next());
        let (mut covered, mut disputed) = (SlotSet::new(), SlotSet::new());
        pieces.retain(|piece| {
            let is_apart = !covered.intersects(&piece.slots);
            match is_apart {
                true => covered.extend(&piece.slots),
                false => disputed.extend(&piece.slots),
            }
            is_apart
        });
        if !disputed.is_empty() {
            self.problems.push("two shards claim a slot".into());
        }
        self.missing = SlotSet::full();
        self.missing.subtract(&covered);
        self.missing.extend(&disputed);
        self.pieces = pieces;
    }

    fn is_late(&self, at: &Progress<'_>) -> bool {
        let is_long = |since_ms| at.now_ms >= since_ms + at.time_limit_ms;
        at.now_ms >= self.manner.end_ms || self.first_failure_ms.is_some_and(is_long)
    }

    fn may_lack(&self, at: &Progress<'_>) -> bool {
        self.manner.is_lenient
            && !self.pieces.is_empty()
            && (self.failures >= LENIENT_ATTEMPTS || self.is_late(at))
    }

    fn conclude(&mut self, at: &Progress<'_>) -> Step {
        let missing = (!self.missing.is_empty() || self.lacks_own).then(|| self.what_is_missing());
        match missing {
            Some(missing) if !self.may_lack(at) => {
                if self.is_late(at) {
                    return Step::Failed(format!("CLUSTERDOWN {missing}"));
                }
                let pause_ms = PAUSE_MS_MAX.min(1 << self.failures.min(8));
                let until_ms = at.now_ms + pause_ms;
                self.first_failure_ms.get_or_insert(at.now_ms);
                self.failures += 1;
                self.pieces.clear();
                self.stage = Stage::Pause { until_ms };
                Step::Needs(Next::Wait(until_ms))
            }
            missing => {
                let pieces = std::mem::take(&mut self.pieces);
                Step::Done(Gathered { pieces, missing })
            }
        }
    }

    fn what_is_missing(&self) -> String {
        let ranges = self
            .missing
            .ranges()
            .map(|(first, last)| match first == last {
                true => first.to_string(),
                false => format!("{first}-{last}"),
            });
        let mut ranges: Vec<String> = ranges.take(NAMED_MAX + 1).collect();
        if let Some(more) = ranges.get_mut(NAMED_MAX) {
            *more = "...".into();
        }
        let why = match &self.problems[..self.problems.len().min(NAMED_MAX)] {
            [] => "no shard serves them".into(),
            problems => problems.join(", "),
        };
        format!("No answer for slots {}: {why}", ranges.join(" "))
    }
}
