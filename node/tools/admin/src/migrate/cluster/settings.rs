//! Prepares the nodes for the move: users and settings on the new ones, and on all of them a login
//! for replication. The new nodes get them one by one, because they have not met yet.

use super::survey::Survey;
use super::view::View;
use crate::common::peer::{Peer, PeerError, Server};
use crate::common::screen::{Screen, counted};
use crate::common::settings::{Settings, Transfer};
use crate::migrate::options::Options;
use crate::migrate::preflight::all_obstacles;
use crate::migrate::settings::{copy_users, login_obstacles, read_source};
use holdfast_client::Target;
use holdfast_planner::Shape;
use std::fmt::Display;

pub struct Preparation {
    /// The users and settings of all old primaries that have not been replaced.
    pub source: Settings,
    pub transfer: Transfer,
    /// The reasons why clients could not log in after the move.
    pub obstacles: Vec<String>,
    old: Vec<Server>,
}

impl Preparation {
    /// Plans the changes without making any.
    ///
    /// # Errors
    /// Fails if a node does not respond.
    pub fn plan(survey: &Survey, view: &View, shape: &Shape) -> Result<Preparation, String> {
        let listed = shape.addresses();
        let new = listed.iter().filter_map(|name| survey.cluster.find(name));
        let new = Vec::from_iter(new.filter(|it| it.answers()).map(|it| it.id()));
        let (mut source, mut primaries) = (Settings::default(), Vec::new());
        for (id, facts) in view
            .old_primaries()
            .filter_map(|it| Some((&it.id, survey.facts(&it.id)?)))
        {
            let nodes = new.iter().filter_map(|id| survey.facts(id));
            let copy_bytes = nodes.clone().map(|it| it.memory.used).max().unwrap_or(0);
            let settings = read_source(&mut survey.peer(id), facts, nodes, copy_bytes)?;
            source.extend(&settings);
            primaries.push(settings);
        }
        // One primary may be too large for the eviction policy of the others.
        let policy = "maxmemory-policy";
        if (primaries.iter()).any(|it| !it.directives.contains_key(policy)) {
            source.directives.remove(policy);
        }
        let peers = new.iter().map(|id| survey.peer(id)).collect();
        let transfer = Transfer::plan_each(&source, peers)?;
        let mut obstacles = Vec::new();
        for node in &transfer.nodes {
            let outcome = node.outcome();
            for settings in &primaries {
                let places: [&dyn Display; 2] = [&"the old cluster", &node.peer.place];
                obstacles.extend(login_obstacles([settings, &outcome], places, &[]));
            }
        }
        let old = view.answering().map(|it| survey.peer(&it.id).server());
        Ok(Preparation {
            source,
            transfer,
            obstacles,
            old: old.collect(),
        })
    }

    /// Returns the lines for the plan.
    pub fn describe(&self, options: &Options) -> Vec<String> {
        let (changes, login) = (self.transfer.changes(), &options.from.target);
        let copy = format!("copy to the new nodes: {}", changes.describe());
        let has_login = login.password.is_some() || login.password_file.is_some();
        let set = "set 'primaryauth' to this command's login on the nodes that need one";
        let lines = [(!changes.is_empty(), copy), (has_login, set.to_owned())];
        let needed = lines.into_iter().filter(|it| it.0);
        needed.map(|it| it.1).collect()
    }

    /// Makes the changes.
    ///
    /// # Errors
    /// Describes the users that cannot be created, and the nodes that cannot replicate.
    pub fn apply(&mut self, options: &Options, screen: &mut Screen) -> Result<(), String> {
        let mut warnings = self.transfer.set_directives(|_, _| true);
        warnings.extend(self.source.omitted_restrictions(&self.transfer.changes()));
        warnings
            .iter_mut()
            .for_each(|it| it.insert_str(0, "cannot set "));
        let mut obstacles = copy_users(&mut self.transfer);
        if options.ignore_settings {
            warnings.append(&mut obstacles);
        }
        for text in warnings {
            screen.line(&format!("Warning: {text}"));
        }
        all_obstacles(obstacles)?;

        let login = options.from.target.with_accepted_password();
        let login = login.map_err(|it| it.to_string())?;
        let new = self.transfer.nodes.iter().map(|it| it.peer.place.clone());
        let new = Vec::from_iter(new.map(|place| Server::at(place, &login)));
        let (mut obstacles, mut changed) = (Vec::new(), 0);
        for (replicas, primaries) in [(&new, &self.old), (&self.old, &new)] {
            for replica in replicas {
                match allow_replication(replica, primaries, &login) {
                    Ok(is_set) => changed += u64::from(is_set),
                    Err(reason) => obstacles.push(format!("{}: {reason}", replica.place)),
                }
            }
        }
        if changed > 0 {
            screen.line(&format!(
                "'primaryauth' is now set on {}, until they restart. Add it to the new nodes' files.",
                counted(changed, "node")
            ));
        }
        all_obstacles(obstacles)
    }
}

/// Returns a warning unless the old nodes are known to have the users of the new shards. A rollback
/// does not copy them, and does not depend on this check.
pub fn warning_of_users(survey: &Survey, view: &View) -> Option<String> {
    let read = |id: &str| {
        let settings = Settings::read_users(&mut survey.peer(id), Vec::new());
        settings.ok().filter(|it| it.refusal.is_none())
    };
    let shard = view.moved().find(|it| !it.primary.is_empty())?;
    let differing = read(&shard.primary).and_then(|new| {
        let mut differing = Settings::default();
        for node in view.answering() {
            let old = read(&node.id)?;
            differing.extend(&new.without(&old));
            differing.extend(&old.without(&new));
        }
        Some(differing)
    });
    let finding = match differing {
        Some(it) if it.is_empty() => return None,
        Some(it) => format!("These differ on the old nodes: {}", it.describe()),
        None => "They could not be compared".into(),
    };
    Some(format!(
        "Warning: users are not copied back. {finding}. Repeat your changes on each old node."
    ))
}

/// Gives `replica` the tool's `login`, unless all `primaries` accept the credentials that it has.
/// Returns whether they were changed.
fn allow_replication(
    replica: &Server,
    primaries: &[Server],
    login: &Target,
) -> Result<bool, PeerError> {
    let mut replica = Peer::new(replica.clone());
    let mut directive = |name| {
        let value = replica.directive(name)?;
        Ok::<_, PeerError>(value.filter(|it| !it.is_empty()))
    };
    let mut own = login.clone();
    own.password = directive("masterauth")?;
    own.user = directive("masteruser")?.filter(|_| own.password.is_some());
    let accepts = |primary: &Server| {
        let answer = Peer::new(Server::at(primary.place.clone(), &own)).call(&["PING"]);
        // A user for replication needs no `PING`. Other failures say nothing about the login.
        let refusals = ["NOAUTH", "WRONGPASS", "AUTH to "];
        !answer.is_err_and(|error| refusals.iter().any(|it| error.to_string().starts_with(it)))
    };
    if (own.password.is_some() || login.password.is_none()) && primaries.iter().all(accepts) {
        return Ok(false);
    }
    replica.set("masteruser", login.user.as_deref().unwrap_or_default())?;
    replica.set("masterauth", login.password.as_deref().unwrap_or_default())?;
    Ok(true)
}
