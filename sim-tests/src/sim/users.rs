//! Concurrent clients that change users, for [`crate::check::users`].

mod role;

use super::cluster_client::{Clients, PORT};
use super::formation::Layout;
use super::resp::{argv, words};
use super::world::World;
use crate::check::users::{Change, verify};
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

/// The hash of the password `a`.
const HASH: &str = "ca978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bb";
/// The word that shows each right of [`USER`], and the rules that grant and revoke it.
const RIGHTS: [(&str, &str, &str); 4] = [
    ("+get", "+get", "-get"),
    ("&news", "&news", "resetchannels"),
    ("on", "on", "off"),
    (HASH, ">a", "resetpass"),
];
/// A user that transactions create and delete.
const TRANSIENT: &str = "transient";

/// Returns the right that a change concerns, and its commands.
fn ordered_change(
    name: &str,
    grants: bool,
    is_transaction: bool,
    rng: &mut Rng,
) -> (&'static str, Vec<Vec<String>>) {
    let mut append = argv(&["ACL", "SETUSER", USER, &format!("~{name}")]);
    if is_transaction && rng.chance(0.3) {
        let verb = if grants { "SETUSER" } else { "DELUSER" };
        return (TRANSIENT, vec![append, argv(&["ACL", verb, TRANSIENT])]);
    }
    let (right, grant, revocation) = *rng.pick(&RIGHTS);
    append.push(String::from(if grants { grant } else { revocation }));
    (right, vec![append])
}

pub struct Workload<'a, M> {
    pub world: &'a World,
    pub clients: &'a Clients,
    /// Returns the machines that are certain to be members. Any other changes only itself.
    pub members: M,
}

impl<M: Fn() -> Vec<usize>> Workload<'_, M> {
    /// Makes a change at the `wanted` machine, or at a random member.
    async fn change(
        &self,
        client: usize,
        wanted: Option<usize>,
        reads: bool,
        rng: &mut Rng,
    ) -> Option<Change> {
        let wait_us = BEAT_US - self.world.now_us() % BEAT_US + rng.range(0, JITTER_US);
        sleep(Duration::from_micros(wait_us)).await;
        let (world, members) = (self.world, (self.members)());
        let machine = wanted.or_else(|| members.get(rng.index(members.len())).copied())?;
        let is_ordered = world
            .machine(machine)
            .look(|it| it.has_closed_settings())
            .await?;
        let began_us = world.now_us();
        let name = format!("{client}-{began_us}");
        let grants = rng.chance(0.5);
        let (right, mut request) = match is_ordered {
            true => ordered_change(&name, grants, reads, rng),
            false => ("", vec![argv(&["ACL", "SETUSER", &name])]),
        };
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
        world.note_of(client, format_args!("n{machine} {request:?}: {first}"));
        let is_acknowledged = first == "OK" && (self.members)().contains(&machine);
        Some(Change {
            name,
            machine,
            is_ordered,
            right,
            grants,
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

    /// Returns a member whose last acknowledged change was merged. If it had not joined then, its
    /// next ordered change publishes that one.
    fn unpublished(&self, changes: &[Change]) -> Option<usize> {
        (self.members)().into_iter().find(|machine| {
            let own = changes.iter().filter(|it| it.machine == *machine);
            let last = own.filter_map(|it| Some((it.acknowledged_us?, it.is_ordered)));
            last.max().is_some_and(|(_, is_ordered)| !is_ordered)
        })
    }

    async fn client(&self, client: usize, mut rng: Rng) -> Vec<Change> {
        let mut changes = Vec::new();
        while !self.world.chaos_over() {
            changes.extend(self.change(client, None, rng.chance(0.5), &mut rng).await);
        }
        changes
    }

    /// Makes changes during the faults, and checks them once `operator` has finished too.
    pub async fn check_during<T>(&self, operator: impl Future<Output = T>, mut rng: Rng) -> T {
        let [a, b, c] = [0, 1, 2].map(|n| self.client(CLIENT + n, Rng::new(rng.u64())));
        let (result, a, b, c) = tokio::join!(operator, a, b, c);
        let mut changes = Vec::from_iter([a, b, c].into_iter().flatten());
        let mut verdict = Err("users cannot be changed after the faults".into());
        for _ in 0..ATTEMPTS_MAX {
            let takeovers = self.finalize().await.unwrap_or(0);
            let wanted = self.unpublished(&changes);
            let Some(last) = self.change(CLIENT, wanted, true, &mut rng).await else {
                continue;
            };
            let is_final = wanted.is_none() && last.is_ordered && last.acknowledged_us.is_some();
            let count = last.patterns().len() as u64;
            changes.push(last);
            if is_final {
                self.world.record.count("ordered_changes", count);
                self.world.record.count("settings_takeovers", takeovers);
                verdict = verify(&changes);
                break;
            }
        }
        verdict.unwrap_or_else(|what| self.world.problem(what));
        result
    }
}

/// Completes a new system's conversion before the faults, because a lost node would prevent it.
pub async fn prepare(world: &World, clients: &Clients, layout: &Layout) {
    if world.plan.is_upgraded() || world.plan.user_machines().is_empty() {
        return;
    }
    for _ in 0..ATTEMPTS_MAX {
        clients
            .tell(layout.addr(0), &["HOLDFAST", "FINALIZE"])
            .await;
        sleep(Duration::from_micros(BEAT_US)).await;
        if role::epoch(world, 0).await > 0 {
            return;
        }
    }
    world.problem("a new system does not convert its users".into());
}

/// Runs `operator` in a system with a fixed layout, and changes users meanwhile if the plan says so.
pub async fn during(
    operator: impl Future<Output = ()>,
    world: World,
    clients: Clients,
    layout: Layout,
    rng: Rng,
) {
    let machines = world.plan.user_machines();
    if machines.is_empty() {
        return operator.await;
    }
    let workload = Workload {
        world: &world,
        clients: &clients,
        members: || machines.clone(),
    };
    if world.plan.moves_settings_role() {
        let moving = role::transfer(&world, &clients, &layout, rng.derive("role", 0));
        workload
            .check_during(async { tokio::join!(operator, moving) }, rng)
            .await;
    } else {
        workload.check_during(operator, rng).await;
        if role::epoch(&world, machines[0]).await > 1 {
            world.problem("a shard took over the users, although slot 0 has not moved".into());
        }
    }
}
