//! `holdfast migrate --to-file`: replaces the primaries of a plain cluster with durable shards.
//!
//! The planner forms the empty shards inside the old cluster. From then on, [`next::next_step`]
//! derives each step from what the nodes report, so a run needs no state from an earlier one.
//!
//! # Moving in
//! Each shard replicates from one old primary. The tool pauses that primary's writes, compares the
//! copy, and sends `CLUSTER FAILOVER`. The shard performs the takeover and lifts the pause by
//! itself. If the tool dies during the comparison, the pause expires. The pause for the takeover
//! does not, because a shard that fails may still turn out to have the slots. The tool lifts it
//! once the outcome is known, in this run or a later one.
//!
//! The old nodes then replicate from the shard. They are barred from elections before the takeover,
//! because they may lack writes that the shard acknowledges.
//!
//! # Moving back
//! One shard at a time goes through these stages:
//!
//! 1. Its writes are paused, and it is compared with an old node that replicates from it.
//! 2. It commits the release of its slots, and keeps the keys. Unlike the pause, this stops writes
//!    under every later primary and does not expire.
//! 3. The old node reaches the shard's replication offset, and so has every acknowledged write.
//! 4. The old node takes the slots with `CLUSTER FAILOVER TAKEOVER`.
//!
//! A failure between 2 and 4 leaves slots that no node claims. Nothing can have been written to
//! them, so the shard takes them again and starts over.

mod actions;
mod checks;
mod driver;
mod next;
mod plan;
mod survey;
mod view;

use super::options::Options;
use crate::common::lease::Lease;
use crate::common::reconciler::{POLL_INTERVAL, REFUSAL_DELAY};
use crate::common::screen::{Screen, Signals};
use crate::common::shape_file;
use driver::Driver;
use holdfast_planner::Shape;
use holdfast_planner::lock::LEASE_MS;
use next::Goal;
use plan::Plan;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};
use survey::Surveyor;

/// How long to wait for the lease of another process, which may have been killed.
const LOCK_TIMEOUT: Duration = Duration::from_millis(LEASE_MS + 1000);

pub fn run(file: &Path, options: &Options, signals: &Signals) -> Result<(), String> {
    let (goal, flags) = match (options.back, options.finish) {
        (false, false) => (Goal::MoveIn, ""),
        (true, false) => (Goal::MoveBack, " --back"),
        (false, true) => (Goal::RemoveOld, " --finish"),
        (true, true) => (Goal::RemoveNew, " --back --finish"),
    };
    let unchanged =
        |reason: String| format!("{}. Nothing was changed.", reason.trim_end_matches('.'));
    let shards = shape_file::read(file).map_err(unchanged)?.shards;
    let shape = Shape {
        shards,
        force: options.force,
        ..Shape::default()
    };
    let mut surveyor = Surveyor::new(&options.from, &shape);
    let plan = make_plan(goal, &mut surveyor, &shape, options).map_err(unchanged)?;
    let (mut screen, has_steps) = (Screen::new(), !plan.lines.is_empty());
    screen.line(if has_steps {
        "Plan:"
    } else {
        "There is nothing to change."
    });
    for (index, line) in plan.lines.iter().enumerate() {
        screen.line(&format!("{:3}. {line}", index + 1));
    }
    plan.notes.iter().for_each(|note| screen.line(note));
    if options.dry_run {
        return match goal {
            Goal::MoveIn => plan.check_values(options, &mut screen),
            _ => Ok(()),
        };
    }
    if has_steps
        && !options.yes
        && !matches!(screen.ask("Proceed? [y/N]").as_deref(), Some("y" | "yes"))
    {
        return Err(unchanged(
            "the plan was not confirmed. In scripts, pass --yes".into(),
        ));
    }
    let task = format!(
        "migrate --from {} --to-file {}{flags}",
        options.from.place,
        file.display()
    );
    let lease = Lease::acquire(&options.from.target, &plan.survey.cluster, &task, None)
        .map_err(unchanged)?;
    if has_steps {
        surveyor.remember(&plan.survey.view(&shape));
        let result =
            Driver::new(goal, options, signals, &mut screen).run(&plan, &mut surveyor, &lease);
        result.map_err(|reason| {
            format!(
                "{}. Run the command again to resume.",
                reason.trim_end_matches('.')
            )
        })?;
    }
    lease.finish();
    screen.line(match goal {
        Goal::MoveIn => {
            "The durable shards serve all slots, and the old nodes replicate from them.\nConfigure \
             clients with the new addresses, then add --finish. To return, add --back."
        }
        Goal::MoveBack => {
            "The old nodes serve all slots. To remove the new nodes, run the command with --back \
             --finish."
        }
        Goal::RemoveOld => "The old nodes have left the cluster. Stop them.",
        Goal::RemoveNew => "The new nodes have left the cluster. Stop them.",
    });
    Ok(())
}

/// Plans until the result is usable, or the obstacle has outlasted an election or a stale lease.
fn make_plan(
    goal: Goal,
    surveyor: &mut Surveyor,
    shape: &Shape,
    options: &Options,
) -> Result<Plan, String> {
    let (began, mut refused) = (Instant::now(), None);
    loop {
        let survey = surveyor.survey();
        match survey.cluster.operation().filter(|it| it.is_running()) {
            Some(it) if began.elapsed() > LOCK_TIMEOUT => {
                return Err(format!("'holdfast {}' is running ({})", it.task, it.owner));
            }
            Some(_) => {}
            None => match Plan::new(goal, survey, shape, options) {
                Err(_) if refused.get_or_insert_with(Instant::now).elapsed() < REFUSAL_DELAY => {}
                result => return result,
            },
        }
        sleep(POLL_INTERVAL * 3);
    }
}
