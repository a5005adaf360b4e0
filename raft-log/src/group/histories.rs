//! Which histories the shard has had: one ends each time the shard is rebuilt.

use std::collections::BTreeSet;
use std::sync::MutexGuard;

use super::Core;
use crate::secret;
#[cfg(not(madsim))]
use crate::secret::Secret;

/// So many ended histories of a shard are remembered.
const LINES_MAX: usize = 64;

/// Histories of the shard that ended when it was rebuilt, as other members have told.
pub(super) struct Ended {
    lines: BTreeSet<u64>,
    /// So many of them are on the disk.
    noted: usize,
}

impl Ended {
    /// Starts with lines that are already on disk.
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

    /// The simulator's shards have no secrets.
    #[cfg(madsim)]
    pub fn lines(&self) -> Vec<u64> {
        Vec::new()
    }

    /// A member has told of these histories of the shard. They are on the disk when this returns:
    /// after the next start nobody may be left who knows them.
    pub async fn on_ended_lines(&self, told: &[u64]) {
        {
            let mut ended = self.ended();
            for line in told {
                if ended.lines.len() < LINES_MAX {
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
            // The next answer of a member has it tried again.
            Err(error) => tracing::warn!(
                shard = %self.config.shard,
                "which histories of the shard have ended is not noted on disk: {error}"
            ),
        }
    }
}
