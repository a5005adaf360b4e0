//! Reconstructs each shard's data from its change stream, as `docs/change-stream.md` describes.

use super::Run;
use super::archiver::{empty_engine, replay};
use super::digests::{Digest, Digests, each_key};
use super::subscriber::{Event, Stream};
use holdfast_engine::{ApplyState, Engine, key_slot};
use holdfast_ids::SlotSet;
use holdfast_replay::{Cut, Key, Output};
use holdfast_resp::write;
use std::collections::BTreeMap;

/// The keys between a `slot-out` and its `slot-in`, by the ID of the migration.
type Moves = BTreeMap<String, Engine>;

struct Model {
    stream: Stream,
    engine: Engine,
    /// `None` outside a cluster.
    owned: Option<SlotSet>,
    /// The slots whose keys the shard may hold without the stream showing them.
    hidden: SlotSet,
    /// The first log index that has not been compared.
    next: u64,
    compared: usize,
}

/// Compares the reconstructed data at the sampled indexes. Returns the number of comparisons.
pub(super) fn check(run: &Run, streams: Vec<Stream>, digests: &Digests) -> Result<usize, String> {
    let mut models = Vec::new();
    for stream in streams {
        let base = &stream.snapshot.bases[0];
        let mut engine = replay(run, &stream.snapshot, Cut::End)?;
        engine.flush_slots(&base.slots.hidden());
        models.push(Model {
            engine,
            owned: run.is_cluster().then(|| base.slots.owned().clone()),
            hidden: base.slots.hidden(),
            next: base.position.index,
            compared: 0,
            stream,
        });
    }
    let mut moves = Moves::new();
    let mut has_advanced = true;
    while std::mem::take(&mut has_advanced) {
        for model in &mut models {
            while model.step(&mut moves, digests)? {
                has_advanced = true;
            }
        }
    }
    Ok(models.iter().map(|it| it.compared).sum())
}

impl Model {
    /// Compares the data, and applies the next event. Returns false at the end of the stream, and
    /// at a `slot-in` whose keys are unknown.
    fn step(&mut self, moves: &mut Moves, digests: &Digests) -> Result<bool, String> {
        let Some(event) = self.stream.events.pop_front() else {
            self.compare_before(self.stream.complete + 1, digests)?;
            return Ok(false);
        };
        self.compare_before(event.position.index, digests)?;
        let id = event.text("move");
        match event.text("event") {
            "progress" => {}
            "slot-clear" => {
                self.engine.flush_slots(&slots(&event));
            }
            "slot-out" => {
                let (slots, mut keys) = (slots(&event), empty_engine());
                copy(&self.engine, &slots, &mut keys)?;
                self.engine.flush_slots(&slots);
                self.owned.get_or_insert_default().subtract(&slots);
                match id {
                    "" => self.hidden.extend(&slots),
                    _ => drop(moves.insert(id.into(), keys)),
                }
            }
            "slot-in" => {
                let slots = slots(&event);
                if let Some(keys) = moves.get(id) {
                    copy(keys, &slots, &mut self.engine)?;
                } else if !id.is_empty() || self.hidden.intersects(&slots) {
                    self.stream.events.push_front(event);
                    return Ok(false);
                }
                self.owned.get_or_insert_default().extend(&slots);
            }
            _ => self.execute(&event)?,
        }
        Ok(true)
    }

    fn execute(&mut self, event: &Event) -> Result<(), String> {
        let count: usize = event.text("argc").parse().expect("a number");
        let mut words = vec![&event.fields["command"]];
        words.extend((1..=count).map(|n| &event.fields[&format!("arg{n}")]));
        let mut effects = Vec::new();
        write::command(&mut effects, &["SELECT", event.text("db")]);
        write::command(&mut effects, &words);
        let applied = self.engine.apply(&effects, &mut ApplyState::default(), 0);
        applied.map_err(|error| format!("{} cannot be applied: {error}", event.position))
    }

    /// Compares the current data with the samples from `next` up to, but not including, `end`.
    fn compare_before(&mut self, end: u64, digests: &Digests) -> Result<(), String> {
        let shard = self.stream.snapshot.bases[0].position.shard;
        let end = end.max(self.next);
        for ((_, index), expected) in digests.range((shard, self.next)..(shard, end)) {
            if Digest::of(&self.engine, self.owned.as_ref()).owned != expected.owned {
                return Err(format!(
                    "the data differs from that of {shard} at entry {index}"
                ));
            }
            self.compared += 1;
        }
        self.next = end;
        Ok(())
    }
}

fn slots(event: &Event) -> SlotSet {
    let range = |text: &str| {
        let (first, last) = text.split_once('-')?;
        Some((first.parse().ok()?, last.parse().ok()?))
    };
    let ranges = event.text("slots").split(',');
    SlotSet::from_ranges(ranges.map(|it| range(it).expect("a range of slots")))
}

/// Copies the keys of `slots`, none of which may exist in `to`.
fn copy(from: &Engine, slots: &SlotSet, to: &mut dyn Output) -> Result<(), String> {
    let mut result = Ok(());
    each_key(from, |db, name| {
        if result.is_ok() && slots.contains(key_slot(name)) {
            let (value, expire_at_ms) = from.resident(db, name).expect("a stored key");
            result = to.key(Key {
                db,
                name,
                expire_at_ms,
                value,
            });
        }
    });
    result.map_err(|error| error.to_string())
}
