//! Executes the planner's steps, and decides when to repeat one and when to give up.

use super::catch_up::CatchUp;
use super::driver::{Driver, POLL_INTERVAL, REFUSAL_DELAY};
use super::evictions::Evictions;
use super::hook::Hook;
use super::inspection::printable;
use super::lease::Lease;
use super::observer::{Observer, connect};
use holdfast_client::{ClientError, Connection, NodeLine, Target};
use holdfast_planner::plan::predict;
use holdfast_planner::report::LogReport;
use holdfast_planner::step::{Call, slot_count};
use holdfast_planner::{Cluster, Condition, Next, Shape, Step};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The timeout of each step while a cluster is formed.
pub const FORMATION_TIMEOUT: Duration = Duration::from_secs(60);
/// How many shards are formed at once.
const PARALLEL_SHARDS_MAX: usize = 16;
const ATTEMPTS_MAX: u32 = 10;
/// The limit for a migration that fills its target, which rejects writes during each attempt.
const FULL_ATTEMPTS_MAX: u32 = 2;
/// How long a former primary keeps redirecting clients before it is removed or restarted.
const REDIRECT_PERIOD: Duration = Duration::from_secs(2);
/// A command that takes longer continues on the node.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
/// A node's reply while an earlier command to leave a shard is still running.
const UNDER_WAY: &str = "A change of shard is in progress";

pub struct Reconciler {
    /// Needed if the shape has restarts.
    pub hook: Option<Hook>,
    /// See [`Cluster::slot_bytes`].
    pub slot_bytes: Vec<u64>,
    login: Target,
    /// Remembers only the latest step, because the plan can return to an earlier one.
    driver: Driver<Step>,
    /// The predicted work and the part that has been started, in the units of [`work`].
    planned: usize,
    started: usize,
    catch_up: CatchUp,
    evictions: Evictions,
    keys_sent: u64,
    /// When slots last moved to another primary.
    redirected: Option<Instant>,
    /// The IDs of the nodes whose removal has been logged.
    removed: BTreeSet<String>,
    /// The IDs of the nodes that are stuck in leaving a shard.
    stuck: BTreeSet<String>,
}

/// Returns a step's share of the progress bar. The unit is one moved slot.
fn work(step: &Step) -> usize {
    match step {
        Step::Move { slots, .. } => slot_count(slots),
        Step::Meet { .. } | Step::Forget { .. } => 1,
        _ => 100,
    }
}

impl Reconciler {
    /// `plan` only scales the progress bar. `timeout` limits the time without progress.
    pub fn new(login: &Target, plan: &[Step], timeout: Duration) -> Reconciler {
        Reconciler {
            hook: None,
            slot_bytes: Vec::new(),
            login: login.clone(),
            driver: Driver::new(timeout, REFUSAL_DELAY),
            planned: plan.iter().map(work).sum(),
            started: 0,
            catch_up: CatchUp::default(),
            evictions: Evictions::default(),
            keys_sent: 0,
            redirected: None,
            removed: BTreeSet::new(),
            stuck: BTreeSet::new(),
        }
    }

    /// Takes steps until the cluster has the shape, and returns its last observation.
    ///
    /// # Errors
    /// Those of [`Reconciler::advance`].
    pub fn run(
        &mut self,
        observer: &mut Observer,
        lease: &Lease,
        shape: &Shape,
    ) -> Result<Cluster, String> {
        let mut shape = shape.clone();
        loop {
            let mut cluster = observer.observe(&shape.addresses());
            shape = shape.follow(&cluster);
            cluster.slot_bytes.clone_from(&self.slot_bytes);
            match self.advance(lease, &shape, &cluster) {
                Ok(true) => return Ok(cluster),
                Ok(false) => sleep(POLL_INTERVAL),
                Err(reason) => {
                    self.driver.screen.step("stopped");
                    return Err(reason);
                }
            }
        }
    }

