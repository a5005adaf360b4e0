//! The credentials of runs with passwords, and a client that lacks them.

use super::cluster_client::{Meaning, PORT, REPLY_TIMEOUT, meaning};
use super::resp::{Conn, argv, text};
use super::world::World;
use crate::plan::{Logins, Plan};
use crate::rng::Rng;
use holdfast_raft_log::Credentials;
use madsim::time::sleep;
use std::net::SocketAddr;
use std::time::Duration;

const CLIENT_PASSWORD: &str = "client-secret";
const NODE_PASSWORD: &str = "node-secret";

/// Commands that are executed locally, forwarded, or handed to the control plane.
const PROTECTED: [&[&str]; 6] = [
    &["GET", "{o0}:0"],
    &["SET", "{o0}:0", "0"],
    &["FLUSHALL"],
    &["PING"],
    &["CLUSTER", "NODES"],
    &["EVAL", "return 1", "0"],
];

/// Returns the user and password of clients.
pub fn of_clients(plan: &Plan) -> Option<[&'static str; 2]> {
    plan.logins.map(|logins| match logins {
        Logins::Password => ["default", CLIENT_PASSWORD],
        Logins::Users => ["client", CLIENT_PASSWORD],
    })
}

pub fn of_proxy(plan: &Plan) -> Credentials {
    let (user, password) = match plan.logins {
        None => ("", ""),
        Some(Logins::Password) => ("", CLIENT_PASSWORD),
        Some(Logins::Users) => ("node", NODE_PASSWORD),
    };
    Credentials {
        user: user.into(),
        password: password.into(),
    }
}

/// Returns the additional command-line arguments of every server.
pub fn arguments(plan: &Plan) -> Vec<String> {
    match plan.logins {
        None => Vec::new(),
        Some(Logins::Password) => argv(&[
            "--requirepass",
            CLIENT_PASSWORD,
            "--primaryauth",
            CLIENT_PASSWORD,
        ]),
        Some(Logins::Users) => vec![
            "--user default off".into(),
            format!("--user client on >{CLIENT_PASSWORD} ~* &* +@all"),
            format!("--user node on >{NODE_PASSWORD} ~* &* +@all"),
            "--primaryuser node".into(),
            format!("--primaryauth {NODE_PASSWORD}"),
        ],
    }
}

/// Sends commands to random machines without a valid login, for the whole run. All must be refused.
pub async fn anonymous_client(world: World, mut rng: Rng) {
    let Some([user, _]) = of_clients(&world.plan) else {
        return;
    };
    loop {
        sleep(Duration::from_millis(rng.range(10, 500))).await;
        let machine = rng.index(world.plan.machines());
        let addr = SocketAddr::new(world.machine(machine).ip(), PORT);
        let Ok(mut conn) = Conn::anonymous(addr, REPLY_TIMEOUT).await else {
            continue;
        };
        let mut commands = vec![argv(PROTECTED[rng.index(PROTECTED.len())])];
        if rng.chance(0.5) {
            commands.insert(0, argv(&["AUTH", user, "wrong"]));
        }
        let replies = conn
            .call(&commands, REPLY_TIMEOUT)
            .await
            .unwrap_or_default();
        for (command, reply) in commands.iter().zip(&replies) {
            let expected = if command[0] == "AUTH" {
                "-WRONGPASS"
            } else {
                "-NOAUTH"
            };
            // A proxy or a restarted node may not have the current users yet.
            let needs_users = world.plan.proxy() == Some(machine) || command[0] == "AUTH";
            let is_early = needs_users && matches!(meaning(reply), Meaning::NotNow);
            let reply = text(reply);
            if reply.starts_with(expected) {
                world.record.count("auth_refusals", 1);
            } else if !is_early {
                return world.problem(format!(
                    "n{machine} replies {reply:.100} to {command:?} without a login"
                ));
            }
        }
    }
}
