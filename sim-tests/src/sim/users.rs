//! Checks that changes of users are linearizable.
//!
//! Concurrent clients append unique key patterns to one user, whose rules then show the order of the
//! changes. At a node that still merges, they create unique users, which the conversion must keep.

use super::cluster_client::{Clients, PORT};
use super::resp::{argv, words};
use super::world::World;
use crate::rng::Rng;
use madsim::time::sleep;
use std::net::SocketAddr;
use std::time::Duration;

/// The ID of the first client in the history.
const CLIENT: usize = 181;
const USER: &str = "ordered";
/// How often the last change is attempted after the faults have ended.
const ATTEMPTS_MAX: usize = 40;
/// The clients start their changes at almost the same time, so that they compete.
const BEAT_US: u64 = 700_000;
const JITTER_US: u64 = 10_000;

struct Change {
    name: String,
    is_ordered: bool,
    began_us: u64,
    acknowledged_us: Option<u64>,
    is_refused: bool,
    /// For a transaction, this includes the user and the names of all users after the change.
    reply: Vec<String>,
}

impl Change {
    fn patterns(&self) -> Vec<&str> {
        let words = self.reply.iter().flat_map(|it| it.split(' '));
        words.filter_map(|it| it.strip_prefix('~')).collect()
    }
}

pub struct Workload<'a, M> {
    pub world: &'a World,
    pub clients: &'a Clients,
    /// Returns the machines that are certain to be members. Any other changes only itself.
    pub members: M,
}

impl<M: Fn() -> Vec<usize>> Workload<'_, M> {
    async fn change(&self, client: usize, reads: bool, rng: &mut Rng) -> Option<Change> {
        let wait_us = BEAT_US - self.world.now_us() % BEAT_US + rng.range(0, JITTER_US);
        sleep(Duration::from_micros(wait_us)).await;
        let (world, members) = (self.world, (self.members)());
        let machine = *members.get(rng.index(members.len()))?;
        let is_ordered = world
            .machine(machine)
            .look(|it| it.has_closed_settings())
            .await?;
        let began_us = world.now_us();
        let name = format!("{client}-{began_us}");
        let mut request = vec![match is_ordered {
            true => argv(&["ACL", "SETUSER", USER, &format!("~{name}")]),
            false => argv(&["ACL", "SETUSER", &name]),
        }];
        if reads {
            request.insert(0, argv(&["MULTI"]));
            request.extend([
                argv(&["ACL", "GETUSER", USER]),
                argv(&["ACL", "USERS"]),
                argv(&["EXEC"]),
            ]);
        }
        let to = SocketAddr::new(world.machine(machine).ip(), PORT);
        let replies = self
            .clients
            .send(client, to, &request)
            .await
            .unwrap_or_default();
        let reply = replies.last().map(words).unwrap_or_default();
        let first = reply.first().map_or("", String::as_str);
        world.note_of(client, format_args!("n{machine} adds {name}: {first}"));
        let is_acknowledged = first == "OK" && (self.members)().contains(&machine);
        Some(Change {
            name,
            is_ordered,
            began_us,
            acknowledged_us: is_acknowledged.then(|| world.now_us()),
            is_refused: first.contains("nothing was changed"),
            reply,
        })
    }

    /// Finalizes the formats, as a new cluster needs after a failed first start. Returns the number
    /// of takeovers so far.
    async fn finalize(&self) -> Option<u64> {
        let machine = self.world.machine(*(self.members)().first()?);
        let to = SocketAddr::new(machine.ip(), PORT);
        self.clients.tell(to, &["HOLDFAST", "FINALIZE"]).await?;
        let role = machine.look(|it| it.partial_report().settings_role);
        Some(role.await??.epoch)
    }

    async fn client(&self, client: usize, mut rng: Rng) -> Vec<Change> {
        let mut changes = Vec::new();
        while !self.world.chaos_over() {
            changes.extend(self.change(client, rng.chance(0.5), &mut rng).await);
        }
        changes
    }

    /// Makes changes during the faults, and checks them once `operator` has finished too.
    pub async fn check_during<T>(&self, operator: impl Future<Output = T>, mut rng: Rng) -> T {
        let [a, b, c] = [0, 1, 2].map(|n| self.client(CLIENT + n, Rng::new(rng.u64())));
        let (result, a, b, c) = tokio::join!(operator, a, b, c);
        let changes = Vec::from_iter([a, b, c].into_iter().flatten());
        let mut verdict = Err("users cannot be changed after the faults".into());
        for _ in 0..ATTEMPTS_MAX {
            let takeovers = self.finalize().await.unwrap_or(0);
            let last = self.change(CLIENT, true, &mut rng).await;
            if let Some(last) = last.filter(|it| it.is_ordered && it.acknowledged_us.is_some()) {
                self.world
                    .record
                    .count("ordered_changes", last.patterns().len() as u64);
                self.world.record.count("settings_takeovers", takeovers);
                verdict = verify(&changes, &last);
                break;
            }
        }
        verdict.unwrap_or_else(|what| self.world.problem(what));
        result
    }
}

fn verify(changes: &[Change], last: &Change) -> Result<(), String> {
    let order = last.patterns();
    let place = |change: &Change| order.iter().position(|it| *it == change.name);
    for change @ Change { name, .. } in changes {
        let is_kept = place(change).is_some() || last.reply.contains(name);
        if is_kept && change.is_refused {
            return Err(format!(
                "the refused change {name} of a user has taken effect"
            ));
        }
        let Some(acknowledged_us) = change.acknowledged_us else {
            continue;
        };
        if !is_kept {
            return Err(format!("the change {name} of a user is lost"));
        }
        if change.is_ordered && !order.starts_with(&change.patterns()) {
            return Err(format!(
                "the change {name} of a user has seen another order"
            ));
        }
        let later = changes.iter().filter(|it| it.began_us > acknowledged_us);
        if later.filter_map(place).any(|at| Some(at) < place(change)) {
            return Err(format!("a later change of a user precedes {name}"));
        }
    }
    Ok(())
}