    /// Takes at most one step. Returns whether the cluster has the shape.
    ///
    /// # Errors
    /// The planner refuses, a step keeps failing, the lock is lost, or the timeout has expired.
    pub fn advance(
        &mut self,
        lease: &Lease,
        shape: &Shape,
        cluster: &Cluster,
    ) -> Result<bool, String> {
        lease.confirm(cluster)?;
        let cluster = &*self.with_stuck_nodes_hung(shape, cluster);
        for warning in self.evictions.warnings(cluster) {
            self.driver.screen.line(&warning);
        }
        let next = self.evictions.next_step(shape, cluster);
        let activity = match self.driver.accept(next)? {
            Next::Done => {
                self.driver.screen.step("done");
                return Ok(true);
            }
            Next::Do(step) => self.attempt(step, cluster)?,
            Next::Wait(reason) | Next::Refuse(reason) => reason,
        };
        if self.catch_up.observe(cluster) {
            self.driver.advance();
        }
        self.show_progress(&activity, cluster).map(|()| false)
    }

    /// A node whose disk begins to hang as it leaves has no running log that could detect this. If
    /// the shape omits the node, it need not finish.
    fn with_stuck_nodes_hung<'a>(&self, shape: &Shape, cluster: &'a Cluster) -> Cow<'a, Cluster> {
        let mut marked = Cow::Borrowed(cluster);
        for id in &self.stuck {
            let mut kept = shape.members().filter_map(|name| cluster.find(name));
            if kept.all(|it| it.id() != id)
                && let Some(node) = marked.to_mut().nodes.get_mut(id)
                && let Some(report) = &mut node.report
            {
                report.condition = Condition::DiskHung.into();
            }
        }
        marked
    }

    /// Executes the step if it is due. Returns the text for the progress line.
    fn attempt(&mut self, step: Step, cluster: &Cluster) -> Result<String, String> {
        let text = step.describe(cluster);
        let is_restart = matches!(step, Step::Restart { .. });
        let disconnects = is_restart || matches!(step, Step::Reset { .. });
        let is_redirecting = self
            .redirected
            .is_some_and(|at| at.elapsed() < REDIRECT_PERIOD);
        let count = match self.driver.attempts_of(&step) {
            Some(_) if is_restart => {
                return Ok(format!(
                    "{text}: --exec succeeded, but the old process is still running"
                ));
            }
            Some(last) if last.is_recent() => return Ok(text),
            Some(last) => {
                let (count, error) = (last.count, last.error.clone());
                let is_full = error.is_none()
                    && failed_target(&step, cluster).is_some_and(LogReport::import_lacked_memory);
                let cause = error.unwrap_or_else(|| silent_failure(&step, cluster));
                if is_full && count >= FULL_ATTEMPTS_MAX {
                    return Err(format!(
                        "cannot {text}: {cause}. Raise 'maxmemory', or delete keys"
                    ));
                }
                if count >= ATTEMPTS_MAX {
                    return Err(format!("cannot {text}: {cause}"));
                }
                if matches!(step, Step::Move { .. }) {
                    self.driver
                        .screen
                        .step(&format!("trying again: {}", printable(&cause)));
                }
                count + 1
            }
            None if disconnects && is_redirecting => {
                return Ok("clients are being redirected".into());
            }
            None => {
                // Introductions are routine, and a node is removed in up to three steps.
                let last = self.driver.attempts.pop();
                let is_repeated = match &step {
                    Step::Reset { node } | Step::Forget { node, .. } => {
                        !self.removed.insert(node.clone())
                    }
                    _ => last.is_some_and(|it| it.step.describe(cluster) == text),
                };
                if !is_repeated && !matches!(step, Step::Meet { .. }) {
                    self.driver.screen.step(&text);
                }
                self.started += work(&step);
                1
            }
        };
        if let Step::Restart { node } = &step {
            let hook = self.hook.as_ref().expect("a restart has a hook");
            hook.run(&cluster.nodes[node], self.driver.timeout)?;
        }
        let began = Instant::now();
        let error = send(&self.login, &step, cluster);
        let sent = Instant::now();
        if let (Step::Reset { node } | Step::Leave { witness: node, .. }, Some(error)) =
            (&step, &error)
            && (sent - began >= REPLY_TIMEOUT || count == ATTEMPTS_MAX && error.contains(UNDER_WAY))
        {
            self.stuck.insert(node.clone());
        }

        if matches!(step, Step::Move { .. } | Step::Promote { .. }) {
            self.redirected = Some(sent);
        }
        self.driver.record(step, count, error);
        Ok(text)
    }

    fn show_progress(&mut self, activity: &str, cluster: &Cluster) -> Result<(), String> {
        let mut migrations = cluster.shards.iter().flat_map(|it| &it.log.migrations);
        let last = self.driver.attempts.last();
        let mut unfinished = last.map_or(0, |last| work(&last.step)).min(100);
        let mut detail = String::new();
        if let Some(export) = migrations.find(|it| it.is_export) {
            let (sent, total) = (export.keys_sent, export.keys_total.max(export.keys_sent));
            if std::mem::replace(&mut self.keys_sent, sent) < sent {
                self.driver.advance();
            }
            self.redirected = Some(Instant::now());
            let slots = slot_count(&export.slots);
            unfinished = slots - (slots as u64 * sent / total.max(1)) as usize;
            detail = format!(": {sent} of {total} keys");
        }
        let percent = self.started.saturating_sub(unfinished) * 100 / self.planned.max(1);
        self.driver.report(percent, activity, &detail)
    }
}

