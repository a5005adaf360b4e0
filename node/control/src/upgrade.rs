//! Decides when a durable node starts to use formats that the previous release cannot read.
//!
//! Each node saves its [`UpgradeStage`] for each of [`STEPS`], and announces it. An upgraded
//! node stays reversible until `HOLDFAST FINALIZE` or `upgrade-finalize-seconds`, and the others
//! follow it. An empty node takes the stage of the system that it joins, so that replacing a disk
//! or adding a shard does not prevent a rollback.

use crate::bus::BusNode;
use crate::membership::id_files;
use crate::reply::{encode, reply};
use crate::settings::Env;
use crate::shared_settings::Replicator;
use holdfast_cluster_bus::UpgradeStage::{self, Finalized, Installed, New, Old, Reversible};
use holdfast_cluster_bus::{Bus, UpgradeStages};
use holdfast_executor::mailbox::DeferredToken;
use holdfast_ids::{NodeId, SLOTS};
use holdfast_raft_log::disk::{self, Disk};
use holdfast_raft_log::{Group, spawn};
use holdfast_shard::entry::Level;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

/// The levels that need a finalization, and the files with their stages. Each has its own, because
/// release 1.0 must find its stage unchanged after a rollback.
const STEPS: [(Level, &str); 2] = [
    (Level::FINALIZED, "upgrade"),
    (Level::SETTINGS, "upgrade-11"),
];
/// How each stage is written in the file.
const NAMES: [(UpgradeStage, &str); 4] = [
    (New, "new"),
    (Reversible, "reversible"),
    (Installed, "installed"),
    (Finalized, "finalized"),
];
/// The delay after a failure to save the stage.
const RETRY: Duration = Duration::from_secs(10);
/// How long a new cluster waits for a further node if all slots have an owner, and if not. See
/// [`Step::founding_time`].
const COMPLETE_DELAY: Duration = Duration::from_secs(1);
const PARTIAL_DELAY: Duration = Duration::from_secs(5);

pub(crate) struct Upgrade {
    steps: [Step; STEPS.len()],
    /// The clients that wait for the reply to `HOLDFAST FINALIZE`.
    requests: Vec<DeferredToken>,
    /// The task that saves the next stages. The control loop does not wait for it, because it must
    /// be able to hand the shard over while the disk hangs.
    saving: Option<oneshot::Receiver<Saved>>,
    /// That task's result, until [`Upgrade::advance`] applies it.
    saved: Option<Saved>,
}

struct Saved {
    /// The stages that are on disk.
    stages: UpgradeStages,
    /// The step that could not be saved, and why. The steps below it were not tried.
    failure: Option<(usize, String)>,
}

/// The upgrade to one level.
struct Step {
    /// The index in [`STEPS`].
    index: usize,
    stage: UpgradeStage,
    /// The start of this process, or when it was last new or knew a node of an earlier release. The
    /// timer does not use the wall clock, which may be wrong.
    since: Instant,
    /// When the stage must be decided again, even if nothing else happens.
    due: Option<Instant>,
    failed_at: Option<Instant>,
    /// The number of nodes that a new node with slots knows, and since when.
    met: Option<(usize, Instant)>,
}

impl Upgrade {
    /// Returns the state of a plain node, which has no rollback period.
    pub fn new() -> Upgrade {
        let step = |index| Step {
            index,
            stage: Installed,
            since: Instant::now(),
            due: None,
            failed_at: None,
            met: None,
        };
        Upgrade {
            steps: std::array::from_fn(step),
            requests: Vec::new(),
            saving: None,
            saved: None,
        }
    }

    /// Reads a durable node's stages. `is_empty` is whether the node has never run.
    pub async fn restore(&mut self, env: &Env, is_empty: bool) -> io::Result<()> {
        for step in &mut self.steps {
            step.restore(env, is_empty).await?;
        }
        self.allow_formats(env);
        Ok(())
    }

    fn allow_formats(&self, env: &Env) {
        for step in self.steps.iter().take_while(|it| it.stage.is_final()) {
            env.finalized.raise(STEPS[step.index].0);
        }
    }

    pub fn stage(&self) -> UpgradeStages {
        self.steps.each_ref().map(|it| it.stage)
    }

    /// Returns whether the node has yet to take the stages of its system.
    pub fn is_new(&self) -> bool {
        self.stage().contains(&New)
    }

    pub fn request(&mut self, token: DeferredToken) {
        self.requests.push(token);
    }

