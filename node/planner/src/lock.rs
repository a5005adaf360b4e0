//! The lock that keeps two operators from changing a cluster at the same time.
//!
//! A driver takes a lease on every node that answers, with `HOLDFAST LOCK`, and renews it before
//! each step. Two drivers that reach a common node thus exclude each other. The record outlives the
//! lease, so that an interrupted operation can be reported and resumed with the same goal.
//!
//! Nodes keep the record in memory only. Data safety does not depend on it, because each shard
//! validates every change against its log.

use crate::Shape;
use crate::shape::ShardShape;
use serde::{Deserialize, Serialize};

/// The duration of a lease, and thus how long a killed driver blocks the next one.
pub const LEASE_MS: u64 = 5000;
/// How long the goal of an interrupted operation is kept. A later run starts over, so that an upgrade does
/// not skip the nodes that an unrelated restart had reached.
const RESUMABLE_MS: u64 = 60 * 60 * 1000;
/// Size limit of an encoded [`Operation`].
const RECORD_BYTES_MAX: usize = 256 << 10;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Operation {
    /// Greater than that of every operation that the driver has observed.
    pub serial: u64,
    /// Identifies the driver's process.
    pub owner: String,
    /// The command, such as `shard remove 10.0.0.1:6379`.
    pub task: String,
    /// `None` if the driver does not need it to resume.
    pub goal: Option<Shape>,
    /// The IDs of the nodes that the goal accounts for. It is outdated if others have joined.
    pub nodes: Vec<String>,
    pub is_finished: bool,
    /// Each operation inherits this from the previous one, until a file is applied.
    pub drain: Option<Drain>,
    /// The remaining time of the lease. Sending 0 releases it.
    pub lease_ms: u64,
}

/// Records that the cluster was drained for a file that is about to be deployed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Drain {
    /// The serial number of the operation that drained it.
    pub serial: u64,
    pub shards: Vec<ShardShape>,
    /// The addresses that only the previous file lists.
    #[serde(default)]
    pub omitted: Vec<String>,
}

impl Operation {
    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("an operation has only string keys")
    }

    pub fn is_running(&self) -> bool {
        self.lease_ms > 0
    }
}

/// One node's part of the lock. Times are monotonic.
#[derive(Debug, Default)]
pub struct Lock {
    operation: Option<Operation>,
    expires_ms: u64,
}

impl Lock {
    /// Takes, renews or releases the lease for the encoded [`Operation`].
    ///
    /// # Errors
    /// Returns the error reply. It starts with `LOCKED` if another driver has the lease, or has had
    /// it since this driver observed the cluster.
    pub fn update(&mut self, record: &[u8], now_ms: u64) -> Result<(), String> {
        if record.len() > RECORD_BYTES_MAX {
            return Err("ERR the operation is too large".into());
        }
        let new: Operation = serde_json::from_slice(record)
            .map_err(|error| format!("ERR malformed operation: {error}"))?;
        if let Some(old) = &self.operation
            && old.owner != new.owner
            && (now_ms < self.expires_ms || old.serial >= new.serial)
        {
            return Err(format!("LOCKED by 'holdfast {}' ({})", old.task, old.owner));
        }
        self.expires_ms = now_ms + new.lease_ms.min(LEASE_MS);
        self.operation = Some(new);
        Ok(())
    }

    /// Returns the latest operation with the remaining time of its lease.
    pub fn operation(&self, now_ms: u64) -> Option<Operation> {
        let mut operation = self.operation.clone()?;
        operation.lease_ms = self.expires_ms.saturating_sub(now_ms);
        if now_ms > self.expires_ms + RESUMABLE_MS {
            operation.goal = None;
        }
        Some(operation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_excludes_others_and_fences_its_predecessor() {
        let mut lock = Lock::default();
        for (now_ms, owner, serial, lease_ms, is_granted, what) in [
            (0, "a", 1, LEASE_MS, true, "free"),
            (4000, "a", 1, u64::MAX, true, "renewed"),
            (8000, "b", 2, LEASE_MS, false, "held"),
            (9000, "b", 1, LEASE_MS, false, "planned before a started"),
            (9000, "b", 2, LEASE_MS, true, "expired"),
            (9001, "b", 2, 0, true, "released"),
            (9002, "a", 1, LEASE_MS, false, "a was only suspended"),
            (9002, "c", 3, LEASE_MS, true, "free again"),
        ] {
            let operation = Operation {
                serial,
                owner: owner.into(),
                lease_ms,
                ..Operation::default()
            };
            let result = lock.update(operation.encode().as_bytes(), now_ms);
            assert_eq!(result.is_ok(), is_granted, "{what}");
        }
        assert!(lock.operation(20_000).is_some_and(|it| !it.is_running()));
    }
}
