//! Changes users and a replicated directive at random members. In the end, all members must agree,
//! including those that joined later, and no acknowledged change may be lost.

use super::Run;
use super::desired::Desired;
use crate::rng::Rng;
use crate::sim::expiries::SKEW_US;
use crate::sim::resp::{argv, text};
use holdfast_resp::reply::Reply;
use madsim::time::sleep;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// This client's ID in the history.
const CLIENT: usize = 81;
/// A replicated directive that does not affect the workload.
const DIRECTIVE: &str = "lfu-decay-time";

#[derive(Default)]
pub struct Expected {
    /// Whether each user must exist. Omits users whose last change was not acknowledged.
    users: BTreeMap<String, bool>,
    /// The directive's last acknowledged value.
    value: Option<String>,
    /// Values that were not acknowledged, and may take effect at any time.
    uncertain: BTreeSet<String>,
}

/// Makes changes until the fault phase ends.
pub async fn change(run: &Run, mut rng: Rng) -> Expected {
    let mut expected = Expected::default();
    for serial in (100..).take_while(|_| !run.world.chaos_over()) {
        // Changes of a directive on different sides of a partition are ordered by the nodes' clocks.
        sleep(Duration::from_micros(rng.range(SKEW_US, 2 * SKEW_US))).await;
        let value = serial.to_string();
        if send(run, &["CONFIG", "SET", DIRECTIVE, &value], &mut rng).await {
            expected.value = Some(value);
        } else {
            expected.uncertain.insert(value);
        }
        // A deleted name is not used again: that loses if the node has not seen the deletion.
        let known = expected
            .users
            .iter()
            .nth(rng.index(2 * expected.users.len()));
        let known = known.filter(|(_, exists)| **exists);
        let (user, exists) = known.map_or((format!("u{serial}"), false), |it| (it.0.clone(), true));
        let words: &[&str] = match exists {
            true => &["ACL", "DELUSER", &user],
            false => &["ACL", "SETUSER", &user, "on", ">secret", "+get"],
        };
        match send(run, words, &mut rng).await {
            true => expected.users.insert(user, !exists),
            false => expected.users.remove(&user),
        };
    }
    expected
}

/// Returns whether a member acknowledged the command. A node that has left changes only itself.
async fn send(run: &Run, words: &[&str], rng: &mut Rng) -> bool {
    let members = run.stable.borrow().clone();
    let Some(&machine) = members.iter().nth(rng.index(members.len())) else {
        return false;
    };
    let replies = run
        .clients
        .send(CLIENT, run.addr(machine), &[argv(words)])
        .await;
    let reply = replies.ok().map(|it| text(&it[0]));
    run.world.note_of(
        CLIENT,
        format_args!("n{machine} {}: {reply:?}", words.join(" ")),
    );
    reply.is_some_and(|it| !it.starts_with('-')) && run.stable.borrow().contains(&machine)
}

impl Expected {
    /// # Errors
    /// Describes a lost change, or a difference between the members.
    pub async fn verify(&self, run: &Run, desired: &Desired) -> Result<(), String> {
        let request = [argv(&["ACL", "LIST"]), argv(&["CONFIG", "GET", DIRECTIVE])];
        let mut states = BTreeMap::new();
        for machine in desired.machines() {
            let replies = run.clients.send(CLIENT, run.addr(machine), &request).await;
            let Ok([Reply::Array(users), Reply::Array(pair)]) = replies.as_deref() else {
                return Err(format!("n{machine} does not list its settings"));
            };
            let users: BTreeSet<String> = users.iter().map(text).collect();
            let has = |user: &str| users.iter().any(|it| it.split(' ').nth(1) == Some(user));
            if let Some((user, _)) = self
                .users
                .iter()
                .find(|(user, exists)| has(user) != **exists)
            {
                return Err(format!("n{machine} lacks the last change of user {user}"));
            }
            let value = pair.last().map(text).unwrap_or_default();
            if self.value.as_ref().is_some_and(|it| *it != value)
                && !self.uncertain.contains(&value)
            {
                return Err(format!("n{machine} has the outdated {DIRECTIVE} {value}"));
            }
            states.insert((value, users), machine);
        }
        match states.len() {
            1 => Ok(()),
            _ => Err(format!("settings differ: {states:?}")),
        }
    }
}
