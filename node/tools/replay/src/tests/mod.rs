//! Compares replays with the engines that wrote their logs.

mod cuts;
mod flushes;
mod overhead;
mod partitions;
mod slots;

use crate::evaluate::{Evaluator, emit_keys};
use crate::*;
use holdfast_engine::Engine;
use holdfast_feed::{Body, Position, Record, ShardSlots, SlotChange, Tag};
use holdfast_fixtures::Node;
use holdfast_fixtures::held::{Held, held};
use holdfast_ids::{ShardId, SlotRanges};
use holdfast_rdb::DumpCodec;
use holdfast_slot_migration::{Applied, SlotRecord};
use std::collections::BTreeMap;
use std::io::Cursor;
use std::sync::Arc;

/// A shard that executes commands and records its history. Each record's time equals its index.
struct Primary {
    node: Node,
    slots: ShardSlots,
    history: MemoryHistory,
}

impl Primary {
    fn new(id: u8, is_cluster: bool) -> Primary {
        let mut primary = Primary {
            node: Node::new(is_cluster, id.into()),
            slots: ShardSlots::new(ShardId([id; 20])),
            history: MemoryHistory::default(),
        };
        primary
            .node
            .engine
            .set_codec(Box::new(DumpCodec::default()));
        primary.snapshot();
        primary
    }

    fn position(&self) -> Position {
        Position::after(
            self.slots.shard(),
            self.history.records.len() as u64,
            Tag(7),
        )
    }

    fn log(&mut self, body: Body) -> Position {
        let Position { index, tag, .. } = self.position();
        let index = index + 1;
        self.history.records.push(Record {
            index,
            tag,
            time_ms: Some(index),
            causes: Default::default(),
            body,
        });
        self.position()
    }

    /// Logs the effects of the commands since the last call.
    fn commit(&mut self) -> Position {
        let effects = self.node.fx.take_bytes();
        self.node.fx.reset_stream();
        self.log(Body::Effects(effects.into()))
    }

    /// Executes commands that are separated by semicolons, and logs them as one record.
    fn run(&mut self, commands: &str) -> Position {
        for command in commands.split(';') {
            let reply = self.node.run(command.trim());
            assert!(!reply.starts_with("(error)"), "{command}: {reply}");
        }
        self.commit()
    }

    /// Applies and logs effects that the engine does not produce by itself.
    fn apply(&mut self, commands: &[&[&[u8]]]) -> Position {
        let mut effects = Vec::new();
        commands
            .iter()
            .for_each(|argv| holdfast_resp::write::command(&mut effects, argv));
        self.node
            .engine
            .apply(&effects, &mut Default::default(), 0)
            .unwrap();
        self.log(Body::Effects(effects.into()))
    }

    fn change(&mut self, record: SlotRecord) {
        let mut lost = self.slots.owned().clone();
        let (emptied, peer) = match self.slots.apply(&record).unwrap() {
            Applied::HandedOff(_, job) => (job.slots, Some(job.target)),
            _ => Default::default(),
        };
        self.node.engine.flush_slots(&emptied.to_set());
        let mut gained = self.slots.owned().clone();
        gained.subtract(&lost);
        lost.subtract(self.slots.owned());
        self.log(Body::Slots(SlotChange {
            state: Arc::new(self.slots.clone()),
            gained: gained.to_ranges(),
            lost: lost.to_ranges(),
            emptied,
            peer,
            job: None,
        }));
    }

    fn snapshot(&mut self) {
        let mut file = Vec::new();
        let mut output = RdbOutput::new(&mut file, &[]);
        for (kind, text) in self.node.engine.catalog.iter() {
            output.definition(kind, text).unwrap();
        }
        emit_keys(&self.node.engine, &mut |key| {
            output.key(key).map_err(Error::Output)
        })
        .unwrap();
        output.finish().unwrap();
        self.history.files.push(file);
        self.history.bases.push(Base {
            position: self.position(),
            time_ms: self.position().index,
            slots: Arc::new(self.slots.clone()),
            emptied: SlotRanges::default(),
        });
    }

    fn replay(&self, cut: Cut, workspace: &Workspace) -> Result<Engine, Error> {
        let (mut engine, is_cluster) = (engine(), self.node.engine.config().cluster);
        replay_shard((&self.history, cut), is_cluster, 1, workspace, &mut engine)?;
        Ok(engine)
    }

    /// Asserts that a replay reproduces the current data. Returns its peak memory.
    #[track_caller]
    fn check(&self, memory_bytes: usize) -> usize {
        let workspace = workspace(memory_bytes);
        let replayed = self.replay(Cut::End, &workspace).unwrap();
        let (found, expected) = (contents(&replayed), contents(&self.node.engine));
        for key in found.keys().chain(expected.keys()) {
            assert_eq!(found.get(key), expected.get(key), "{key:?}");
        }
        assert!(replayed.catalog.iter().eq(self.node.engine.catalog.iter()));
        workspace.peak_bytes()
    }
}

fn workspace(memory_bytes: usize) -> Workspace {
    Workspace::new(Cursor::new(Vec::new()), memory_bytes, || 0).with_threads(2)
}

fn engine() -> Engine {
    Evaluator {
        is_cluster: false,
        now_ms: 0,
    }
    .engine()
}

fn contents(engine: &Engine) -> BTreeMap<(u16, String), Held> {
    let mut all = BTreeMap::new();
    emit_keys(engine, &mut |Key { db, name, .. }| {
        all.insert(
            (db, name.escape_ascii().to_string()),
            held(engine, db, name),
        );
        Ok(())
    })
    .unwrap();
    all
}

/// Returns the sorted key names, separated by spaces.
fn names(engine: &Engine) -> String {
    let names: Vec<String> = contents(engine).into_keys().map(|it| it.1).collect();
    names.join(" ")
}
