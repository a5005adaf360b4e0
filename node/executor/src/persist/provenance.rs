//! Auxiliary RDB fields that say which part of the data a file covers.
//!
//! `holdfast restore` uses them to detect two backups of one shard, and slots that no file covers.
//! Other readers skip them.

use crate::core::Core;
use holdfast_ids::SlotSet;
use holdfast_rdb::RdbWriter;

/// The id of the durable shard or durable server that wrote the file.
pub const SHARD_FIELD: &str = "holdfast-shard";

/// In a cluster: the slots that the writer's shard owned, such as `0-100 200-200`.
pub const SLOTS_FIELD: &str = "holdfast-slots";

/// Writes the fields that apply to this node.
pub(crate) fn write_provenance(core: &Core, writer: &mut RdbWriter) {
    let quorum = core.shard.journal.quorum();
    if let Some(shard) = quorum.and_then(|it| Some(it.group()?.shard().to_string())) {
        writer.aux(SHARD_FIELD, shard.as_bytes());
    }
    if let Some(slots) = owned_slots(core) {
        writer.aux(SLOTS_FIELD, slots.to_ranges().to_string().as_bytes());
    }
}

fn owned_slots(core: &Core) -> Option<SlotSet> {
    if !core.settings.mode.is_cluster() {
        return None;
    }
    if let Some(slots) = core.shard.journal.slots() {
        return Some(slots.owned().clone());
    }
    let routing = core.shard.routing.as_deref()?;
    Some(routing.slots_of(&routing.primary.unwrap_or(routing.me)))
}
