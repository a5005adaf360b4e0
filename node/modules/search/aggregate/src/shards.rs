//! Plan introspection for distributed queries, where documents reside on other nodes.

use crate::plan::{Plan, Source, Stage};

impl Plan {
    /// Returns every source that the plan may load for a document, in load order.
    pub fn sources(&self) -> Vec<Source> {
        let loads = self.stages.iter().flat_map(|stage| match stage {
            Stage::Load(loads) => &loads[..],
            _ => &[],
        });
        loads.map(|it| it.1.clone()).collect()
    }

    /// Returns whether the plan contains a `LOAD *`.
    pub fn loads_all(&self) -> bool {
        (self.stages.iter()).any(|it| matches!(it, Stage::LoadAll(_)))
    }

    /// Truncates the plan after its first sort, or returns `None` if it does not sort before
    /// grouping or paging. A shard can run the result on its own documents as a prefilter: only
    /// those that pass can affect the final output.
    pub fn into_selection(mut self) -> Option<Plan> {
        let ends = |it: &Stage| matches!(it, Stage::Group(_) | Stage::Sort(_) | Stage::Page { .. });
        let at = self.stages.iter().position(ends)?;
        self.stages.truncate(at + 1);
        self.counts_only = false;
        matches!(self.stages[at], Stage::Sort(_)).then_some(self)
    }
}
