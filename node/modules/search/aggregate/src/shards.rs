//! What a plan needs of documents that lie on other nodes.

use crate::plan::{Plan, Source, Stage};

impl Plan {
    /// All that it may load of a document, in order.
    pub fn sources(&self) -> Vec<Source> {
        let loads = self.stages.iter().flat_map(|stage| match stage {
            Stage::Load(loads) => &loads[..],
            _ => &[],
        });
        loads.map(|it| it.1.clone()).collect()
    }

    /// Whether it has a `LOAD *`.
    pub fn loads_all(&self) -> bool {
        (self.stages.iter()).any(|it| matches!(it, Stage::LoadAll(_)))
    }

    /// If it sorts documents: its stages up to there. Of any subset of the documents, only those
    /// that these let through can change the output.
    pub fn into_selection(mut self) -> Option<Plan> {
        let ends = |it: &Stage| matches!(it, Stage::Group(_) | Stage::Sort(_) | Stage::Page { .. });
        let at = self.stages.iter().position(ends)?;
        self.stages.truncate(at + 1);
        self.counts_only = false;
        matches!(self.stages[at], Stage::Sort(_)).then_some(self)
    }
}