    /// Returns when `upgrade-finalize-seconds` ends a rollback period.
    pub fn timer_end(&self, env: &Env) -> Option<Instant> {
        self.steps.iter().filter_map(|it| it.timer_end(env)).min()
    }

    /// Waits until the next stages are saved, or a timer expires. Cancel safe.
    pub async fn until_due(&mut self) {
        if let Some(saving) = &mut self.saving {
            // The task is dropped only with the runtime.
            self.saved = saving.await.ok();
            self.saving = None;
            return;
        }
        match self.steps.iter().filter_map(|it| it.due).min() {
            Some(due) => sleep_until(due).await,
            None => std::future::pending().await,
        }
    }

    /// Moves to the next stages if their conditions hold, and answers `HOLDFAST FINALIZE`.
    pub fn advance(
        &mut self,
        env: &Env,
        group: Option<&Group>,
        node: Option<&mut BusNode>,
        replicator: Option<&Arc<Replicator>>,
    ) {
        let before = self.stage();
        let outcome = self.poll(env, group, node.as_deref().map(|it| &it.bus));
        self.allow_formats(env);
        if let Some(node) = node.filter(|_| env.settings.quorum) {
            node.bus.set_upgrade_stage(self.stage());
            // The bus closes before the reply.
            if before[0] == Reversible && env.finalized.reaches_1_0() {
                node.review_access();
            }
        }
        let Poll::Ready(refusal) = outcome else {
            return;
        };
        for token in std::mem::take(&mut self.requests) {
            let (executor, result) = (
                env.executor.clone(),
                conclude(refusal.clone(), replicator.cloned()),
            );
            spawn(async move { reply(&executor, token, encode(result.await)) });
        }
    }

    /// Enters the stages that have been saved, and starts to save the next ones. In this order, a
    /// crash cannot leave new formats on a node that reports that it can be rolled back.
    ///
    /// Returns what prevents the node from finalizing on request, once that is known.
    fn poll(
        &mut self,
        env: &Env,
        group: Option<&Group>,
        bus: Option<&Bus>,
    ) -> Poll<Option<String>> {
        if self.saving.is_some() {
            return Poll::Pending;
        }
        if let Some(saved) = self.saved.take() {
            for (step, stage) in self.steps.iter_mut().zip(saved.stages) {
                step.enter(stage);
            }
            if let Some((index, error)) = saved.failure {
                warn!("Cannot save the stage of the upgrade: {error}");
                let now = Instant::now();
                for step in self.steps[..=index]
                    .iter_mut()
                    .filter(|it| !it.stage.is_final())
                {
                    (step.failed_at, step.due) = (Some(now), Some(now + RETRY));
                }
                return Poll::Ready(Some(error));
            }
        }
        let (mut next, mut refusal) = (self.stage(), None);
        // The newest step comes first, so that a refused request finalizes nothing.
        for step in self
            .steps
            .iter_mut()
            .rev()
            .filter(|it| !it.stage.is_final())
        {
            let is_requested = !self.requests.is_empty() && refusal.is_none();
            let (stage, obstacle) = match step.stage {
                Old => (Old, Some("this node runs an earlier release".into())),
                _ => step.decide(env, group, bus, is_requested),
            };
            (next[step.index], refusal) = (stage, refusal.or(obstacle));
        }
        if next != self.stage() {
            self.start_saving(env, next);
            if refusal.is_none() {
                return Poll::Pending;
            }
        }
        Poll::Ready(refusal)
    }

    fn start_saving(&mut self, env: &Env, next: UpgradeStages) {
        let (disk, dir) = (env.disk.clone(), env.settings.raft_dir.clone());
        let (mut stages, mut failure) = (self.stage(), None);
        let (sender, receiver) = oneshot::channel();
        self.saving = Some(receiver);
        spawn(async move {
            for index in (0..STEPS.len()).rev() {
                if stages[index] != next[index]
                    && let Err(error) = save(&*disk, &dir, index, next[index]).await
                {
                    failure = Some((index, format!("{}: {error}", file(&dir, index).display())));
                    break;
                }
                stages[index] = next[index];
            }
            // The control loop may have ended.
            let _ = sender.send(Saved { stages, failure });
        });
    }
}

fn file(raft_dir: &Path, step: usize) -> PathBuf {
    raft_dir.join(STEPS[step].1)
}

