//! Replicas as `INFO` and `ROLE` show them.

use super::{Follower, Followers};
use crate::connection::ConnId;
use crate::core::Core;

/// Where a follower can be reached.
pub(crate) fn address(core: &Core, id: ConnId, f: &Follower) -> String {
    f.address.clone().unwrap_or_else(|| {
        core.conns
            .get(id)
            .and_then(|c| c.info.peer)
            .map_or_else(|| "?".into(), |peer| peer.ip().to_string())
    })
}

/// A replica as `INFO` and `ROLE` show it.
pub(crate) struct Listed {
    pub host: String,
    pub port: u16,
    pub state: &'static str,
    pub acked: u64,
    /// Seconds since it was last heard.
    pub lag_s: u64,
    /// What it is sent on this connection.
    pub channel: &'static str,
    /// It follows a durable shard, and is no member of it.
    pub is_outside: bool,
}

/// The replicas of this node: those that follow its stream, in the order in which they have begun
/// to, or those of its shard.
pub(crate) fn replicas(core: &Core, followers: &Followers) -> Vec<Listed> {
    let now_s = core.now.unix_us / 1_000_000;
    let mut followers: Vec<_> = followers.iter().collect();
    followers.sort_by_key(|(_, f)| f.number);
    let followers = followers.into_iter().map(|(id, f)| Listed {
        host: address(core, id, f),
        port: f.port,
        state: f.state(),
        acked: f.acked,
        lag_s: match f.state() {
            "online" => now_s.saturating_sub(f.acked_at_s),
            _ => 0,
        },
        channel: f.channel(),
        is_outside: core.settings.mode.is_durable(),
    });
    let members = core
        .shard
        .journal
        .replicas()
        .into_iter()
        .filter_map(|replica| {
            let (host, port) = core
                .shard
                .routing
                .as_ref()?
                .endpoint(&replica.node)?
                .place();
            Some(Listed {
                host,
                port,
                state: match replica.acked {
                    Some(_) => "online",
                    None => "send_bulk",
                },
                acked: replica.acked.unwrap_or_default().0,
                lag_s: replica.silent.as_secs(),
                channel: "replica",
                is_outside: false,
            })
        });
    followers.chain(members).collect()
}
