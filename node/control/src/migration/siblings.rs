//! `CLUSTER SYNCSLOTS STATE shard`, with which the mirrors of a slot move wait for each other.

use crate::peers::directory::SharedDirectory;
use crate::peers::{CONNECT_LIMIT, Credentials, call_shard};
use crate::reply::encode;
use holdfast_executor::executor::Executor;
use holdfast_ids::ShardId;
use holdfast_resp::write;
use holdfast_slot_migration::{Gate, ShardSlots, SlotRecord};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Siblings are usually one commit apart, so the first retry is early.
const RETRY_MIN: Duration = Duration::from_millis(2);
const RETRY_MAX: Duration = Duration::from_millis(100);
/// How long a gate may stay closed before the caller reports it.
const GATE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the reply to a request for the slot state of `shard`.
pub(super) fn state_reply(ex: &Executor, shard: ShardId) -> Vec<u8> {
    let Some(slots) = ex.current_slots().filter(|it| it.shard() == shard) else {
        return encode(Err(
            "NOTPRIMARY This node is not the primary of the requested shard".into(),
        ));
    };
    let mut out = Vec::new();
    write::bulk(&mut out, &slots.encode());
    out
}

async fn fetch_state(
    directory: &SharedDirectory,
    credentials: &Credentials,
    shard: ShardId,
) -> Result<ShardSlots, String> {
    let peers = directory.get().of_shard(shard, None);
    let argv = ["CLUSTER", "SYNCSLOTS", "STATE", &shard.to_string()].map(Vec::from);
    let reply = timeout(CONNECT_LIMIT, call_shard(&peers, credentials, &argv)).await;
    let reply = reply.map_err(|_| "no answer in time")??;
    ShardSlots::decode(reply.as_bytes().unwrap_or_default()).map_err(|it| it.to_string())
}

/// Waits until the state of `sibling` opens the gate, and returns the record to propose.
///
/// # Errors
/// Says why the gate is still closed after [`GATE_TIMEOUT`].
pub(crate) async fn pass(
    directory: &SharedDirectory,
    credentials: &Credentials,
    sibling: ShardId,
    gate: Gate,
) -> Result<SlotRecord, String> {
    let (began, mut delay) = (Instant::now(), RETRY_MIN);
    loop {
        let state = fetch_state(directory, credentials, sibling).await;
        match state.and_then(|it| gate.pass(&it).ok_or_else(|| "it is behind".into())) {
            Ok(record) => return Ok(record),
            Err(why) if began.elapsed() > GATE_TIMEOUT => {
                return Err(format!("a slot move waits for shard {sibling}: {why}"));
            }
            Err(_) => sleep(delay).await,
        }
        delay = RETRY_MAX.min(delay * 2);
    }
}
