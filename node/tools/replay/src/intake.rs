//! Collects the steps of a shard, and partitions them on arrival where that is possible.
//!
//! Until a step names several keys or none, all keys are independent. Such steps go directly to
//! their partitions, so the scratch file is not rewritten to partition them.

use crate::evaluate::{PARTITIONS_MAX, affordable_partitions, distribute};
use crate::groups::Groups;
use crate::spool::{Spool, Step};
use crate::{Error, Workspace};
use std::collections::BTreeSet;

pub(crate) struct Intake<'w> {
    groups: Groups,
    /// The steps before the first one that does not have exactly one key.
    parts: Vec<Spool<'w>>,
    /// All later steps.
    rest: Spool<'w>,
    /// The databases that [`Intake::take`] was asked for. Unless there are none, the steps of all
    /// others are `deferred`, so that repeated calls do not evaluate them again.
    taken: BTreeSet<u16>,
    deferred: Spool<'w>,
}

impl<'w> Intake<'w> {
    pub fn new(workspace: &'w Workspace) -> Intake<'w> {
        // The partitions' buffers must fit in the budget.
        let count =
            (workspace.memory_bytes / workspace.block_bytes).clamp(2, PARTITIONS_MAX as usize);
        Intake {
            groups: Groups::new(0, 0),
            parts: (0..count).map(|_| Spool::new(workspace)).collect(),
            rest: Spool::new(workspace),
            taken: BTreeSet::new(),
            deferred: Spool::new(workspace),
        }
    }

    pub fn push(&mut self, step: Step<'_>) -> Result<(), Error> {
        if !self.taken.is_empty() && !self.taken.contains(&step.db) {
            return self.deferred.push(step);
        }
        match (step.keys, self.rest.totals.bytes) {
            ([_], 0) => distribute(step, &mut self.groups, &mut self.parts),
            _ => self.rest.push(step),
        }
    }

    /// Must precede a step that can affect several databases.
    pub fn stop_deferring(&mut self) -> Result<(), Error> {
        self.taken.clear();
        let deferred = std::mem::replace(&mut self.deferred, Spool::new(self.rest.workspace));
        deferred.drain(|step| self.push(step))
    }

    /// Like [`Intake::finish`], but with `db`, this may keep the steps of other databases.
    pub fn take(&mut self, db: Option<u16>) -> Result<Vec<Spool<'w>>, Error> {
        let mut next = Intake::new(self.rest.workspace);
        if let Some(db) = db {
            next.taken.clone_from(&self.taken);
            if !next.taken.insert(db) {
                std::mem::swap(&mut self.deferred, &mut next.deferred);
            }
        }
        std::mem::replace(self, next).finish()
    }

    /// See [`Spool::flush`].
    pub fn flush(&mut self) -> Result<(), Error> {
        self.parts.iter_mut().try_for_each(Spool::flush)?;
        self.rest.flush()
    }

    /// Returns spools that can be evaluated independently.
    pub fn finish(mut self) -> Result<Vec<Spool<'w>>, Error> {
        self.stop_deferring()?;
        let Intake {
            mut groups,
            mut parts,
            rest,
            ..
        } = self;
        let bytes: u64 = parts.iter().map(|it| it.totals.bytes).sum();
        if rest.totals.links == 0
            && bytes > rest.workspace.memory_bytes as u64 / 2
            && parts.len() as u64 <= affordable_partitions(bytes, rest.totals.shared_bytes)
        {
            rest.drain(|step| distribute(step, &mut groups, &mut parts))?;
            parts.iter_mut().try_for_each(Spool::flush)?;
            return Ok(parts);
        }
        // The partitions have no key in common, so their order does not matter.
        let mut all = Spool::new(rest.workspace);
        parts
            .into_iter()
            .chain([rest])
            .try_for_each(|it| all.append(it))?;
        Ok(vec![all])
    }
}
