//! What the shard's log says and the bus must know. The executor has it, and may be busy for a long time: it is asked by
//! a task, so that the bus goes on meanwhile.

use crate::migration::held;
use holdfast_cluster_bus::SlotClaim;
use holdfast_executor::seam::{ExecutorGone, ExecutorHandle};
use holdfast_ids::{JobId, NodeId, ShardId, SlotSet};
use holdfast_slot_migration::{Aside, ShardSlots};
use std::collections::BTreeMap;
use tokio::sync::mpsc;

/// See the module's description.
#[derive(Default)]
pub struct Spoken {
    /// Which shard says so; `None` if there is none.
    pub shard: Option<ShardId>,
    /// It has keys or functions.
    pub has_data: bool,
    /// It owns or holds slots, or slots are moving to it.
    pub has_slots: bool,
    pub owned: SlotSet,
    /// Handed off, and to which shards; nobody has confirmed it yet. Until then the bus must not take them for nobody's.
    pub leaving: Vec<(SlotSet, ShardId)>,
    /// The epochs of its slots, but for the least one.
    pub claims: Vec<SlotClaim>,
    /// What is put aside, by its names.
    pub aside: BTreeMap<JobId, Aside>,
    /// `SETSLOT … MIGRATING`.
    pub migrating: Vec<(u16, NodeId)>,
    /// `SETSLOT … IMPORTING`.
    pub importing: Vec<(u16, NodeId)>,
    /// Host and port of the server outside of it that the shard follows, if this node leads it.
    pub followed: Option<(String, u16)>,
}

fn spoken_for(slots: &ShardSlots) -> Spoken {
    Spoken {
        shard: Some(slots.shard()),
        has_slots: !slots.owned().is_empty()
            || !slots.stagings().is_empty()
            || !slots.aside().is_empty()
            || slots.all_importing().next().is_some(),
        owned: slots.owned().clone(),
        leaving: slots
            .handed_off()
            .values()
            .map(|given| (given.slots.to_set(), given.target))
            .collect(),
        claims: held::claims_of(slots),
        aside: slots.aside().clone(),
        migrating: slots.all_migrating().collect(),
        importing: slots.all_importing().collect(),
        followed: None,
        has_data: false,
    }
}

/// Asks the executor, one question at a time. Questions and their answers have numbers.
pub struct Truth {
    executor: ExecutorHandle,
    answers: mpsc::Receiver<Result<Spoken, ExecutorGone>>,
    answered: mpsc::Sender<Result<Spoken, ExecutorGone>>,
    asked: u64,
    under_way: bool,
    again: bool,
}

impl Truth {
    pub fn new(executor: ExecutorHandle) -> Truth {
        let (answered, answers) = mpsc::channel(1);
        Truth {
            executor,
            answers,
            answered,
            asked: 0,
            under_way: false,
            again: false,
        }
    }

    /// Asks. The answer with the number returned, and each later one, is true of now or later.
    pub fn ask(&mut self) -> u64 {
        if self.under_way {
            self.again = true;
            return self.asked + 1;
        }
        self.start();
        self.asked
    }

    fn start(&mut self) {
        self.asked += 1;
        self.under_way = true;
        let (executor, answered) = (self.executor.clone(), self.answered.clone());
        tokio::spawn(async move {
            let answer = executor
                .read_now(|executor| {
                    let (followed, has_data) = (executor.followed(), executor.core.has_data());
                    let slots = executor.quorum().map(|journal| journal.replica().slots());
                    Spoken {
                        followed,
                        has_data,
                        ..slots.map(spoken_for).unwrap_or_default()
                    }
                })
                .await;
            // The loop ends before its tasks do; then nobody wants to know.
            let _ = answered.send(answer).await;
        });
    }

    /// The next answer and its number. May be dropped and called again without loss.
    ///
    /// # Errors
    /// The executor has ended.
    pub async fn next(&mut self) -> Result<(u64, Spoken), ExecutorGone> {
        let Some(answer) = self.answers.recv().await else {
            // It holds a sender itself.
            return std::future::pending().await;
        };
        let number = self.asked;
        self.under_way = false;
        if std::mem::take(&mut self.again) {
            self.start();
        }
        Ok((number, answer?))
    }
}
