//! Runs a task: plans it, asks for confirmation, executes it, and reports the resulting health.

use super::options::Options;
use super::{Task, drain, proposal};
use crate::common::driver::{self, Obstacle, POLL_INTERVAL, unchanged, with_advice};
use crate::common::lease::Lease;
use crate::common::observer::connect;
use crate::common::reconciler::{REPLY_TIMEOUT, Reconciler};
use crate::common::screen::Screen;
use holdfast_planner::plan::{check_joining_users, check_slots_may_move};
use holdfast_planner::status::{
    Problem, STANDBY_FENCED, Severity, Status, Verdict, WRITES_REJECTED,
};
use holdfast_planner::{Cluster, Next, Shape, Step, next_step};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long the cluster has to become healthy after the last step.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);

struct Plan {
    shape: Shape,
    cluster: Cluster,
    steps: Vec<Step>,
    is_resumed: bool,
}

pub fn run(task: &Task, mut options: Options) -> Result<(), String> {
    let mut screen = Screen::new();
    let seeds = task.seeds(options.seed.as_deref()).map_err(unchanged)?;
    let cluster = options.observer.observe(&seeds);
    if let Some(name) = task.already_removed(&cluster, &seeds[0]) {
        screen.line(&format!(
            "{name} has been removed already. There is nothing to change."
        ));
        return match options.dry_run {
            true => Ok(()),
            false => report_health(&mut screen, &mut options, &seeds[..1]),
        };
    }
    let mut first = Some(cluster);
    let plan = driver::settle_plan(|| {
        let cluster = first
            .take()
            .unwrap_or_else(|| options.observer.observe(&seeds));
        driver::check_unlocked(&cluster)?;
        plan(task, &mut options, &seeds[0], cluster).map_err(Obstacle::Refused)
    })?;
    let (shape, cluster, steps) = (plan.shape, plan.cluster, plan.steps);
    let unfinished = cluster.operation().filter(|it| !it.is_finished);
    match unfinished {
        Some(_) if plan.is_resumed => screen.line("Resuming an interrupted run."),
        Some(other) => screen.line(&format!(
            "This replaces the interrupted 'holdfast {}'.",
            other.task
        )),
        None => {}
    }
    let is_done = next_step(&shape, &cluster) == Next::Done;
    match is_done {
        true => screen.line("There is nothing to change."),
        false => proposal::show(&mut screen, &steps, &cluster),
    }
    if matches!(task, Task::Restart(_)) {
        proposal::warn_of_restart(&mut screen, &shape, &cluster);
    }
    if options.dry_run {
        return Ok(());
    }
    if !is_done && !options.yes {
        driver::confirm(&mut screen).map_err(unchanged)?;
    }
    let mut seeds = shape.addresses();
    // Applying the drain's own file must not resume a watcher that still has the old one.
    let ends_drain = matches!(task, Task::Apply(_))
        && drain::prepared(&cluster).is_some_and(|it| it.shards != shape.shards);
    if !is_done || unfinished.is_some() || ends_drain {
        let login = options.observer.login();
        let lease =
            Lease::acquire(login, &cluster, &task.to_string(), Some(&shape)).map_err(unchanged)?;
        if ends_drain {
            lease.set_drain(None);
        }
        let mut reconciler = Reconciler::new(login, &steps, options.timeout);
        reconciler.slot_bytes.clone_from(&cluster.slot_bytes);
        if let Task::Restart(hook) = task {
            reconciler.hook = Some(hook.clone());
        }
        let after = reconciler.run(&mut options.observer, &lease, &shape);
        let after = after.map_err(|reason| with_advice(&reason, advice(task)))?;
        seeds = shape.follow(&after).addresses();
        save_node_list(&mut screen, &options, &shape, &after);
        lease.finish();
        if matches!(task, Task::AddShard(_) | Task::Apply(_))
            && let Err(reason) = check_slots_may_move(&shape, &after)
        {
            screen.line(&format!("Slots were not balanced: {reason}."));
        }
        if task.outdates_file() && !after.is_server() {
            screen.line(
                "If you keep a cluster.toml, make the same change there. Otherwise the next \
                 'holdfast apply' undoes it.",
            );
        }
    }
    let kept = shape.members().chain(&shape.spares);
    let kept = Vec::from_iter(kept.filter_map(|name| cluster.find(name)));
    for node in cluster.running().filter(|it| it.peer.is_durable) {
        if kept.iter().all(|it| it.id() != node.id()) {
            screen.line(&format!("{} is no longer needed. Stop it.", node.name));
        }
    }
    report_health(&mut screen, &mut options, &seeds)
}

