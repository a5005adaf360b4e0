//! Checked clients. A third use a proxy, and the others look for the writable site by trial.

use super::Site;
use crate::check::model::{Op, Ret};
use crate::record::Outcome;
use crate::rng::Rng;
use crate::sim::cluster_client;
use crate::sim::workload::Service;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// A key of each object that never exists.
const ABSENT: u8 = 9;
/// A client tries the other site after this many refusals, which include redirections.
const REFUSALS_MAX: usize = 3;

#[derive(Clone)]
pub struct Clients {
    sites: [cluster_client::Clients; 2],
    proxy: cluster_client::Clients,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    uses_both: bool,
    /// The site of the latest success.
    site: usize,
    /// Each client's site, and its consecutive refusals there.
    places: BTreeMap<usize, (usize, usize)>,
}

impl Clients {
    pub fn new(sites: [&Site; 2], rng: Rng) -> Clients {
        let Site { world, layout, .. } = sites[0];
        let proxy = cluster_client::Clients::new(world.clone(), rng);
        proxy.use_outside(world.plan.proxy().map(|it| layout.addr(it)));
        Clients {
            sites: sites.map(|it| it.clients.clone()),
            proxy,
            state: Arc::default(),
        }
    }

    /// The second site accepts writes of its own until it is a standby.
    pub fn use_both_sites(&self) {
        self.state.lock().unwrap().uses_both = true;
    }

    /// Returns the site that was last found writable.
    pub fn site(&self) -> usize {
        self.state.lock().unwrap().site
    }
}

/// A standby serves stale reads. It refuses this one, whose transaction has a write without effect.
async fn read_at_source(site: &impl Service, client: usize, object: u32, op: &Op) -> Outcome {
    let mut ops = match op {
        Op::Txn(ops) => ops.clone(),
        op => vec![op.clone()],
    };
    ops.push(Op::Del(ABSENT));
    let Outcome::Done(Ret::Many(mut replies)) = site.attempt(client, object, &Op::Txn(ops)).await
    else {
        return Outcome::Refused;
    };
    replies.pop();
    Outcome::Done(match op {
        Op::Txn(_) => Ret::Many(replies),
        _ => replies.remove(0),
    })
}

impl Service for Clients {
    async fn attempt(&self, client: usize, object: u32, op: &Op) -> Outcome {
        if client.is_multiple_of(3) {
            return self.proxy.attempt(client, object, op).await;
        }
        let (site, refusals) = *self.state.lock().unwrap().places.entry(client).or_default();
        let outcome = match op.is_read() {
            true => read_at_source(&self.sites[site], client, object, op).await,
            false => self.sites[site].attempt(client, object, op).await,
        };
        let mut state = self.state.lock().unwrap();
        let place = match outcome {
            Outcome::Done(_) => {
                state.site = site;
                (site, 0)
            }
            _ if state.uses_both && refusals >= REFUSALS_MAX => (1 - site, 0),
            _ => (site, refusals + 1),
        };
        state.places.insert(client, place);
        outcome
    }
}
