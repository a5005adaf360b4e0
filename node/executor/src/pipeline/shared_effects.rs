//! Under `durability async`, passes the large arguments of a write to replicas and the append-only
//! file by reference, instead of copying them into the effects.

use crate::connection::ConnId;
use crate::connection::argv::{SHARED_BYTES_MIN, shared_buffers};
use crate::core::Core;
use crate::core::sinks::Piece;
use crate::executor::Executor;
use crate::table::{Entry, Run, Special};
use holdfast_engine::{Blobs, Group, LoggedArgument};
use std::sync::Arc;

impl Executor {
    /// Executes a command or transaction that may have separately allocated arguments.
    pub(crate) fn run_sharing(
        &mut self,
        id: ConnId,
        entry: &'static Entry,
        argv: &[&[u8]],
        may_block: bool,
    ) {
        let large = shareable_arguments(&self.core, id, entry, argv);
        if large.is_empty() || !self.may_share_effects() {
            return self.run_observed(id, entry, argv, may_block);
        }
        self.flush_effects();
        let numbered = large.iter().zip(0..);
        let numbered = numbered.map(|(arg, number)| LoggedArgument::new(arg, number));
        self.core.fx.set_logged(numbered.collect());
        self.run_observed(id, entry, argv, may_block);
        self.core.fx.set_logged(Vec::new());
        if self.core.fx.omitted().is_empty() {
            return;
        }
        let (mut text, mut blobs, mut from) = (Vec::new(), Blobs::default(), 0);
        for omitted in self.core.fx.omitted() {
            let arg = &large[omitted.from as usize];
            text.extend_from_slice(&self.core.fx.bytes()[from..omitted.at]);
            text.extend(format!("${}\r\n", arg.len()).bytes());
            blobs.push(text.len(), arg.clone());
            text.extend_from_slice(b"\r\n");
            from = omitted.at;
        }
        text.extend_from_slice(&self.core.fx.bytes()[from..]);
        self.core.fx.clear_turn();
        self.write_to_sinks(Piece {
            blobs: Some(&blobs),
            ..Piece::new(&text)
        });
    }

    /// Whether the next command's effects can be delivered on their own, and are the same for all
    /// sinks. Slot migrations parse the effects, and so need them in one buffer.
    fn may_share_effects(&self) -> bool {
        self.core.fx.enabled()
            && !self.core.fx.is_in_unit()
            && !self.core.settings.mode.is_durable()
            && !self.core.follows()
            && !self.scripts.is_paused()
            && !self.migrate.migrates()
    }
}

/// Returns the large arguments of a command, or of the transaction that it ends. Returns none
/// unless only the engine takes part, because a script, for example, may be suspended.
fn shareable_arguments(
    core: &Core,
    id: ConnId,
    entry: &Entry,
    argv: &[&[u8]],
) -> Vec<Arc<Vec<u8>>> {
    let is_cluster = core.settings.mode.is_cluster();
    let is_local = |entry: &Entry| match entry.run {
        Run::Data(_) => !is_cluster || !matches!(entry.spec.group, Group::Module | Group::Server),
        Run::Server(_) => entry.selects_db(),
    };
    if entry.special != Special::Exec {
        let large = argv
            .iter()
            .filter(|it| it.len() >= SHARED_BYTES_MIN && is_local(entry));
        return large.filter_map(|it| core.engine.offered_at(it)).collect();
    }
    let multi = core.conns.get(id).and_then(|c| c.transaction.multi());
    let Some(multi) = multi.filter(|it| it.bytes >= SHARED_BYTES_MIN) else {
        return Vec::new();
    };
    let mut large = Vec::new();
    for queued in &multi.queue {
        let argv: Vec<&[u8]> = queued.iter().map(|it| &it[..]).collect();
        if !core.table.find(&argv).is_some_and(is_local) {
            return Vec::new();
        }
        large.extend(shared_buffers(queued).filter(|it| it.len() >= SHARED_BYTES_MIN));
    }
    large
}
