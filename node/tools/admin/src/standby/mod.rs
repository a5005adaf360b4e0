//! `holdfast standby`: creates a standby at another site, and changes the roles of the two sites.

mod checks;
mod create;
mod driver;
mod options;
mod site;
mod unshipped;

use crate::common::age::ago;
use crate::common::command_line::execute;
use crate::common::driver::{unchanged, with_advice};
use crate::common::observer::LOGIN_REMEDY;
use crate::common::screen::{Screen, Signals};
use driver::Driver;
use holdfast_archive::format_time;
use holdfast_standby::plan::{self, Order, Side, Step};
use holdfast_standby::{Pairing, Progress, Report, Role};
use options::Options;
use site::{Site, retry, short};
use std::ffi::OsString;
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime};

pub use options::command;

/// A switchover is cancelled if it is undecided after this time, which covers a failover.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long a site that may be lost has for electing its leaders.
const ELECTION_TIME: Duration = Duration::from_secs(3);
const NEEDS_TLS: &str = "it uses TLS. Pass --from and --from-tls";

/// Runs the command with the arguments that follow `standby`.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let parsed = holdfast_args::parse(command(), args, options::read);
    execute("standby", parsed, |options| {
        let action = match options.action.as_str() {
            "create" => return create::run(&options),
            "switchover" => switchover,
            "promote" => promote,
            _ => remove,
        };
        let to = Site::at(&options.to, options.from.as_ref())?.with_reports(options.timeout)?;
        let pairing = to.pairings().next().cloned();
        match pairing {
            Some(pairing) => action(&options, to, &pairing),
            None if options.action == "remove" => finish_removal(&options, to),
            None => Err(format!(
                "{} is not a standby. See 'holdfast standby create'",
                to.name
            )),
        }
    })
}

/// Finds the site that `pairing` refers to, and gets its reports.
fn other_site(options: &Options, pairing: &Pairing, timeout: Duration) -> Result<Site, String> {
    let peers = |site: &Site| {
        let pairs = pairing.terms.pairs.iter();
        pairs.filter(|it| site.shard(it.1).is_ok()).count()
    };
    let site = match &options.from {
        Some(from) => Site::at(from, Some(&options.to))?,
        None => {
            let mut login = options.to.target.clone();
            login.tls.take_if(|_| !pairing.terms.is_tls);
            if pairing.terms.is_tls && login.tls.is_none() {
                return Err(NEEDS_TLS.into());
            }
            Site::find(
                &[&pairing.terms.seeds[..], &pairing.learned].concat(),
                &[login],
                peers,
            )?
        }
    };
    let site = site.with_reports(timeout)?;
    match peers(&site) > 0 && site.pairings().all(|it| it.id == pairing.id) {
        true => Ok(site),
        false => Err(format!(
            "{} is not paired with {}",
            site.name, options.to.place
        )),
    }
}

/// Returns whether an error of [`other_site`] is due to the command's options, not to an outage.
fn is_denied(error: &str) -> bool {
    [LOGIN_REMEDY, NEEDS_TLS, "NOPERM"]
        .iter()
        .any(|it| error.contains(it))
}

fn switchover(options: &Options, to: Site, pairing: &Pairing) -> Result<(), String> {
    let from = other_site(options, pairing, options.timeout).map_err(|error| {
        if is_denied(&error) {
            return format!("cannot log in to the other site: {error}");
        }
        let advice = "Name it with --from. If it is lost, see 'holdfast standby promote'";
        with_advice(&format!("the other site is unavailable: {error}"), advice)
    })?;
    let (old, new) = (from.name.clone(), to.name.clone());
    let step = plan::switchover(&from.reports, &to.reports).map_err(|it| it.0)?;
    let is_beginning = from.pairings().all(|it| it.role.is_source());
    if is_beginning && !options.matches.get_flag("ignore-maxmemory") {
        for &(mirror, source) in &pairing.terms.pairs {
            checks::capacity(from.shard(source)?, &to, to.shard(mirror)?).map_err(unchanged)?;
        }
    }
    let mut driver = options.driver(from, to);
    if step != Step::Done {
        driver.screen.line(&match is_beginning {
            true => format!("Writes will pause, and move from {old} to {new}."),
            false => format!("A switchover is unfinished. It will end with {new} as the source."),
        });
        options.confirm(&mut driver.screen)?;
        switch(&mut driver)?;
    } else if !revoke(&mut driver, pairing.generation)? {
        return Err(format!("another switchover has made {old} the source"));
    }
    driver
        .screen
        .line(&format!("{new} is the source, and {old} is its standby."));
    Ok(())
}