/// Returns how to continue after a failed run.
fn advice(task: &Task) -> &'static str {
    match task {
        Task::Restart(_) => {
            "Fix this, and start any node that --exec has left stopped. The same --exec then \
             resumes the restart, and a corrected one starts over."
        }
        _ => "Run the command again to resume.",
    }
}

fn plan(
    task: &Task,
    options: &mut Options,
    entry: &str,
    mut cluster: Cluster,
) -> Result<Plan, String> {
    let goal_in = |cluster: &Cluster| {
        let operation = proposal::interrupted(cluster).filter(|it| it.task == task.to_string())?;
        Some(operation.goal.as_ref()?.follow(cluster))
    };
    let mut earlier = goal_in(&cluster).filter(|it| task.has_same_newcomers(it, &cluster));
    let is_declared = matches!(task, Task::Apply(_));
    if let Some(goal) = earlier.as_ref().filter(|_| !is_declared) {
        // The record may come from a node that has been removed since, so the members must confirm it.
        let members = options.observer.observe(&goal.addresses());
        earlier = goal_in(&members);
        if earlier.is_some() {
            cluster = members;
        }
    }
    let mut shape = match &earlier {
        _ if is_declared => task.shape(&cluster, entry)?,
        Some(goal) => goal.clone(),
        None => task.shape(&cluster, entry)?.pinned(&cluster),
    };
    shape.force = options.force;
    shape.may_evict = options.allow_eviction;
    if let Task::Restart(hook) = task {
        let nodes = shape
            .restarts
            .iter()
            .filter_map(|(id, _)| cluster.nodes.get(id));
        hook.check(nodes.filter(|node| node.answers()))?;
    }
    let preview = proposal::propose(options.observer.login(), &shape, &mut cluster, &[])?;
    check_joining_users(&shape, &cluster, &preview.steps)?;
    let is_resumed = earlier.is_some_and(|it| shape.resumes(&it));
    match preview.end {
        Next::Wait(reason) if !is_resumed => Err(reason),
        _ => Ok(Plan {
            shape,
            cluster,
            steps: preview.steps,
            is_resumed,
        }),
    }
}

/// Writes a changed `durable-nodes` to the nodes' configuration files.
fn save_node_list(screen: &mut Screen, options: &Options, shape: &Shape, cluster: &Cluster) {
    let names = shape.members().filter(|_| !shape.durable_nodes.is_empty());
    for node in names.filter_map(|name| cluster.find(name)) {
        let connection = connect(options.observer.login(), &node.name, REPLY_TIMEOUT);
        if let Err(error) = connection.and_then(|mut it| it.query(&["CONFIG", "REWRITE"])) {
            let (name, list) = (&node.name, shape.durable_nodes.join(" "));
            screen.line(&format!(
                "Make sure that {name} starts with 'durable-nodes {list}'. CONFIG REWRITE failed: {error}"
            ));
        }
    }
}

fn report_health(
    screen: &mut Screen,
    options: &mut Options,
    seeds: &[String],
) -> Result<(), String> {
    let began = Instant::now();
    loop {
        let status = Status::of(&options.observer.observe(seeds));
        let is_settled = status.is_settled();
        let stops_reads = |it: &Problem| {
            it.severity == Severity::Critical
                && ![WRITES_REJECTED, STANDBY_FENCED].contains(&it.kind)
        };
        let (headline, serves_reads) = (status.headline, !status.problems.iter().any(stops_reads));
        match status.verdict {
            Verdict::Healthy => screen.line(&format!("Healthy: {headline}.")),
            _ if !is_settled && began.elapsed() < SETTLE_TIMEOUT => {
                sleep(POLL_INTERVAL);
                continue;
            }
            Verdict::AtRisk => screen.line(&format!("At risk: {headline}. See 'holdfast status'.")),
            Verdict::NotServing if serves_reads => {
                screen.line(&format!("Warning: {headline}. See 'holdfast status'."))
            }
            Verdict::NotServing => {
                return Err(format!(
                    "no step remains, but {headline}. See 'holdfast status'."
                ));
            }
        }
        return Ok(());
    }
}
