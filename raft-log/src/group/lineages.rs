//! Tracks the shard's lineages. A lineage is one continuous history of the shard's log, identified
//! by a number. When an operator rebuilds a shard from one survivor, the old history is abandoned
//! and a new lineage starts.

use std::collections::BTreeSet;
use std::sync::MutexGuard;

use super::Core;
use crate::secret;
#[cfg(not(madsim))]
use crate::secret::Secret;

/// Maximum number of abandoned histories whose ids are remembered per shard. Each rebuild of the
/// shard by an operator abandons one.
const LINEAGES_MAX: usize = 64;

/// The ids of the shard's earlier histories, as reported by other members. A history is abandoned
/// when an operator rebuilds the shard from one survivor.
pub(super) struct Ended {
    lines: BTreeSet<u64>,
    /// How many of the ids in `lines` have been written to disk.
    noted: usize,
}

impl Ended {
    /// Creates the set from ids that were read from disk, and so need not be written again.
    pub fn from_disk(lines: BTreeSet<u64>) -> Ended {
        Ended {
            noted: lines.len(),
            lines,
        }
    }
}

impl Core {
    fn ended(&self) -> MutexGuard<'_, Ended> {
        let ended = self.ended.lock();
        ended.unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    #[cfg(not(madsim))]
    pub fn lines(&self) -> Vec<u64> {
        let Some(secrets) = self.context.secrets.get() else {
            return Vec::new();
        };
        let mut lines: Vec<u64> = secrets.iter().map(Secret::line).collect();
        let ended = self.ended();
        let others = ended.lines.iter().filter(|line| !lines.contains(line));
        let others: Vec<u64> = others.copied().collect();
        lines.extend(others);
        lines
    }

    /// Returns an empty list, because simulated shards have no secrets.
    #[cfg(madsim)]
    pub fn lines(&self) -> Vec<u64> {
        Vec::new()
    }

    /// Records ids that a member has reported for the shard's earlier histories, which were
    /// abandoned when an operator rebuilt the shard. Persists the ids before returning, because
    /// after a restart there may be no other member left that knows them.
    pub async fn on_ended_lineages(&self, told: &[u64]) {
        {
            let mut ended = self.ended();
            for line in told {
                if ended.lines.len() < LINEAGES_MAX {
                    ended.lines.insert(*line);
                }
            }
            if ended.noted == ended.lines.len() {
                return;
            }
        }
        let mut noted = 0;
        let text = || {
            let ended = self.ended();
            noted = ended.lines.len();
            secret::text_of_ended(&ended.lines)
        };
        let written = self.context.incarnations.replace(secret::ENDED, text).await;
        match written {
            Ok(()) => self.ended().noted = noted,
            // The write is retried on the next response from a member.
            Err(error) => tracing::warn!(
                shard = %self.config.shard,
                "cannot persist the shard's ended lineages: {error}"
            ),
        }
    }
}
