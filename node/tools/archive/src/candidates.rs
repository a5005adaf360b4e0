//! Finds the positions that a time in doubt may mean, so that the user can choose one.

use crate::{Archive, Chain, Error};
use holdfast_feed::Position;

/// Of more candidates in one chain, the first ones and the last are kept.
const CANDIDATES_MAX: usize = 8;

/// The end of a record or a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub position: Position,
    /// The time of that record or snapshot.
    pub time_ms: u64,
}

impl Archive {
    /// Returns where the times of a chain pass `time_ms`, or its clock jumps over it, oldest first.
    /// Reads only the snapshot intervals in which that can happen, and skips damaged parts.
    ///
    /// # Errors
    /// The storage cannot be read.
    pub fn candidates(&self, chain: &Chain, time_ms: u64) -> Result<Vec<Candidate>, Error> {
        let jumps = chain.timeline.jumps().filter(|it| it.is_in_doubt(time_ms));
        let jumps = Vec::from_iter(jumps.map(|it| it.indexes));
        let mut found = Vec::new();
        let mut compare = |last: Candidate, next_index: u64, next_ms: u64| {
            let between = last.position.index..next_index;
            let is_candidate = (last.time_ms..next_ms).contains(&time_ms)
                || jumps.iter().flatten().any(|it| between.contains(it));
            if is_candidate && found.last() != Some(&last) {
                found.truncate(CANDIDATES_MAX - 1);
                found.push(last);
            }
        };
        for (snapshot, end) in chain.snapshots.iter().zip(chain.marks().skip(1)) {
            let mut last = Candidate {
                position: snapshot.mark.position,
                time_ms: chain.time_of(&snapshot.mark),
            };
            let (first, end_index) = (last.position.index, end.position.index);
            let end_ms = chain.time_of(end).saturating_add(1);
            let has_jump = jumps.iter().any(|it| it[0] <= end_index && first <= it[1]);
            if !has_jump && !(last.time_ms..end_ms).contains(&time_ms) {
                continue;
            }
            let mut is_intact = true;
            for record in self.records(chain, snapshot) {
                match record {
                    Ok(record) if record.index > end_index => break,
                    Ok(record) => {
                        let next_ms = record.time_ms.unwrap_or(last.time_ms);
                        let next_ms = chain.timeline.effective_ms(record.index, next_ms);
                        compare(last, record.index, next_ms);
                        (last.position, last.time_ms) = (record.end(chain.shard), next_ms);
                    }
                    Err(error) if error.is_damage() => is_intact = false,
                    Err(error) => return Err(error),
                }
            }
            if is_intact {
                compare(last, end_index.saturating_add(1), end_ms);
            }
        }
        Ok(found)
    }
}
