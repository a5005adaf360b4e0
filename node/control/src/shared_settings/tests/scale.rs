//! A large cluster in three zones. `HOLDFAST_SHARDS` sets its size.
//!
//! Each node has a real bus, and an executor with real users and settings. Maps spread only through
//! repairs, in the wire format, to the neighbors that a node's bus yields. The test stands in for
//! the logs and the tasks. `cargo sim --shards` has those too, but needs far more memory.

#[allow(dead_code, reason = "only the tests of the bus use all of it")]
#[path = "../../../../../cluster-bus/tests/it/world/mod.rs"]
pub(super) mod world;

use super::{Channel, Content, Editions, Kind, neighbors};
use crate::bus::NodeLinks;
use holdfast_cluster_bus::bus::TICK_MS;
use holdfast_cluster_bus::{Bus, BusConfig, CommittedShard, SlotClaim};
use holdfast_executor::executor::{Executor, Host};
use holdfast_executor::mailbox::Ask;
use holdfast_executor::requests::{
    ConcludeDraft, DraftUpkeep, MergeSettings, ProposeDraft, RestoreSettings, SetSettingsStanding,
};
use holdfast_executor::settings::{Feed, Map, Received, Standing};
use holdfast_ids::{NodeId, SLOTS, ShardRole, SlotEpoch, SlotSet};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use world::{World, name, shard};

const ARGS: [&str; 4] = ["--cluster-enabled", "yes", "--durability", "quorum"];
const ZONES: usize = 3;
/// The number of buses that act at once, which bounds the memory of the queued messages.
const BATCH_NODES: usize = 64;
/// The number of ticks that each phase may take.
const TICKS_MAX: u64 = 60_000 / TICK_MS;

struct NoHost;

impl Host for NoHost {
    fn seed(&self) -> u64 {
        1
    }

    fn sleep(&self, _: Duration) {}

    fn memory(&self) -> (u64, u64) {
        (0, 0)
    }

    fn cpu_seconds(&self) -> (f64, f64) {
        (0.0, 0.0)
    }
}

struct Node {
    ex: Executor,
    feed: Arc<Feed>,
    editions: Editions,
}

impl Node {
    fn new() -> Node {
        let config = holdfast_executor::config::from_args(&ARGS).unwrap();
        let feed = Arc::<Feed>::default();
        let codec = Box::new(holdfast_rdb::DumpCodec::default());
        let mut ex = Executor::new(
            config,
            codec,
            Default::default(),
            Box::new(NoHost),
            Default::default(),
        )
        .unwrap();
        RestoreSettings(feed.clone(), Default::default()).execute(&mut ex);
        Node {
            ex,
            feed,
            editions: Editions::default(),
        }
    }
}

/// Shard `s` has the data nodes `2 * s` and `2 * s + 1`. One witness per zone follows them, and node
/// `n` is in zone `n % ZONES`.
struct Cluster {
    world: World,
    nodes: Vec<Node>,
    primaries: Vec<usize>,
}

impl Cluster {
    fn live(&self) -> Vec<usize> {
        Vec::from_iter((0..self.nodes.len()).filter(|n| !self.world.dead.contains(n)))
    }

    fn first_slot(&self, shard: usize) -> u16 {
        (shard * usize::from(SLOTS) / self.primaries.len()) as u16
    }

    /// Tells a bus the state of its log.
    fn publish(&mut self, n: usize, has_joined: bool) {
        let mut log = CommittedShard {
            shard: shard(n),
            role: ShardRole::Primary,
            primary: None,
            slots: SlotSet::new(),
            leaving: Vec::new(),
            claims: Vec::new(),
            put_aside: 0,
        };
        match self.primaries.get(n / 2) {
            None => log.role = ShardRole::Witness,
            Some(_) if !has_joined => {}
            Some(&primary) => {
                let (first, last) = (self.first_slot(n / 2), self.first_slot(n / 2 + 1) - 1);
                let owner = shard(n / 2 * 2);
                let epoch = SlotEpoch {
                    taken: 1,
                    by: owner,
                    moves: 0,
                };
                (log.shard, log.slots) = (owner, SlotSet::from_ranges([(first, last)]));
                log.claims.push(SlotClaim {
                    first,
                    last,
                    epoch,
                    owner,
                });
                if n != primary {
                    (log.role, log.primary) = (ShardRole::Replica, Some(name(primary)));
                }
            }
        }
        self.world.buses[n].set_followed(log.role == ShardRole::Primary, self.world.now);
        self.world.buses[n].set_self(log, self.world.now);
    }

    fn for_each(&mut self, act: impl Fn(&mut Cluster, usize)) {
        for batch in self.live().chunks(BATCH_NODES) {
            batch.iter().for_each(|n| act(self, *n));
            self.world.settle_in_batches();
        }
    }

    /// Runs until every live bus is healthy, routes to the primaries, and `knows` each node.
    fn until(&mut self, what: &str, knows: impl Fn(&Bus, usize) -> Option<bool>) {
        let mut live = self.live();
        for ticks in 0..TICKS_MAX {
            let is_done = |bus: &Bus| {
                let routes = |n: &usize| bus.slot_owner(self.first_slot(n / 2)) == Some(name(*n));
                bus.is_healthy()
                    && self.primaries.iter().all(routes)
                    && (0..self.nodes.len()).all(|n| knows(bus, n) == Some(true))
            };
            match live.iter().position(|n| !is_done(&self.world.buses[*n])) {
                // The next check starts with this bus, and usually ends there.
                Some(late) => live.rotate_left(late),
                None => return println!("{what} after {} ms", ticks * TICK_MS),
            }
            self.world.now.mono_ms += TICK_MS;
            self.world.now.unix_ms += TICK_MS;
            self.for_each(|it, n| it.world.buses[n].on_tick(it.world.now));
        }
        panic!("timed out until {what}");
    }