/// Runs a switchover. After a failure or a signal, it tries to leave one site writable.
fn switch(driver: &mut Driver) -> Result<(), String> {
    let signals = Signals::new().map_err(|error| format!("cannot handle signals: {error}"))?;
    let (mut began, limit) = (None, PAUSE_MAX.min(driver.timeout));
    let mut generation = None;
    let watch = |driver: &mut Driver, orders: &[Order]| {
        let is_paused = driver.from.pairings().any(|it| !it.role.is_source());
        began = (is_paused || !orders.is_empty()).then(|| began.unwrap_or_else(Instant::now));
        if began.is_some() {
            generation = driver.from.pairings().map(|it| it.generation).min();
        }
        signals.hold(began.is_some());
        match began {
            _ if signals.have_come() => Err("interrupted".into()),
            Some(at) if at.elapsed() >= limit => Err("the standby did not catch up in time".into()),
            _ => Ok(()),
        }
    };
    let Err(error) = driver.run(plan::switchover, watch) else {
        return Ok(());
    };
    let Some(generation) = generation else {
        return Err(unchanged(error));
    };
    signals.hold(false);
    match revoke(driver, generation)? {
        true => Ok(()),
        false => Err(with_advice(
            &error,
            &format!("{} remains the source", driver.from.name),
        )),
    }
}

/// Settles any switchover of `generation`, even one whose first change is still in transit. Returns
/// whether the target is the source.
fn revoke(driver: &mut Driver, generation: u64) -> Result<bool, String> {
    match driver.run(|from, to| plan::revoke(from, to, generation), |_, _| Ok(())) {
        Ok(()) => Ok(driver.to.pairings().all(|it| it.role.is_source())),
        Err(cause) => Err(format!(
            "the switchover is unfinished: {cause}. Both sites may reject writes until you run this \
             command again. If one is lost, run 'holdfast standby promote' for the other"
        )),
    }
}

fn promote(options: &Options, to: Site, pairing: &Pairing) -> Result<(), String> {
    let other = other_site(options, pairing, Duration::ZERO);
    let known = other.as_ref().map_or(Vec::new(), |it| it.reports.clone());
    let step = plan::promote(&known, &to.reports).map_err(|it| it.0)?;
    let name = to.name.clone();
    let mut driver = options.driver(Site::default(), to);
    if step == Step::Done && other.is_err() {
        driver.screen.line(&format!(
            "Warning: {name} already accepts writes, so nothing was changed. If the other site was \
             promoted meanwhile, it will fence this one when it returns. To prevent that, run \
             'holdfast standby remove --node {name}'."
        ));
    }
    if step != Step::Done {
        for shard in &driver.to.shards {
            if let Some(role) = driver.to.role(shard.id) {
                driver
                    .screen
                    .line(&format!("Shard {} {}.", short(shard.id), describe(role)));
            }
        }
        driver.screen.line(&match &other {
            Ok(it) if plan::switchover(&known, &driver.to.reports).is_ok() => format!(
                "Warning: {} is running. 'holdfast standby switchover' loses nothing.",
                it.name
            ),
            Ok(it) => format!("Warning: {} is running.", it.name),
            Err(error) => format!("The other site is unavailable: {error}"),
        });
        driver.screen.line(&format!(
            "{name} will accept writes. The other site's later writes will be LOST."
        ));
        warn_of_memory(&mut driver);
        options.confirm(&mut driver.screen)?;
        // The other site may fail at any time, so nothing waits for it.
        let plan = |_: &[Report], to: &[Report]| match plan::promote(&known, to)? {
            Step::Send(orders) if orders.iter().all(|it| it.side == Side::From) => Ok(Step::Done),
            step => Ok(step),
        };
        driver.run(plan, |_, _| Ok(()))?;
    }
    driver.screen.line(&format!("{name} is the source."));
    let seed = pairing.terms.seeds.first().cloned();
    let former = other.as_ref().ok().map(|it| it.name.clone()).or(seed);
    let has_yielded = other.is_ok_and(|other| {
        (driver.from, driver.timeout) = (other, ELECTION_TIME);
        driver.run(plan::promote, |_, _| Ok(())).is_ok()
    });
    if !has_yielded {
        driver.screen.line("Keep clients away from the other site, which may accept writes until it reaches this one.");
    }
    if !has_yielded || plan::cancel(&driver.from.reports, &driver.to.reports) != Ok(Step::Done) {
        let former = former.as_deref().unwrap_or("HOST:PORT");
        driver.screen.line(&format!(
            "To make the other site the standby: holdfast standby create \
             --from {name} --to {former} --save-dir unshipped"
        ));
    }
    Ok(())
}