/// Reads a saved stage. A damaged file counts as missing, so the node follows its peers again.
///
/// # Errors
/// Fails on any other disk error, which may be temporary. A node that ignored it would announce a
/// rollback period, and new nodes would adopt that.
async fn load(disk: &dyn Disk, raft_dir: &Path, step: usize) -> io::Result<Option<UpgradeStage>> {
    use io::ErrorKind::{FileTooLarge, InvalidData};
    let path = file(raft_dir, step);
    let saved = match id_files::read::<String>(disk, &path).await {
        Ok(None) => return Ok(None),
        Ok(Some(name)) => NAMES.iter().find(|it| it.1 == name),
        Err(error) if matches!(error.kind(), FileTooLarge | InvalidData) => None,
        Err(error) => {
            let text = format!("{error}. If this file stays unreadable, delete it");
            return Err(io::Error::new(error.kind(), text));
        }
    };
    if saved.is_none() {
        let file = path.display();
        warn!("{file} is damaged, so the upgrade counts as not finalized. Check the disk");
    }
    Ok(saved.map(|it| it.0))
}

async fn save(
    disk: &dyn Disk,
    raft_dir: &Path,
    step: usize,
    stage: UpgradeStage,
) -> io::Result<()> {
    let name = NAMES.iter().find(|it| it.0 == stage);
    let line = format!("{}\n", name.expect("the stage of a current release").1);
    disk::replace(disk, &file(raft_dir, step), line.into()).await
}

/// Returns the result of `HOLDFAST FINALIZE`, which includes the conversion of users and settings.
async fn conclude(
    refusal: Option<String>,
    replicator: Option<Arc<Replicator>>,
) -> Result<(), String> {
    match (refusal, replicator) {
        (Some(why), _) => Err(format!("ERR Cannot finalize the upgrade: {why}")),
        (None, None) => Ok(()),
        (None, Some(replicator)) => replicator.await_conversion().await.map_err(|why| {
            format!(
                "TRYAGAIN The upgrade is final, but users and settings are not converted. {why}"
            )
        }),
    }
}

/// Returns a node's next stage. `peers` are the stages of the other durable nodes, where known.
/// `has_slots` is whether the node's shard is in service. `is_due` is whether an operator or the
/// timer asks to finalize.
fn next_stage(
    stage: UpgradeStage,
    peers: &[Option<UpgradeStage>],
    has_slots: bool,
    is_due: bool,
) -> UpgradeStage {
    let any = |stage| peers.contains(&Some(stage));
    let are_current = !peers.contains(&None) && !any(Old);
    let are_final = !peers.is_empty() && peers.iter().all(|it| it.is_some_and(|it| it.is_final()));
    match stage {
        New if any(Old) || any(Reversible) => Reversible,
        New if any(Installed) || any(Finalized) => Installed,
        New if are_current && (has_slots || is_due) => Installed,
        // One `Installed` peer proves nothing, because it may come from another system.
        Reversible if any(Finalized) && !any(Old) || are_final => Finalized,
        Reversible if are_current && is_due => Finalized,
        unchanged => unchanged,
    }
}

impl Step {
    async fn restore(&mut self, env: &Env, is_empty: bool) -> io::Result<()> {
        let dir = &env.settings.raft_dir;
        self.stage = match load(&*env.disk, dir, self.index).await? {
            _ if env.settings.format_level < STEPS[self.index].0 => Old,
            Some(stage) if !is_empty => stage,
            None if !is_empty => Reversible,
            _ => {
                let stage = if env.settings.has_bus { New } else { Installed };
                env.disk.create_dir_all(dir).await?;
                save(&*env.disk, dir, self.index, stage).await?;
                stage
            }
        };
        Ok(())
    }

    fn enter(&mut self, stage: UpgradeStage) {
        if stage == self.stage {
            return;
        }
        (self.stage, self.due) = (stage, None);
        if stage == Finalized {
            let level = STEPS[self.index].0;
            info!("The upgrade is finalized, and can no longer be rolled back below level {level}");
        }
    }

    fn timer_end(&self, env: &Env) -> Option<Instant> {
        let delay = Duration::from_secs(env.config.size("upgrade-finalize-seconds") as u64);
        (self.stage == Reversible && !delay.is_zero()).then(|| self.since + delay)
    }

    /// Returns when a new node with slots has met all nodes that it can expect. Tools assign slots
    /// long before they introduce the nodes, some of which may run the previous release. They add
    /// replicas last. `cluster` is `None` outside a cluster, and once the shard has other members.
    fn founding_time(&mut self, cluster: Option<&Bus>, now: Instant) -> Option<Instant> {
        let Some(bus) = cluster else {
            return Some(now);
        };
        let nodes = bus.node_count();
        let delay = match (0..SLOTS).any(|slot| bus.is_unassigned(slot)) {
            true if nodes == 1 => return None,
            true => PARTIAL_DELAY,
            false => COMPLETE_DELAY,
        };
        self.met.take_if(|met| met.0 != nodes);
        Some(self.met.get_or_insert((nodes, now)).1 + delay)
    }