/// Takes the steps that `next` asks for until it is done, and returns the last observation. This
/// is for nodes that are being started or formed, so it takes no lock and repeats steps until the
/// timeout. An error of `next` is a reason to wait.
///
/// An observation queries every node, so each is followed by all steps that can be predicted from
/// it. The result is always observed, and steps that had no effect are then repeated.
///
/// # Errors
/// `next` refuses, or `timeout` has passed since the latest new step.
pub fn converge(
    observer: &mut Observer,
    seeds: &[String],
    awaited: &str,
    timeout: Duration,
    mut next: impl FnMut(&Cluster) -> Result<Next, String>,
) -> Result<Cluster, String> {
    let mut driver = Driver::new(timeout, Duration::ZERO);
    // Every node is needed, so a round that ends without a slow one would be wasted.
    observer.timeout = REPLY_TIMEOUT;
    loop {
        let cluster = observer.observe(seeds);
        let obstacle = match driver.accept(next(&cluster).unwrap_or_else(Next::Wait))? {
            Next::Done => return Ok(cluster),
            Next::Do(first) => {
                let (mut steps, mut predicted) = (vec![first.clone()], cluster.clone());
                predict(&mut predicted, &first);
                while let Ok(Next::Do(step)) = next(&predicted)
                    && !steps.contains(&step)
                {
                    predict(&mut predicted, &step);
                    steps.push(step);
                }
                // A node that has just started rejects commands for a moment.
                steps.retain(|step| {
                    let last = driver.attempts_of(step);
                    last.is_none_or(|it| it.error.is_some() || !it.is_recent())
                });
                let mut obstacle = None;
                for (step, error) in send_all(observer.login(), &steps, &cluster) {
                    let count = driver.attempts_of(step).map_or(1, |it| it.count + 1);
                    driver.record(step.clone(), count, error.clone());
                    obstacle = obstacle.or(error);
                }
                obstacle.unwrap_or_else(|| silent_failure(&first, &cluster))
            }
            Next::Wait(reason) | Next::Refuse(reason) => reason,
        };
        if driver.is_stalled() {
            let seconds = timeout.as_secs();
            return Err(format!("waited {seconds} s for {awaited}: {obstacle}"));
        }
        observer.pause(POLL_INTERVAL);
    }
}