    async fn exchange(&mut self, pair: [usize; 2]) {
        let (near, far) = tokio::io::duplex(usize::MAX);
        let mut channels = [(near, pair[0]), (far, pair[1])]
            .map(|(stream, n)| Channel::new(stream, self.nodes[n].editions.clone()));
        for (side, content) in [
            (0, Content::Nothing),
            (1, Content::MapOrDigests),
            (0, Content::Map),
        ] {
            let (from, snapshot) = (pair[side], self.nodes[pair[side]].feed.latest());
            self.nodes[from].editions.add(&snapshot.edition);
            channels[side]
                .send(Kind::Sync, name(from), &snapshot, content)
                .await
                .unwrap();
            let message = channels[1 - side].receive().await.unwrap();
            MergeSettings(message.map).execute(&mut self.nodes[pair[1 - side]].ex);
        }
    }

    /// Commits a user and all node keys in the first shard, and checks that they reach all live nodes.
    async fn add_user(&mut self, user: &str) {
        let live = BTreeMap::from_iter(self.live().into_iter().map(|n| (name(n), n)));
        let (mut called, mut keys) = (BTreeMap::new(), Vec::new());
        let config = holdfast_executor::config::from_args(&ARGS).unwrap();
        for (&me, &n) in &live {
            let node = &mut self.nodes[n];
            let links = NodeLinks::new(Default::default(), &config);
            links.on_view(&self.world.buses[n]);
            let view = links.settings_view();
            assert_eq!(view.first_shard, Some(shard(0)));
            let standing = Standing {
                me,
                is_attached: true,
                first_shard: view.first_shard,
                ..Standing::default()
            };
            SetSettingsStanding(standing).execute(&mut node.ex);
            called.insert(
                n,
                neighbors(me, &view.reachable, |it: &NodeId| !live.contains_key(it)),
            );
            keys.push((me, node.feed.latest().state.key_hash()));
        }
        let Node { ex, feed, .. } = &mut self.nodes[self.primaries[0]];
        let mut map = feed.latest().state.map.clone();
        let next = map.order().map_or(0, |it| it.revision) + 1;
        let text = format!(
            "order {next} 0 '' '1 1 {} 1'\n'user {user}' {next} 0 '' 'on nopass'",
            shard(0)
        );
        map.merge(Map::decode(text.lines()).unwrap());
        MergeSettings(Received {
            map,
            ..Received::default()
        })
        .execute(ex);
        DraftUpkeep(keys).execute(ex);
        ProposeDraft().execute(ex);
        ConcludeDraft(true).execute(ex);

        let digest = feed.latest().edition.digest;
        let (mut updated, mut hops) = (vec![self.primaries[0]], 0);
        while !updated.is_empty() {
            for from in std::mem::take(&mut updated) {
                for &to in called[&from].iter().filter_map(|it| live.get(it)) {
                    if !self.nodes[to].feed.latest().matches(&digest) {
                        self.exchange([from, to]).await;
                        assert!(self.nodes[to].feed.latest().matches(&digest));
                        updated.push(to);
                    }
                }
            }
            hops += 1;
        }
        for n in live.values() {
            let users = &self.nodes[*n].ex.access.users;
            assert!(
                users.authenticate(user.as_bytes(), b"").is_some(),
                "node {n} lacks {user}"
            );
        }
        println!("{} nodes have {user} after {hops} hops", live.len());
    }
}

#[tokio::test]
async fn a_large_cluster_shares_users_during_the_loss_of_a_zone() {
    let shards: usize = std::env::var("HOLDFAST_SHARDS").map_or(4, |it| it.parse().unwrap());
    let count = 2 * shards + ZONES;
    let mut cluster = Cluster {
        world: World::new(count, |n| BusConfig {
            quorum: true,
            witness: n >= 2 * shards,
            node_timeout_ms: BusConfig::default().node_timeout_ms,
            ..world::config(n)
        }),
        nodes: (0..count).map(|_| Node::new()).collect(),
        primaries: (0..shards).map(|it| 2 * it).collect(),
    };
    for &n in &cluster.primaries {
        cluster.world.buses[n]
            .set_config_epoch(n as u64 / 2 + 1)
            .unwrap();
    }
    let is_replica = |n: usize| n % 2 == 1 && n < 2 * shards;
    cluster.for_each(|it, n| it.publish(n, !is_replica(n)));
    cluster.world.meet_all();
    cluster.until("the nodes have met", |bus, n| {
        Some(bus.node(&name(n))?.connected)
    });
    cluster.for_each(|it, n| it.publish(n, true));
    cluster.until("the replicas have joined", |bus, n| {
        Some(!is_replica(n) || bus.node(&name(n))?.replica)
    });
    cluster.add_user("ann").await;

    let is_lost = |n: usize| n.is_multiple_of(ZONES);
    (0..count)
        .filter(|n| is_lost(*n))
        .for_each(|n| cluster.world.kill(n));
    for n in &mut cluster.primaries {
        *n += usize::from(is_lost(*n));
    }
    cluster.for_each(|it, n| it.publish(n, true));
    cluster.until("the new primaries are known", |_, _| Some(true));
    cluster.add_user("bob").await;
    cluster.until("exactly the lost nodes have failed", |bus, n| {
        Some(bus.node(&name(n))?.failed == is_lost(n))
    });
    cluster.add_user("eve").await;
    assert!(cluster.world.lost.is_empty(), "a node has dropped slots");
}
