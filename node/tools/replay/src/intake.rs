//! Collects the steps of a shard, and partitions them on arrival where that is possible.
//!
//! Until a step names several keys or none, all keys are independent. Such steps go directly to
//! their partitions, so the scratch file is not rewritten to partition them.

use crate::evaluate::{PARTITIONS_MAX, affordable_partitions, distribute};
use crate::groups::Groups;
use crate::spool::{Spool, Step};
use crate::{Error, Workspace};

pub(crate) struct Intake<'w> {
    groups: Groups,
    /// The steps before the first one that does not have exactly one key.
    parts: Vec<Spool<'w>>,
    /// All later steps.
    rest: Spool<'w>,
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
        }
    }

    pub fn push(&mut self, step: Step<'_>) -> Result<(), Error> {
        match (step.keys, self.rest.totals.bytes) {
            ([_], 0) => distribute(step, &mut self.groups, &mut self.parts),
            _ => self.rest.push(step),
        }
    }

    /// Returns all steps, and leaves this empty.
    pub fn take(&mut self) -> Intake<'w> {
        std::mem::replace(self, Intake::new(self.rest.workspace))
    }

    /// See [`Spool::flush`].
    pub fn flush(&mut self) -> Result<(), Error> {
        self.parts.iter_mut().try_for_each(Spool::flush)?;
        self.rest.flush()
    }

    /// Returns spools that can be evaluated independently.
    pub fn finish(self) -> Result<Vec<Spool<'w>>, Error> {
        let Intake {
            mut groups,
            mut parts,
            rest,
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