    /// Returns the next stage and, unless that is final, what prevents a finalization on request.
    fn decide(
        &mut self,
        env: &Env,
        group: Option<&Group>,
        bus: Option<&Bus>,
        is_requested: bool,
    ) -> (UpgradeStage, Option<String>) {
        let (ids, peers): (Vec<NodeId>, Vec<_>) = bus
            .into_iter()
            .flat_map(|it| it.upgrade_stages())
            .map(|(id, stages)| (id, stages.map(|it| it[self.index])))
            .unzip();
        let now = Instant::now();
        let is_joined = || group.is_some_and(|it| it.member_names().len() > 1);
        // A new node's shard must serve slots. A node of a durable server has them all while it is
        // alone, but may still join another.
        let is_in_service = self.stage == New
            && env.links().is_some_and(|it| it.settings_view().has_slots)
            && (env.settings.cluster || env.config.server_nodes().len() == 1 || is_joined());
        let cluster = || bus.filter(|_| env.settings.cluster && !is_joined());
        let founds_at = is_in_service
            .then(|| self.founding_time(cluster(), now))
            .flatten();
        let has_slots = founds_at.is_some_and(|at| at <= now);

        if self.stage == New || peers.contains(&Some(Old)) {
            self.since = now;
        }
        let end = self.timer_end(env);
        let is_due = is_requested || end.is_some_and(|end| end <= now);
        let retry = self.failed_at.map(|at| at + RETRY);
        self.due = end.or(founds_at).max(retry).filter(|due| *due > now);
        let next = match is_requested || retry.is_none_or(|at| at <= now) {
            true => next_stage(self.stage, &peers, has_slots, is_due),
            false => self.stage,
        };
        let find = |stage| ids.iter().zip(&peers).find(|it| *it.1 == stage);
        let obstacle = || match (find(Some(Old)), find(None)) {
            (Some((id, _)), _) => format!("node {id} runs an earlier release"),
            (None, Some((id, _))) => format!("the release of node {id} is unknown"),
            (None, None) => "this node has just joined, so try again".into(),
        };
        (next, (!next.is_final()).then(obstacle))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_damaged_stage_counts_as_missing() {
        let (disk, dir) = (disk::MemDisk::new(), Path::new("/raft"));
        disk.create_dir_all(dir).await.unwrap();
        assert_eq!(load(&disk, dir, 1).await.unwrap(), None);
        for text in ["instal\0ed".to_owned(), "x".repeat(1000)] {
            let path = file(dir, 1);
            disk::replace(&disk, &path, text.into()).await.unwrap();
            assert_eq!(load(&disk, dir, 1).await.unwrap(), None);
        }
        save(&disk, dir, 1, Installed).await.unwrap();
        assert_eq!(load(&disk, dir, 1).await.unwrap(), Some(Installed));
        disk.deny(&file(dir, 1));
        let error = load(&disk, dir, 1).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
    }

    #[test]
    fn an_empty_node_takes_the_stage_of_its_system() {
        let next = |peers: &[_], has_slots| next_stage(New, peers, has_slots, false);
        assert_eq!(next(&[Some(New)], false), New);
        assert_eq!(next(&[Some(New)], true), Installed);
        assert_eq!(next(&[None], true), New);
        assert_eq!(next(&[None, Some(Finalized)], false), Installed);
        assert_eq!(next(&[Some(Old), Some(Installed)], true), Reversible);
        assert_eq!(next(&[Some(Reversible)], true), Reversible);
    }

    #[test]
    fn an_upgrade_is_finalized_only_on_purpose() {
        let next = |peers: &[_], is_due| next_stage(Reversible, peers, true, is_due);
        assert_eq!(next(&[], false), Reversible);
        assert_eq!(next(&[], true), Finalized);
        assert_eq!(
            next(&[Some(Reversible), Some(Installed)], false),
            Reversible
        );
        assert_eq!(next(&[Some(Reversible), Some(Finalized)], false), Finalized);
        assert_eq!(next(&[Some(Installed)], false), Finalized);
        for blocker in [None, Some(Old)] {
            assert_eq!(next(&[Some(Reversible), blocker], true), Reversible);
        }
    }
}
