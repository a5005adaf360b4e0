//! Questions and explanations for the user, including the output of `--dry-run`.

use super::Move;
use super::compare::refused;
use super::config_check::Preflight;
use super::preflight::all_obstacles;
use super::step::{Step, Wait};
use super::unsupported::check_values;
use crate::common::facts::{Facts, Role};
use crate::common::screen::{bytes, counted};

/// The user's choice after a successful switch.
pub(super) enum Choice {
    Leave,
    Finish,
    Back,
}

impl Move {
    /// Implements `--dry-run`: prints the next step without performing it.
    pub(super) fn print_dry_run(&mut self, from: &Facts, to: &Facts) -> Result<(), String> {
        let mut step = self.next_step(from, to)?;
        self.print_not_migrated(&step, from, to)?;
        let mut obstacles = Vec::from_iter(self.check_all(&step, from, to).err());
        if matches!(step, Step::Attach { .. } | Step::Wait(_)) {
            self.warn_of_sentinels();
            let values = check_values(&mut self.from, from, self.options.timeout, &mut self.screen);
            obstacles.extend(values.err());
        }
        all_obstacles(obstacles)?;
        if matches!(step, Step::Switch { .. })
            && self.options.compare
            && let Some(reason) = refused(to)
        {
            if !self.options.replace {
                return Err(format!("{reason}. --replace copies the data again"));
            }
            let loses = to.keys_total();
            step = Step::Attach { loses };
            self.preflight_nodes(&step, from, to)?;
        }
        let text = match step {
            Step::Stop(obstacle) => return Err(obstacle.to_string()),
            Step::Attach { loses: 0 } => format!("{} would copy {}", to.place, from.place),
            Step::Attach { loses } => format!(
                "{} would lose its {} and copy {}",
                to.place,
                counted(loses, "key"),
                from.place
            ),
            Step::Wait(wait) => explain(&wait, from, to),
            Step::Switch { behind } => format!(
                "clients would switch from {} to {}, which is {} behind",
                from.place,
                to.place,
                bytes(behind)
            ),
            Step::Join => format!("{} would become a replica of {}", from.place, to.place),
            Step::Moved { .. } if self.options.finish => {
                self.name_clients()?;
                format!("{} would be detached permanently", from.place)
            }
            Step::Moved { .. } => format!("clients use {}, {} follows it", to.place, from.place),
        };
        self.screen.line(&format!("Next: {text}."));
        Ok(())
    }

    pub(super) fn print_not_migrated(
        &mut self,
        step: &Step,
        from: &Facts,
        to: &Facts,
    ) -> Result<(), String> {
        let mut preflight = Preflight::ask(&mut self.from, &mut self.to)
            .map_err(|e| format!("checking what is not migrated: {e}"))?;
        let (source, transfer) = self.plan_settings(step, from, to)?;
        preflight.expect(&source, &transfer.nodes[0]);
        let changes = transfer.changes();
        if !changes.is_empty() {
            self.screen
                .line(&format!("To be copied: {}", changes.describe()));
        }
        let lines = preflight.not_migrated();
        if !lines.is_empty() {
            self.screen.line("Not migrated:");
        }
        for line in lines {
            self.screen.line(&format!("  {line}"));
        }
        Ok(())
    }

    /// Asks the user a yes/no question.
    ///
    /// # Errors
    /// Fails if no answer can be read from standard input.
    pub(super) fn confirm(&mut self, question: &str) -> Result<bool, String> {
        if self.options.yes {
            return Ok(true);
        }
        match self.screen.ask(&format!("{question} [y/N]")) {
            Some(answer) => Ok(matches!(answer.as_str(), "y" | "yes")),
            None => Err(format!(
                "no input for the question \"{question}\": use --yes to confirm"
            )),
        }
    }

    /// Asks the user whether clients use `to`. This is needed when `to` is a former replica that
    /// has executed writes since its promotion, while `from` has executed none. Either the clients
    /// have moved to `to`, or it was only used for a trial. Continuing would replicate its writes,
    /// including deletions, to `from`.
    ///
    /// # Errors
    /// Fails if no answer can be read. Also fails under `--yes`, because the user gave that option
    /// without knowing about this situation.
    pub(super) fn confirm_clients_use_target(
        &mut self,
        from: &Facts,
        to: &Facts,
    ) -> Result<bool, String> {
        let can_copy = to.reads_copies();
        let (from, to) = (&from.place, &to.place);
        let state = format!(
            "{to} was a copy of {from} and has executed writes since. {from} has executed none \
             and would receive those of {to}, so keys deleted there would also be deleted on \
             {from}"
        );
        let way = match can_copy {
            true => format!(
                "If clients use {from}, run REPLICAOF {} {} on {to}: it gets a new copy",
                from.host, from.port
            ),
            false => format!("If clients use {from}, {to} is no longer usable"),
        };
        if self.options.yes {
            return Err(format!(
                "{state}. {way}. If they use {to}, run this without --yes"
            ));
        }
        self.screen.line(&format!("{state}."));
        let is_used = self.confirm(&format!("Do clients use {to}?"))?;
        if !is_used {
            self.screen.line(&format!("{way}."));
        }
        Ok(is_used)
    }

