//! Rare states that a long run must reach. Otherwise the simulator no longer tests their code.

/// The number of seeds from which a run must reach every state.
pub const SEEDS_MIN: usize = 1000;

/// The counter of each state, and a part of the message that a node logs in it.
const STATES: &[(&str, &str)] = &[
    ("rollbacks_by_key", "Rolled back uncommitted writes"),
    ("rollbacks_by_reload", "Reloading the keyspace to roll back"),
    ("torn_tails", "truncated a torn tail"),
    ("torn_segments", "whose creation was interrupted"),
    ("full_logs", "the log is waiting for disk space"),
    ("failed_logs", "the log has failed"),
    ("repaired_logs", "The damaged log is repaired"),
    ("repaired_snapshots", "A new snapshot replaces this file"),
    ("repaired_files", "was damaged, and is restored"),
    ("witness_handovers", "the witness is transferring"),
    ("busy_handovers", "was elected but is busy"),
    ("disk_handovers", "disk is not accepting log writes"),
    ("lost_quorums", "has lost its quorum"),
    ("replaced_voters", "in place of node"),
    ("refused_copies", "an old copy of itself"),
    ("quarantines", "Their keys are quarantined"),
    ("snapshot_waits", "a snapshot waits for its turn"),
    ("resyncs", "Replacing this node's data"),
    ("flattened_key_files", "Flattening a key file"),
    ("cold_migrations", "Migrating cold values"),
    ("failed_removals", "failed to remove an unused segment"),
];

/// The states that the simulator counts itself.
const COUNTED: [&str; 9] = [
    "settings_moves",
    "spilled_values",
    "async_reads",
    "cleaned_bytes",
    "failed_spills",
    "failed_reads",
    "repaired_values",
    "segments_in_key_files",
    "transferred_segment_samples",
];

/// Returns the counter of the state in which a node logs `message`.
pub fn of_message(message: &str) -> Option<&'static str> {
    let state = STATES.iter().find(|(_, part)| message.contains(part));
    state.map(|(name, _)| *name)
}

/// The states that no seed has reached yet.
pub struct Unreached(pub Vec<&'static str>);

impl Unreached {
    pub fn all() -> Unreached {
        Unreached(
            STATES
                .iter()
                .map(|(name, _)| *name)
                .chain(COUNTED)
                .collect(),
        )
    }

    /// Removes the states that have a counter in the summary of a seed.
    pub fn note(&mut self, summary: &str) {
        self.0.retain(|it| !summary.contains(&format!(" {it}=")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Recorder;

    #[test]
    fn a_logged_state_is_reached() {
        let (record, mut unreached) = (Recorder::new(), Unreached::all());
        record.count(of_message("truncated a torn tail: 7 bytes").unwrap(), 1);
        unreached.note(&record.counters());
        assert_eq!(unreached.0.len(), STATES.len() + COUNTED.len() - 1);
        assert!(!unreached.0.contains(&"torn_tails"));
    }
}
