//! Checks a migration and predicts its main steps, without changing anything.

use super::actions::describe;
use super::checks::{check_pairs, check_shape, check_sides};
use super::next::{Goal, Step, is_premature, next_step, pair};
use super::settings::{Preparation, warning_of_users};
use super::survey::Survey;
use super::view::{Presence, View};
use crate::common::screen::{Screen, counted};
use crate::migrate::options::Options;
use crate::migrate::preflight::all_obstacles;
use crate::migrate::unsupported::check_values;
use holdfast_planner::plan::preview;
use holdfast_planner::{self as planner, Next, Shape};

pub struct Plan {
    pub survey: Survey,
    /// The file's shape, with the old nodes as spares.
    pub shape: Shape,
    /// The planner's steps that form the empty shards.
    pub formation: Vec<planner::Step>,
    /// What precedes the formation, if any old primary remains to be replaced.
    pub preparation: Option<Preparation>,
    /// Empty if the goal has been reached.
    pub lines: Vec<String>,
    pub notes: Vec<String>,
}

impl Plan {
    pub fn new(
        goal: Goal,
        survey: Survey,
        shape: &Shape,
        options: &Options,
    ) -> Result<Plan, String> {
        let from = options.from.place.to_string();
        check_sides(goal, &survey.cluster, shape, &from)?;
        let mut view = survey.view(shape);
        let spares = view.old.iter().map(|node| node.id.clone()).collect();
        let shape = Shape {
            spares,
            ..shape.clone()
        };
        let mut plan = Plan {
            survey,
            shape,
            formation: Vec::new(),
            preparation: None,
            lines: Vec::new(),
            notes: Vec::new(),
        };
        let mut obstacles = Vec::new();
        if goal == Goal::MoveIn {
            obstacles.extend(check_shape(&plan.survey.cluster, &plan.shape).err());
            match plan.form(&view) {
                Ok(formed) => view = formed,
                Err(reason) => {
                    return all_obstacles([reason].into_iter().chain(obstacles)).map(|()| plan);
                }
            }
        }
        let first = match next_step(goal, &view) {
            Next::Done => return all_obstacles(obstacles).map(|()| plan),
            Next::Refuse(reason) => {
                obstacles.push(reason);
                String::new()
            }
            // The checks need every primary.
            Next::Wait(reason) if goal == Goal::MoveIn && !is_paired(&view) => return Err(reason),
            // Nodes that serve are never removed, however the wait ends.
            Next::Wait(reason) if is_premature(goal, &view) => return Err(reason),
            Next::Wait(reason) => {
                let line = format!("wait while {reason}");
                if goal != Goal::MoveIn {
                    plan.lines.push(line.clone());
                }
                line
            }
            Next::Do(step @ Step::Reclaim { .. }) => {
                let text = describe(&step, &plan.survey);
                plan.lines.push(text + ", and continue from there");
                return Ok(plan);
            }
            Next::Do(step) => describe(&step, &plan.survey),
        };
        if goal == Goal::MoveIn {
            obstacles.extend(plan.prepare(&view, options).err());
        }
        all_obstacles(obstacles)?;
        plan.add_steps(goal, &view);
        if plan.lines.is_empty() {
            plan.lines.push(first);
        }
        Ok(plan)
    }

    /// Plans the copying of users and settings, and checks the nodes as they will then be.
    fn prepare(&mut self, view: &View, options: &Options) -> Result<(), String> {
        let preparation = Preparation::plan(&self.survey, view, &self.shape)?;
        let notes = check_pairs(&self.survey, view, &preparation, options)?.into_iter();
        self.notes
            .extend(notes.map(|note| format!("Not migrated: {note}")));
        if view.old_primaries().next().is_some() {
            self.lines.splice(..0, preparation.describe(options));
            self.preparation = Some(preparation);
        }
        Ok(())
    }

    /// Lists the data of all old primaries that Holdfast cannot hold, and fails if there is any.
    pub fn check_values(&self, options: &Options, screen: &mut Screen) -> Result<(), String> {
        let mut result = Ok(());
        for node in self.survey.view(&self.shape).old_primaries() {
            if let Some(facts) = self.survey.facts(&node.id) {
                let mut peer = self.survey.peer(&node.id);
                result = result.and(check_values(&mut peer, facts, options.timeout, screen));
            }
        }
        result
    }

    /// Plans the empty shards, and returns the view once they exist.
    fn form(&mut self, view: &View) -> Result<View, String> {
        let cluster = &self.survey.cluster;
        let preview = preview(&self.shape, cluster);
        let has_begun = preview.steps.is_empty() && view.new.iter().any(|it| !it.is_idle());
        match preview.end {
            Next::Wait(_) if has_begun => {}
            Next::Wait(reason) | Next::Refuse(reason) => return Err(reason),
            Next::Done | Next::Do(_) => {}
        }
        let steps = preview
            .steps
            .iter()
            .filter(|it| !matches!(it, planner::Step::Meet { .. }));
        self.lines.extend(steps.map(|step| step.describe(cluster)));
        self.formation = preview.steps;
        let mut formed = self.survey.clone();
        formed.cluster = preview.cluster;
        Ok(formed.view(&self.shape))
    }

    fn add_steps(&mut self, goal: Goal, view: &View) {
        let text = |step| describe(&step, &self.survey);
        let reset = |id: &String| text(Step::Reset(id.clone()));
        match goal {
            Goal::MoveIn => {
                let mut pairs = view.pairs();
                pairs.retain(|(shard, _)| !shard.primary.is_empty());
                for (shard, old) in &pairs {
                    if shard.is_idle() && shard.keys > 0 {
                        self.lines.push(text(Step::Flush(shard.primary.clone())));
                    }
                    if !shard.is_linked {
                        let copy = text(Step::Copy(pair(shard, old)));
                        let slots = counted(old.slots.len() as u64, "slot");
                        let keys = counted(old.keys, "key");
                        self.lines.push(format!("{copy} ({slots}, {keys})"));
                    }
                }
                for (shard, old) in pairs {
                    self.lines.push(text(Step::TakeOver(pair(shard, old))));
                }
            }
            Goal::MoveBack => {
                for shard in view.moved() {
                    let name = &shard.name;
                    self.lines.push(match view.successor(shard) {
                        Some(old) => text(Step::HandBack(pair(shard, old))),
                        None => format!("copy {name} to an old node, and switch clients to it"),
                    });
                }
                self.notes.extend(warning_of_users(&self.survey, view));
            }
            Goal::RemoveOld => {
                self.lines
                    .extend(view.answering().map(|node| reset(&node.id)));
                self.notes.push(
                    "There is no way back afterwards. Clients must be configured with addresses of new nodes.".into(),
                );
            }
            Goal::RemoveNew => self.lines.extend(view.joined.iter().map(reset)),
        }
        let advice = match goal {
            Goal::MoveIn => "Start it only with 'cluster-replica-no-failover yes'",
            Goal::RemoveOld => "It will be forgotten, and must not be started again",
            Goal::MoveBack | Goal::RemoveNew => "It stays in the cluster",
        };
        let down = view.old.iter().filter(|it| it.presence == Presence::Down);
        self.notes
            .extend(down.map(|it| format!("{} is down. {advice}.", it.name)));
    }
}

/// Returns whether each shard has a primary, and either slots or an old primary to replace.
fn is_paired(view: &View) -> bool {
    view.new.iter().all(|shard| !shard.primary.is_empty())
        && view.moved().count() + view.pairs().len() == view.new.len()
}
