//! A simulation of two data nodes and a witness. A partitioned data node returns after the other
//! has died, when only the witness has the entries committed in the meantime.
//!
//! Run it with `cargo sim-test --test witness`. `SEED=n` selects the seed.
#![cfg(madsim)]

#[path = "it/common/mod.rs"]
mod common;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use common::*;
use holdfast_raft_log::disk::{Crash, MemDisk};
use holdfast_raft_log::{Group, RaftServer, Role};
use madsim::net::NetSim;
use madsim::runtime::{Handle, NodeHandle, Runtime};

type Slot = Arc<Mutex<Option<Arc<Node>>>>;

struct Machine {
    n: u8,
    role: Role,
    disk: MemDisk,
    handle: NodeHandle,
    slot: Slot,
}

const LONG: Duration = Duration::from_secs(30);

fn addr(n: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, n + 1], 7000))
}

impl Machine {
    fn new(n: u8, role: Role) -> Machine {
        let handle = Handle::current().create_node().ip(addr(n).ip()).build();
        Machine {
            n,
            role,
            disk: MemDisk::new(),
            handle,
            slot: Slot::default(),
        }
    }

    /// Starts the node. If it has run before, first simulates a power failure.
    async fn start(&self) -> Arc<Node> {
        self.disk.crash(Crash::LoseUnsynced);
        let (n, role, disk, slot) = (self.n, self.role, self.disk.clone(), self.slot.clone());
        *slot.lock().unwrap() = None;
        let book = AddressBook::default();
        (0..3).for_each(|n| book.put(n, addr(n)));
        self.now().spawn(async move {
            let server = RaftServer::simulated(addr(n), Arc::new(book));
            let list: Arc<Mutex<List>> = Arc::default();
            let app = ListApp {
                list: list.clone(),
                disk: Arc::new(disk.clone()),
            };
            let config = config(n, role);
            let group = Group::start(config, Arc::new(disk), app, &server)
                .await
                .unwrap();
            *slot.lock().unwrap() = Some(Arc::new(Node {
                group,
                server,
                list,
            }));
            std::future::pending::<()>().await;
        });
        until("started", LONG, || self.slot.lock().unwrap().is_some()).await;
        self.slot.lock().unwrap().clone().unwrap()
    }

    /// Returns the machine's current handle, which changes with each restart.
    fn now(&self) -> NodeHandle {
        Handle::current().get_node(self.handle.id()).unwrap()
    }

    /// Runs `task` on this simulated machine.
    async fn on<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> T {
        self.now().spawn(task).await.unwrap()
    }
}

fn seed() -> u64 {
    std::env::var("SEED")
        .ok()
        .and_then(|seed| seed.parse().ok())
        .unwrap_or(1)
}

#[test]
fn witness_catches_up_the_lagging_data_node() {
    let runtime = Runtime::with_seed_and_config(seed(), madsim::Config::default());
    runtime.block_on(async {
        let machines = [
            Machine::new(0, Role::Data),
            Machine::new(1, Role::Data),
            Machine::new(2, Role::Witness),
        ];
        let a = machines[0].start().await;
        let group = a.group.clone();
        machines[0]
            .on(async move { group.initialize().await.unwrap() })
            .await;
        until("a leads", LONG, || a.leadership().is_some()).await;
        let b = machines[1].start().await;
        let w = machines[2].start().await;
        for (machine, node) in [(&machines[1], &b), (&machines[2], &w)] {
            let group = node.group.clone();
            machine
                .on(async move { group.join(&[name(0)]).await.unwrap() })
                .await;
        }
        let writer = a.clone();
        let write = |from: u32| {
            let a = writer.clone();
            async move {
                for i in from..from + 10 {
                    assert!(a.write(&format!("x{i}")).await);
                }
            }
        };
        machines[0].on(write(0)).await;
        until("b follows", LONG, || b.items().len() == 10).await;

        // Partition b. a and the witness continue.
        let net = NetSim::current();
        net.clog_node(machines[1].handle.id());
        machines[0].on(write(10)).await;
        assert_eq!(b.items().len(), 10);

        // Kill a and reconnect b. Only the witness has the entries that b missed.
        Handle::current().kill(machines[0].handle.id());
        net.unclog_node(machines[1].handle.id());
        let since = Instant::now();
        until("b leads", LONG, || b.leadership().is_some()).await;
        println!(
            "seed {}: b leads {:?} after it came back",
            seed(),
            since.elapsed()
        );
        let expect: Vec<String> = (0..20).map(|i| format!("x{i}")).collect();
        assert_eq!(b.items(), expect, "everything that was acknowledged");
        assert!(w.leadership().is_none() && w.items().is_empty());
        let node = b.clone();
        assert!(machines[1].on(async move { node.write("y").await }).await);

        // Restart the witness with its log, then restart a, which becomes a follower.
        Handle::current().kill(machines[2].handle.id());
        Handle::current().restart(machines[2].handle.id());
        let _w = machines[2].start().await;
        let node = b.clone();
        assert!(machines[1].on(async move { node.write("z").await }).await);
        Handle::current().restart(machines[0].handle.id());
        let a = machines[0].start().await;
        until("a follows", LONG, || a.items().len() == 22).await;
        assert_eq!(a.items(), b.items());
    });
}
