//! Routine work that a healed system must complete promptly.
//!
//! The other liveness checks have long time limits, within which a fallback can hide a broken path.

use super::afterwards::{is_over, states};
use super::cluster_client::{Clients, key};
use super::formation::Layout;
use super::operator::{self, field};
use super::readers::link::Link;
use super::resp::{argv, text, words};
use super::world::World;
use crate::plan::Subject;
use holdfast_engine::key_slot;
use holdfast_feed::{LogInfo, Request};
use madsim::time::{sleep, timeout};
use std::time::Duration;

/// Time limit for one attempt. It expires before the nodes' own retries and fallbacks start.
const LIMIT: Duration = Duration::from_millis(900);
/// Attempts per drill. The first ones may fail on connections that an earlier fault has broken.
const ATTEMPTS: usize = 12;
const POLL: Duration = Duration::from_millis(50);
const CLIENT: usize = 71;
/// An object that no client uses.
const OBJECT: u32 = 599;

struct Drills<'a> {
    world: &'a World,
    clients: &'a Clients,
    layout: &'a Layout,
}

pub async fn run(world: &World, clients: &Clients, layout: &Layout) {
    let it = Drills {
        world,
        clients,
        layout,
    };
    match world.plan.subject {
        Subject::Plain => {
            it.require("delete an expired key", async || it.expire().await)
                .await;
            it.require("report its offset", async || it.report_offset().await)
                .await;
        }
        Subject::Server if !world.plan.is_upgraded() && world.plan.wrong_clock_ms.is_none() => {
            it.flush().await;
        }
        // Requests to a lost node would exceed the time limit.
        Subject::Node if !(0..world.plan.nodes()).any(|it| world.is_lost(it)) => {
            it.require("delete an expired key", async || it.expire().await)
                .await;
            it.require("migrate a slot", async || it.migrate().await)
                .await;
        }
        _ => {}
    }
}

impl Drills<'_> {
    async fn require(&self, what: &str, drill: impl AsyncFn() -> Option<()>) {
        for _ in 0..ATTEMPTS {
            if let Ok(Some(())) = timeout(LIMIT, drill()).await {
                return;
            }
            sleep(LIMIT).await;
        }
        self.world.problem(format!(
            "a healthy primary does not {what} within {LIMIT:?}"
        ));
    }

    /// Active expiry must delete a key that is never read.
    async fn expire(&self) -> Option<()> {
        let (owner, key) = (self.clients.owner_of(OBJECT).await?, key(OBJECT, 1));
        self.clients
            .tell(owner, &["SET", &key, "1", "PX", "20"])
            .await
            .filter(|it| it == "OK")?;
        let slot = key_slot(key.as_bytes()).to_string();
        while self
            .clients
            .tell(owner, &["CLUSTER", "COUNTKEYSINSLOT", &slot])
            .await?
            != "0"
        {
            sleep(POLL).await;
        }
        Some(())
    }

    /// The cluster bus must report the offset that replication has reached.
    async fn report_offset(&self) -> Option<()> {
        let owner = self.clients.owner_of(OBJECT).await?;
        let commands = [argv(&["INFO", "replication"]), argv(&["CLUSTER", "SHARDS"])];
        let replies = self.clients.send(CLIENT, owner, &commands).await.ok()?;
        let offset = field(&text(&replies[0]), "master_repl_offset")?.to_owned();
        let id = self.layout.id(self.layout.machine_at(owner)?);
        let own = words(&replies[1]).into_iter().skip_while(|it| *it != id);
        (own.skip_while(|it| it != "replication-offset").nth(1)? == offset).then_some(())
    }

    /// The last snapshot before a flush must be retained, so that the flush can be undone.
    async fn flush(&self) -> Option<()> {
        let leader = operator::leader(self.clients, self.layout).await?;
        let mut link = Link::open(self.world, leader).await.ok()?;
        let shard = link
            .request(Request::Info, LogInfo::decode)
            .await
            .ok()?
            .last
            .shard;
        link.call(argv(&["SELECT", "9"])).await.ok()?;
        link.call(argv(&["SET", "k", "1"])).await.ok()?;
        link.snapshot(shard, true).await.ok()?;
        link.call(argv(&["FLUSHDB"])).await.ok()?;
        let log = link.request(Request::Info, LogInfo::decode).await.ok()?;
        // A node that has handed over forwards the flush, and may not have applied it yet.
        let flushed = log.is_primary.then_some(log.last.index)?;
        for _ in 0..3 {
            link.call(argv(&["INCR", "k"])).await.ok()?;
            link.snapshot(shard, true).await.ok()?;
            sleep(Duration::from_secs(3)).await;
        }
        let log = link.request(Request::Info, LogInfo::decode).await.ok()?;
        if log.first.index > 0 && log.oldest_snapshot?.index >= flushed {
            self.world
                .problem(format!("the flush at {flushed} cannot be undone: {log:?}"));
        }
        Some(())
    }

    async fn migrate(&self) -> Option<()> {
        let [source, target] =
            operator::migrate(self.world, self.clients, self.layout, OBJECT, 0).await?;
        let list = [argv(&["CLUSTER", "GETSLOTMIGRATIONS"])];
        loop {
            sleep(POLL).await;
            let jobs = self
                .clients
                .send(CLIENT, self.layout.addr(source), &list)
                .await
                .ok()?;
            if states(&jobs[0]).iter().all(|it| is_over(it))
                && self.clients.owner_of(OBJECT).await == Some(self.layout.addr(target))
            {
                return Some(());
            }
        }
    }
}