    /// Reports the completed switch and asks the user what to do next.
    pub(super) fn choose(&mut self, from: &Facts, to: &Facts) -> Choice {
        let state = match from.reads_copies() {
            _ if refused(from).is_some() => {
                "follows it, but has refused some writes (see its log): going back needs --replace"
            }
            _ if self.options.ignore_maxmemory || self.may_evict => {
                "follows it, and also deletes the keys that are evicted"
            }
            true => "follows it: going back loses nothing",
            false => "follows it: going back loses nothing while its replication link stays up",
        };
        self.screen.line(&format!(
            "Clients use {}. {} {state}.",
            to.place, from.place
        ));
        if !to.has_log {
            self.screen.line(&format!(
                "{to} has no append-only file. After a crash it starts with stale data, which \
                 {from} then replicates. Disable automatic restarts of {to}, and run REPLICAOF NO \
                 ONE on {from} before you restart it.",
                from = from.place,
                to = to.place
            ));
        }
        let [back, finish] = match self.options.back {
            true => ["without --back", "with --back --finish"],
            false => ["with --back", "with --finish"],
        };
        let later = format!(
            "Later, run the same command {back} to go back, or {finish} to complete the move."
        );
        if self.options.yes {
            self.screen.line(&later);
            return Choice::Leave;
        }
        let question = "Leave as is, go back, or finish permanently? [Enter/back/finish]";
        match self.screen.ask(question).as_deref() {
            Some("b" | "back") => Choice::Back,
            Some("f" | "finish") => Choice::Finish,
            _ => {
                self.screen.line(&later);
                Choice::Leave
            }
        }
    }

    /// Describes the switch, and asks whether to make it now.
    pub(super) fn approves_switch(
        &mut self,
        from: &Facts,
        to: &Facts,
        behind: u64,
    ) -> Result<bool, String> {
        if to.is_clustered && !from.is_clustered {
            let text = format!(
                "{} is a cluster: clients must support cluster mode.",
                to.place
            );
            self.screen.line(&text);
        }
        self.screen.line(&format!(
            "{} has a copy of {} and is {} behind.\nNext: writes to {1} are paused briefly, {0} \
             catches up, both are compared, {0} accepts writes, and {1} becomes its replica.",
            to.place,
            from.place,
            bytes(behind)
        ));
        let is_approved = self.confirm("Switch now?")?;
        if !is_approved {
            self.screen.line(&format!(
                "Clients continue to use {}. {} keeps following it: run the same command to \
                 switch later.",
                from.place, to.place
            ));
        }
        Ok(is_approved)
    }

    /// Asks whether to complete a switch that was interrupted.
    pub(super) fn approves_join(&mut self, from: &Facts, to: &Facts) -> Result<bool, String> {
        self.screen.line(&format!(
            "A switch was interrupted. {} already accepts writes and has all writes of \
             {1}.\nNext: {1} becomes its replica.",
            to.place, from.place
        ));
        self.confirm("Complete the switch?")
    }
}

/// Returns a one-line summary of a server.
pub(super) fn describe(server: &Facts) -> String {
    let role = match &server.role {
        Role::Primary => "takes writes".to_owned(),
        Role::Replica { .. } if server.lacks_primary() => "knows no primary".to_owned(),
        Role::Replica { primary, .. } => format!("follows {primary}"),
    };
    format!(
        "{}: {} {}, {}, {}, {role}",
        server.place,
        server.software,
        server.version,
        counted(server.keys_total(), "key"),
        bytes(server.memory_bytes)
    )
}

pub(super) fn explain(wait: &Wait, from: &Facts, to: &Facts) -> String {
    match wait {
        Wait::Loading(place) => format!("{place} reads its file"),
        Wait::Copying(None) => format!("{} is waiting for the data of {}", to.place, from.place),
        Wait::Copying(Some(left)) => format!(
            "{} is copying {}: {} remaining",
            to.place,
            from.place,
            bytes(*left)
        ),
        Wait::Link => format!("{} connects to {}", to.place, from.place),
    }
}
