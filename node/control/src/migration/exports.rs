//! The links and snapshots of a node's outgoing migration jobs, durable or plain.

use super::commands;
use super::exec::{ExportStep, Flow};
use super::link::{Link, LinkEvent};
use super::task::TaskContext;
use crate::peers::directory::Peer;
use holdfast_executor::mailbox::ExecutorHandle;
use holdfast_executor::requests::{BeginExport, EndExport, StepExport};
use holdfast_ids::{JobId, NodeId, SlotRanges};
use holdfast_slot_migration::{Ending, LinkMessage, Now, SlotEpochs, SourceJob, encode_command};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long the snapshot sleeps while the send window is full.
const WINDOW_WAIT: Duration = Duration::from_millis(1);

/// What an export reports to its task.
#[derive(Debug)]
pub enum ExportEvent {
    Link(LinkEvent),
    Snapshot(ExportStep),
}

pub struct Export {
    pub link: Link,
    pub flow: Arc<Flow>,
}

pub struct Exports {
    pub running: BTreeMap<JobId, Export>,
    report: Arc<dyn Fn(JobId, ExportEvent) + Send + Sync>,
}

impl Exports {
    pub fn new(report: impl Fn(JobId, ExportEvent) + Send + Sync + 'static) -> Exports {
        Exports {
            running: BTreeMap::new(),
            report: Arc::new(report),
        }
    }

    /// Opens a job's link to its target.
    pub fn connect(&mut self, cx: &TaskContext, job: JobId, peer: Peer) {
        let report = self.report.clone();
        let limit = Duration::from_millis(cx.limits.handshake_timeout_ms);
        let on_event = move |event| report(job, ExportEvent::Link(event));
        let link = Link::open(peer, cx.credentials.clone(), limit, on_event);
        let flow = Arc::default();
        self.running.insert(job, Export { link, flow });
    }

    /// Sends `ESTABLISH`. Pass `epochs` only if the target supports slot epochs.
    pub fn establish(
        &self,
        job: JobId,
        me: NodeId,
        slots: &SlotRanges,
        epochs: Option<SlotEpochs>,
    ) {
        let argv = commands::establish_argv(job, me, slots, epochs.as_ref());
        self.write(job, |out| encode_command(&argv, out));
    }

    pub fn send(&self, job: JobId, message: &LinkMessage) {
        self.write(job, |out| message.encode(out));
    }

    fn write(&self, job: JobId, encode: impl FnOnce(&mut Vec<u8>)) {
        if let Some(export) = self.running.get(&job) {
            let mut bytes = Vec::new();
            encode(&mut bytes);
            // A failed link reports its own `Down` event.
            let _ = export.link.out.send(bytes.into());
        }
    }

    /// Starts exporting a job's keys over its link. Returns the event for the job, or `None` if the
    /// job or its link is gone.
    pub async fn begin_snapshot(
        &self,
        cx: &TaskContext,
        job: JobId,
        it: Option<&SourceJob>,
    ) -> Option<impl FnOnce(&mut SourceJob, Now) + use<>> {
        let (Export { link, flow }, slots) = (self.running.get(&job)?, it?.slots().clone());
        let begin = BeginExport(job, slots, link.key_form(), link.out.clone(), flow.clone());
        let keys = cx.executor.run(begin).await.ok().flatten();
        if keys.is_some() {
            let (report, window) = (self.report.clone(), cx.limits.window_bytes);
            let tell = move |step| report(job, ExportEvent::Snapshot(step));
            tokio::spawn(pump(job, cx.executor.clone(), flow.clone(), window, tell));
        }
        Some(move |it: &mut SourceJob, now| match keys {
            Some(keys) => it.on_snapshot_begun(keys, now),
            None => it.on_refused("Failed to start snapshot", now),
        })
    }

    /// Closes a job's link, and ends its stream of writes.
    pub async fn close(&mut self, cx: &TaskContext, job: JobId) {
        self.running.remove(&job);
        // Fails only if the executor has exited.
        let _ = cx.executor.run(EndExport(job)).await;
    }

    pub fn finish(&mut self, job: JobId, ending: Ending) {
        self.running.remove(&job);
        tracing::info!("Slot migration {job} (export): {}", ending.as_str());
    }
}

/// Advances a job's snapshot step by step, pausing while `window` bytes are in flight. Calls `tell`
/// periodically and for the last step.
async fn pump(
    job: JobId,
    executor: ExecutorHandle,
    flow: Arc<Flow>,
    window: u64,
    tell: impl Fn(ExportStep) + Send,
) {
    let mut told = 0;
    while !flow.ended.load(Ordering::Relaxed) {
        let in_flight = flow
            .streamed
            .load(Ordering::Relaxed)
            .saturating_sub(flow.executed.load(Ordering::Relaxed));
        if in_flight >= window {
            tokio::time::sleep(WINDOW_WAIT).await;
            continue;
        }
        match executor.run(StepExport(job)).await {
            Ok(Some(step)) => {
                // Report progress only every 1,000 keys.
                if step.done || step.keys >= told + 1000 {
                    told = step.keys;
                    tell(step);
                }
                if step.done {
                    return;
                }
                if step.waits {
                    tokio::time::sleep(WINDOW_WAIT).await;
                }
            }
            // The job has ended.
            Ok(None) | Err(_) => return,
        }
    }
}
