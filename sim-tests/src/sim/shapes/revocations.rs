//! Checks that revoked access never returns. One side of a partition revokes a user's password,
//! while the other side, whose clock is wrong, keeps changing that user.

use super::Run;
use super::desired::Desired;
use crate::plan::Fault;
use crate::rng::Rng;
use crate::sim::resp::{Conn, argv, text};
use madsim::time::{sleep, timeout};
use std::time::Duration;

/// Long enough for a change to give up on the nodes beyond the partition.
const PARTITION_US: u64 = 10_000_000;
const TIME_LIMIT: Duration = Duration::from_secs(9);
/// How long the next stale change waits for the reply to the previous one.
const STALE_LIMIT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How many polls the nodes get to agree, after the network has healed.
const POLLS_MAX: usize = 120;

const GRANT: &str = "SETUSER {} on >old >kept +get";
/// Each of these ends logins with `old`.
const REVOCATIONS: [&str; 6] = [
    "DELUSER {}",
    "DELUSER {}; SETUSER {} on >new +get",
    "SETUSER {} <old",
    "SETUSER {} resetpass >new",
    "SETUSER {} reset",
    "SETUSER {} off",
];
/// None of these may restore it. Some revoke other things, and so compete for the whole user.
const STALE_CHANGES: [&str; 5] = [
    "SETUSER {} on >old",
    "SETUSER {} +set",
    "SETUSER {} nopass",
    "SETUSER {} resetpass >old",
    "DELUSER {}; SETUSER {} on >old +get",
];

/// Returns `ACL` commands for a user. Several always form a transaction.
fn request(commands: &str, user: &str, is_transaction: bool) -> Vec<Vec<String>> {
    let command = |it: &str| format!("ACL {}", it.replace("{}", user));
    let mut lines: Vec<String> = commands.split("; ").map(command).collect();
    if is_transaction || lines.len() > 1 {
        lines = [vec!["MULTI".into()], lines, vec!["EXEC".into()]].concat();
    }
    let words = |line: &String| line.split(' ').map(String::from).collect();
    lines.iter().map(words).collect()
}

/// Returns the last reply and the connection.
async fn call(run: &Run, machine: usize, request: &[Vec<String>]) -> Option<(String, Conn)> {
    let mut conn = Conn::open(&run.world, run.addr(machine), TIME_LIMIT)
        .await
        .ok()?;
    let replies = conn.call(request, TIME_LIMIT).await.ok()?;
    Some((text(replies.last()?), conn))
}

async fn is_acknowledged(run: &Run, machine: usize, request: &[Vec<String>]) -> bool {
    let reply = call(run, machine, request).await.map(|it| it.0);
    (run.world).note(format_args!("n{machine} {request:?}: {reply:?}"));
    reply.is_some_and(|it| !it.starts_with('-'))
}

/// Returns a connection if the node accepts the password `old`.
async fn log_in(run: &Run, machine: usize, user: &str) -> Option<Conn> {
    let (reply, conn) = call(run, machine, &[argv(&["AUTH", user, "old"])]).await?;
    (reply == "OK").then_some(conn)
}

/// Waits until all `machines` describe the user alike.
async fn agree(run: &Run, machines: &[usize], user: &str) -> Result<(), String> {
    for _ in 0..POLLS_MAX {
        let mut replies = Vec::new();
        for machine in machines {
            let reply = call(run, *machine, &[argv(&["ACL", "GETUSER", user])]).await;
            replies.push(reply.map(|it| it.0));
        }
        if replies.iter().all(|it| it.is_some() && *it == replies[0]) {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(format!("the nodes do not agree on user {user}"))
}

/// Runs on a cluster that has reached the shape `desired`, after all other faults.
pub async fn check(run: &Run, desired: &Desired, mut rng: Rng) {
    if let Err(problem) = play(run, desired, "revoked", &mut rng).await {
        run.problem(problem);
    }
}

async fn play(run: &Run, desired: &Desired, user: &str, rng: &mut Rng) -> Result<(), String> {
    let machines = Vec::from_iter(desired.machines());
    let mut side = Vec::from_iter(rng.pick(&desired.shards).machines());
    if desired.shards.len() == 1 {
        side = vec![*rng.pick(&side)];
    }
    let others = Vec::from_iter(machines.iter().copied().filter(|it| !side.contains(it)));
    let (stale, revoker) = (*rng.pick(&side), *rng.pick(&others));
    if !is_acknowledged(run, revoker, &request(GRANT, user, false)).await {
        return Ok(());
    }
    agree(run, &machines, user).await?;
    let mut logins = Vec::new();
    for &machine in &machines {
        let login = log_in(run, machine, user).await;
        logins.push((machine, login.ok_or(format!("n{machine} refuses {user}"))?));
    }

    let (revocation, ms) = (*rng.pick(&REVOCATIONS), *rng.pick(&[-3_600_000, 3_600_000]));
    let revoking = request(revocation, user, rng.chance(0.5));
    // A command that waits for other nodes could run after the partition, and would not be stale.
    let changes: Vec<_> = (0..rng.range(1, 3))
        .map(|at| {
            let is_transaction = at > 0 || side.len() == 1 || rng.chance(0.5);
            request(rng.pick::<&str>(&STALE_CHANGES), user, is_transaction)
        })
        .collect();
    let change = async {
        sleep(POLL_INTERVAL).await;
        let stale_changes = async {
            for change in &changes {
                // A transaction takes effect at once, but its reply may need the other side.
                let _ = timeout(STALE_LIMIT, is_acknowledged(run, stale, change)).await;
            }
        };
        tokio::join!(stale_changes, is_acknowledged(run, revoker, &revoking)).1
    };
    let (world, us) = (&run.world, PARTITION_US);
    world.suffer(Fault::ClockJump { node: stale, ms }).await;
    let (_, is_revoked) = tokio::join!(world.suffer(Fault::Partition { side, us }), change);
    agree(run, &machines, user).await?;
    world
        .suffer(Fault::ClockJump {
            node: stale,
            ms: -ms,
        })
        .await;
    if !is_revoked {
        return Ok(());
    }
    for (machine, mut login) in logins {
        if log_in(run, machine, user).await.is_some() {
            return Err(format!("n{machine} admits {user} after '{revocation}'"));
        }
        let reply = login.call(&[argv(&["PING"])], TIME_LIMIT).await;
        if revocation.starts_with("DELUSER") && reply.is_ok() {
            return Err(format!("n{machine} keeps a login of the deleted {user}"));
        }
    }
    Ok(())
}