fn warn_of_memory(driver: &mut Driver) {
    let nodes = driver
        .from
        .cluster
        .running()
        .chain(driver.to.cluster.running());
    for node in nodes.filter(|it| it.reports(|it| it.is_overfull_standby())) {
        driver.screen.line(&format!(
            "Warning: {} will evict keys or refuse writes, unless you first raise its maxmemory, \
             on a host with room for that.",
            node.name
        ));
    }
}

/// Says which data a shard has.
fn describe(role: Role) -> String {
    match role {
        Role::Mirror(Progress::At { complete_ms: 0, .. }) => {
            "has the writes up to an unknown time".into()
        }
        Role::Mirror(Progress::At {
            complete_ms: ms, ..
        })
        | Role::Demoted { time_ms: ms, .. } => {
            let age = ago(Some(ms / 1000), SystemTime::now());
            format!("has all writes up to {} ({age})", format_time(ms))
        }
        Role::Mirror(_) => {
            "has no slots or copy yet. 'holdfast standby create' must pair it again".into()
        }
        Role::Source { .. } | Role::Fenced { .. } => {
            "does not follow the other site, and lacks its later writes".into()
        }
    }
}

fn remove(options: &Options, to: Site, pairing: &Pairing) -> Result<(), String> {
    let mut driver = options.driver(Site::default(), to);
    let is_forced = options.matches.get_flag("force");
    let mut names = driver.to.name.clone();
    match other_site(options, pairing, ELECTION_TIME) {
        Ok(other) => (names, driver.from) = (format!("{names} and {}", other.name), other),
        Err(error) if !is_forced && (options.from.is_some() || is_denied(&error)) => {
            let error = format!("cannot use the other site: {error}");
            return Err(unchanged(with_advice(
                &error,
                "To change only this site, use --force",
            )));
        }
        Err(error) => {
            let warning = format!("Warning: the other site is unavailable: {error}");
            driver.screen.line(&with_advice(
                &warning,
                "If it returns, run this command there too.",
            ));
        }
    }
    for site in [&driver.from, &driver.to] {
        if site.pairings().any(|it| it.role.is_incomplete()) {
            driver.screen.line(&format!(
                "Warning: {} has only a part of the data.",
                site.name
            ));
        }
    }
    driver.screen.line(&format!(
        "{names} will keep the data, and accept writes independently."
    ));
    warn_of_memory(&mut driver);
    options.confirm(&mut driver.screen)?;
    // The named site comes last, because a repeated command needs its pairing to find the other.
    for site in [driver.from, driver.to] {
        release(options, site)?;
    }
    driver
        .screen
        .line(&format!("Ended the relationship at {names}."));
    Ok(())
}

/// Handles an unpaired site, whose removal may have been interrupted before the last step.
fn finish_removal(options: &Options, site: Site) -> Result<(), String> {
    let (mut screen, name) = (Screen::new(), &site.name);
    screen.line(&format!(
        "{name} is not paired. If another site still is, run this there."
    ));
    if site.missing_slots().is_empty() || checks::formation(&site).is_err() {
        return Ok(());
    }
    screen.line("Its unassigned slots will go to the shard with the fewest slots.");
    options.confirm(&mut screen)?;
    release(options, site)
}

/// Unpairs a site. Unless it is the source, also assigns the slots that a reset has released.
fn release(options: &Options, site: Site) -> Result<(), String> {
    let is_source = site.pairings().any(|it| it.role.is_source());
    let mut driver = options.driver(Site::default(), site);
    driver.run(|_, site| plan::remove(site), |_, _| Ok(()))?;
    if is_source {
        return Ok(());
    }
    retry(options.timeout, || driver.to.assign_missing_slots()).map_err(|error| {
        let name = &driver.to.name;
        let error = format!("cannot assign the missing slots of {name}: {error}");
        with_advice(&error, "Run this command again")
    })
}
