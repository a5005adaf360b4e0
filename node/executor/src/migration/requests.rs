//! [Requests](crate::requests) of the control thread about slot migrations, `MIGRATE` and held
//! keys.

use crate::account::Buffer;
use crate::core::control::DeferredToken;
use crate::mailbox::{ToExecutor, requests};
use crate::migration::exec::{Events, ExportStep, Flow, PauseId, ShardStillNeeded};
use crate::migration::held::{DropStep, begin_held_export, export_held_step};
use crate::migration::migrate_keys::{Dumped, MigrateFailure};
use crate::migration::plain::Dropping;
use crate::migration::slots::Proposed;
use crate::migration::stream::KeyForm;
use holdfast_engine::SnapshotId;
use holdfast_ids::{JobId, NodeId, SlotRanges, SlotSet};
use holdfast_rdb::{Draft, RdbSink, RdbVersion};
use holdfast_resp::write;
use holdfast_slot_migration::{ImportNotice, LinkMessage, SlotError, SlotRecord};
use std::sync::Arc;
use tokio::sync::mpsc;

requests! { ex:
    // Slot migration. In these requests, `term` is not the Raft term. It is the number with which
    // `ExecEvent::Leadership` identified the current period of leadership.

    HearMigrations(events: Events) -> Vec<ImportNotice> {
        ex.migrate.connect(events);
        super::migrate_on_leadership(ex);
        ex.known_imports()
    }
    PauseSlots(pause: PauseId, slots: SlotRanges) -> u64 { super::pause_slots(ex, pause, &slots) }
    ResumeSlots(pause: PauseId) -> () { super::resume_slots(ex, pause) }
    ProposeSlots(term: Option<u64>, record: SlotRecord) -> Option<bool> {
        ex.migrate.serves_in(term).then(|| super::propose_slots(ex, record))
    }
    ProposeStage(term: Option<u64>, record: SlotRecord) -> Option<Option<SlotError>> {
        ex.migrate.serves_in(term).then(|| super::propose_stage(ex, record))
    }
    HandOffIfEmpty(job: JobId, record: SlotRecord, slots: SlotRanges) -> Result<(), String> {
        super::propose_hand_off_if_empty(ex, job, record, &slots)
    }
    ReleaseHandedOff(job: JobId, to: NodeId) -> () { super::release_handed_off(ex, job, to) }
    BeginExport(
        job: JobId,
        slots: SlotRanges,
        form: KeyForm,
        out: mpsc::UnboundedSender<Buffer>,
        flow: Arc<Flow>,
    ) -> Option<u64> {
        super::begin_export(ex, job, &slots, form, out, flow)
    }
    StepExport(job: JobId) -> Option<ExportStep> { super::export_step(ex, job) }
    EndExport(job: JobId) -> () { super::end_export(ex, job) }
    /// Starts an import and replies to the source with `established`. Everything that the source
    /// sends afterwards is import data.
    BeginImport(token: DeferredToken, job: JobId, slots: SlotRanges, established: Vec<u8>) -> bool {
        let begun = super::begin_import(ex, token.conn, job, &slots);
        ex.on_message(ToExecutor::Reply { token, bytes: established });
        begun
    }
    SendOnImport(job: JobId, message: LinkMessage) -> () {
        let is_replicated = |upto| ex.replicas.is_on_replica(upto);
        if ex.migrate.send_on_import(&mut ex.core, is_replicated, job, message) {
            ex.replicas.ask_for_acks();
        }
    }
    CloseImport(job: JobId) -> () { super::close_import(ex, job) }
    /// Like [`BeginImport`], for a node without a Raft log (`durability async`).
    BeginPlainImport(
        token: DeferredToken,
        job: JobId,
        source: NodeId,
        slots: SlotRanges,
        established: Vec<u8>,
    ) -> Result<(), String> {
        let begun = super::begin_plain_import(ex, token.conn, job, source, &slots);
        let mut bytes = established;
        if let Err(error) = &begun {
            bytes.clear();
            write::error(&mut bytes, format!("ERR {error}").as_bytes());
        }
        ex.on_message(ToExecutor::Reply { token, bytes });
        begun
    }
    AdoptPlainImport(job: JobId) -> () { super::adopt_plain_import(ex, job) }
    DropPlainImport(job: JobId, why: String) -> Dropping { super::drop_plain_import(ex, job, &why) }

    // `MIGRATE`. `sockets` is the number of cached connections.

    CollectKeys(token: DeferredToken, db: u16, keys: Vec<Vec<u8>>) -> Result<Vec<Dumped>, MigrateFailure> {
        super::collect_keys(ex, token, db, &keys)
    }
    FinishMigrate(
        token: DeferredToken,
        db: u16,
        gone: Vec<Vec<u8>>,
        fingerprints: Vec<holdfast_feed::migrated::Fingerprint>,
        answer: Vec<u8>,
        sockets: usize,
    ) -> bool {
        ex.migrate.sockets = sockets;
        super::finish_migrate(ex, token, db, &gone, &fingerprints, &answer)
    }
    NoteSockets(sockets: usize) -> () { ex.migrate.sockets = sockets; }

    // Slots with held keys (keys that this node stores but hides from clients).

    DropForeign(slots: SlotRanges, from: u16) -> DropStep { super::drop_foreign(ex, &slots, from) }
    BeginHeldExport(slots: SlotRanges, version: RdbVersion) -> Option<SnapshotId> {
        let mut sink = RdbSink::new(version);
        let made_by = crate::COMPATIBLE_VALKEY_VERSION.as_bytes();
        sink.writer.aux("valkey-ver", made_by);
        begin_held_export(&mut ex.core, &slots, sink)
    }
    StepHeldExport(id: SnapshotId) -> Option<(Vec<Draft>, Option<bool>)> { export_held_step(&mut ex.core, id) }
    AbortHeldExport(id: SnapshotId) -> () { ex.core.engine.snapshot_abort(id); }
    LoseSlots(slots: SlotSet) -> () { super::lose_slots(ex, slots) }
    ProposeByCommand(record: SlotRecord) -> Result<Proposed, String> { super::propose_by_command(ex, record) }
    SettleSlots() -> () { super::settle_slots(ex); }
    EndShard(with_slots: bool) -> Result<(), ShardStillNeeded> { super::end_shard(ex, with_slots) }
}
