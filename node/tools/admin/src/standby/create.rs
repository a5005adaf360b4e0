//! `holdfast standby create`.

use super::driver::Driver;
use super::options::Options;
use super::site::{Site, short};
use super::{checks, unshipped};
use crate::common::observer::LOGIN_REMEDY;
use crate::common::screen::counted;
use holdfast_args::value;
use holdfast_standby::plan::{self, Create, Order, Side, Step, Wait};
use holdfast_standby::{ADDRESSES_MAX, Action, Key, Report, Role};
use std::collections::BTreeSet;
use std::path::Path;

pub fn run(options: &Options) -> Result<(), String> {
    let source = options.from.as_ref().expect("a required option");
    let advise = |error: String, side: &str| {
        error.replace(
            LOGIN_REMEDY,
            &format!("Check --{side}-user and --{side}-password"),
        )
    };
    let from = Site::at(source, None).map_err(|it| advise(it, "from"))?;
    let to = Site::at(&options.to, Some(source)).map_err(|it| advise(it, "to"))?;
    checks::compatibility(&from, &to)?;
    let [is_from_tls, is_to_tls] = [source, &options.to].map(|it| it.target.tls.is_some());
    let create = Create {
        nonce: rand::random::<u64>().max(1),
        key: Key {
            id: rand::random(),
            secret: rand::random(),
        },
        from_seeds: seeds(&from, is_from_tls),
        to_seeds: seeds(&to, is_to_tls),
        is_from_tls,
        is_to_tls,
        replace: options.matches.get_flag("replace"),
    };
    let dir = value::<String>(&options.matches, "save-dir").expect("a default");
    let (mut is_approved, mut saved) = (false, BTreeSet::new());
    let mut driver = options.driver(from, to);
    let before = |driver: &mut Driver, orders: &[Order]| {
        is_approved = is_approved || approve(driver, orders, &create, options)?;
        for Order { shard, change, .. } in orders {
            let (name, role) = (short(*shard), driver.to.role(*shard));
            let line = match (&change.action, role) {
                (Action::Reset { .. }, Some(Role::Fenced { fork, .. })) if saved.insert(*shard) => {
                    let saved = unshipped::save(driver.to.shard(*shard)?, fork, Path::new(&dir));
                    saved.map_err(|error| {
                        format!(
                            "cannot save the unshipped writes of shard {name} in '{dir}', so its \
                             data was kept: {error}"
                        )
                    })?
                }
                (Action::Remove, _) => format!("Releasing shard {name}, whose peer was removed."),
                _ => continue,
            };
            driver.screen.line(&line);
        }
        Ok(())
    };
    driver.run(
        |from, to| plan::create(from, to, &create).map(|it| await_settings(it, from, to)),
        before,
    )?;
    for shard in &driver.from.shards {
        if driver.from.role(shard.id).is_none() {
            let node = &shard.nodes[0];
            driver.screen.line(&format!(
                "{node} has no counterpart, so it cannot receive slots."
            ));
        }
    }
    driver.screen.line(&format!(
        "{} is the standby of {}.",
        driver.to.name, driver.from.name
    ));
    Ok(())
}

/// A standby is not ready for a promotion until it has the users.
fn await_settings(step: Step, from: &[Report], to: &[Report]) -> Step {
    let digest = |site: &[Report]| {
        site.iter()
            .find(|it| it.slots.contains(0))
            .or(site.first())?
            .settings_digest
    };
    match step {
        Step::Done if digest(from).is_none() || digest(from) != digest(to) => {
            Step::Wait(Wait::Settings)
        }
        step => step,
    }
}

/// Returns the link addresses of the named node and of the data nodes.
fn seeds(site: &Site, is_tls: bool) -> Vec<String> {
    let named = site.link_address(&site.name, is_tls);
    let nodes = site.shards.iter().flat_map(|it| site.running(it));
    let mut others = BTreeSet::from_iter(nodes.map(|it| site.link_address(it, is_tls)));
    others.remove(&named);
    let all = [named].into_iter().chain(others);
    all.take(ADDRESSES_MAX).collect()
}

/// Checks the pairs that `orders` set up, and asks the operator. Returns `false` if they name none.
fn approve(
    driver: &mut Driver,
    orders: &[Order],
    create: &Create,
    options: &Options,
) -> Result<bool, String> {
    let Some((side, terms)) = orders.iter().find_map(|it| match &it.change.action {
        Action::Pair { terms, .. }
        | Action::Reset { terms, .. }
        | Action::Admit { terms }
        | Action::Update { terms } => Some((it.side, terms)),
        _ => None,
    }) else {
        return Ok(false);
    };
    let Driver {
        from, to, screen, ..
    } = driver;
    for &(own, peer) in &terms.pairs {
        let (source, mirror) = if side == Side::From {
            (own, peer)
        } else {
            (peer, own)
        };
        let (source, mirror) = (from.shard(source)?, to.shard(mirror)?);
        if !options.matches.get_flag("ignore-maxmemory") {
            checks::capacity(source, to, mirror)?;
        }
        let unchecked = [
            checks::links((to, mirror), (from, source), create.is_from_tls)?,
            checks::links((from, source), (to, mirror), create.is_to_tls)?,
        ];
        for node in unchecked.concat() {
            screen.line(&format!(
                "Warning: {node} is stopped or loading, so its connections to the other site were \
                 not checked."
            ));
        }
    }
    let shards = counted(terms.pairs.len() as u64, "shard");
    screen.line(&format!(
        "{} will follow {} ({shards}), and take its users and passwords.",
        to.name, from.name
    ));
    let is_fenced = to
        .pairings()
        .any(|it| matches!(it.role, Role::Fenced { .. }));
    let is_outdated = to
        .pairings()
        .any(|own| from.pairings().any(|it| it.copy != own.copy));
    if is_fenced {
        let dir = value::<String>(&options.matches, "save-dir").expect("a default");
        screen.line(&format!(
            "The unshipped writes of {} will first be saved in '{dir}'.",
            to.name
        ));
    }
    if create.replace || is_fenced || is_outdated {
        screen.line(&format!(
            "All data of {} will be deleted and copied again.",
            to.name
        ));
    }
    options.confirm(screen).map(|()| true)
}