/// Sends steps in order until one fails, and returns the result of each that was sent. The joins
/// of each shard are a separate sequence, because they mostly wait for disks and timers.
fn send_all<'a>(
    login: &Target,
    steps: &'a [Step],
    cluster: &Cluster,
) -> Vec<(&'a Step, Option<String>)> {
    let mut sequences = BTreeMap::<_, Vec<_>>::new();
    for step in steps {
        let shard = match step {
            Step::Join { primary, .. } => Some(primary),
            _ => None,
        };
        sequences.entry(shard).or_default().push(step);
    }
    let threads = sequences.len().min(PARALLEL_SHARDS_MAX);
    let (queue, (sender, results)) = (Mutex::new(sequences), std::sync::mpsc::channel());
    let take = || queue.lock().ok()?.pop_first();
    let work = || {
        while let Some((_, sequence)) = take() {
            for step in sequence {
                let error = send(login, step, cluster);
                if sender.send((step, error.clone())).is_err() || error.is_some() {
                    break;
                }
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..threads {
            // The other threads take the share of one that cannot start.
            let _ = std::thread::Builder::new().spawn_scoped(scope, work);
        }
        work();
    });
    results.try_iter().collect()
}

/// Returns a cluster node's ID, also to a user who may only list the nodes.
fn own_id(connection: &mut Connection) -> Result<String, ClientError> {
    match connection.text(&["CLUSTER", "MYID"]) {
        Err(ClientError::Refused(text)) if text.starts_with("NOPERM") => {
            let lines = NodeLine::parse_all(&connection.text(&["CLUSTER", "NODES"])?);
            let own = lines.into_iter().find(|line| line.has("myself"));
            Ok(own.map(|line| line.id).unwrap_or_default())
        }
        reply => reply,
    }
}

/// Sends all commands of a step, and returns one of their errors.
fn send(login: &Target, step: &Step, cluster: &Cluster) -> Option<String> {
    let send = |calls: &[Call]| {
        let node = &calls[0].node;
        let mut connection = connect(login, cluster.name(node), REPLY_TIMEOUT)?;
        if !cluster.is_server() && own_id(&mut connection)? != *node {
            let text = "another node has taken this address";
            return Err(ClientError::Refused(text.into()));
        }
        let mut result = Ok(());
        for call in still_needed(step, calls, &mut connection) {
            match connection.query(&call.argv) {
                Err(refusal @ ClientError::Refused(_)) => result = Err(refusal),
                reply => drop(reply?),
            }
        }
        result
    };
    let error = |calls: &[Call]| {
        Some(format!(
            "{}: {}",
            cluster.name(&calls[0].node),
            send(calls).err()?
        ))
    };
    let calls = step.calls(cluster);
    calls
        .chunk_by(|a, b| a.node == b.node)
        .filter_map(error)
        .min()
}

/// Omits the introductions that gossip has made since the observation. Meeting a known node costs
/// two more handshakes.
fn still_needed<'a>(step: &Step, calls: &'a [Call], connection: &mut Connection) -> Vec<&'a Call> {
    let Step::Meet { others, .. } = step else {
        return calls.iter().collect();
    };
    let known = NodeLine::parse_all(&connection.text(&["CLUSTER", "NODES"]).unwrap_or_default());
    let unknown = calls
        .iter()
        .zip(others)
        .filter(|(_, id)| known.iter().all(|it| it.id != **id));
    unknown.map(|(call, _)| call).collect()
}

/// Returns the log of a migration's target, if the source only knows that the link was closed.
fn failed_target<'a>(step: &'a Step, cluster: &'a Cluster) -> Option<&'a LogReport> {
    let Step::Move { from, to, .. } = step else {
        return None;
    };
    let log = |id| cluster.shards_of(id).next().map(|shard| &shard.log);
    let error = log(from)?.migration_error.as_ref()?;
    log(to).filter(|_| error.starts_with("Connection lost to target. Check"))
}

/// Explains why a step had no effect although its command was accepted.
fn silent_failure(step: &Step, cluster: &Cluster) -> String {
    if let Some(error) = failed_target(step, cluster).and_then(|it| it.import_error.as_ref()) {
        return format!("the target reports: {error}");
    }
    let known = match step {
        Step::Meet { .. } => {
            let causes = "they cannot reach each other's cluster port, differ in 'tls-cluster', \
                or have no current password in common";
            Some(causes.into())
        }
        Step::Move { from, .. } => cluster
            .shards_of(from)
            .find_map(|it| it.log.migration_error.clone()),
        _ => None,
    };
    known.unwrap_or_else(|| "the command has no effect. Check the server logs".into())
}
