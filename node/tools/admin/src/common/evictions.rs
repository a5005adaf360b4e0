//! Handles a cache that fills up during a run, although the plan predicted that the keys would fit.

use holdfast_planner::{Cluster, Next, Shape, Step, next_step};
use std::collections::BTreeMap;

#[derive(Debug)]
struct Target {
    /// Whether its shard had no slots before the run.
    is_new: bool,
    /// Its `evicted_keys` before the first move, or `None` once evictions have been reported.
    evicted_keys: Option<u64>,
}

/// The primaries to which the run has moved slots, by node ID.
#[derive(Debug, Default)]
pub struct Evictions(BTreeMap<String, Target>);

impl Evictions {
    /// Like [`next_step`], but continues to fill a new shard. Clients fill a busy cache while its
    /// slots arrive, so it could otherwise never grow.
    pub fn next_step(&mut self, shape: &Shape, cluster: &Cluster) -> Next {
        let mut next = next_step(shape, cluster);
        if matches!(next, Next::Refuse(_)) {
            let lenient = Shape {
                may_evict: true,
                ..shape.clone()
            };
            if let Next::Do(step) = next_step(&lenient, cluster)
                && self.adds_capacity(&step, shape, cluster)
            {
                next = Next::Do(step);
            }
        }
        if let Next::Do(Step::Move { to, .. }) = &next
            && !shape.may_evict
        {
            self.0.entry(to.clone()).or_insert_with(|| Target {
                is_new: cluster.shards_of(to).all(|it| it.slots.is_empty()),
                evicted_keys: cluster.report(to).map(|it| it.usage.evicted_keys),
            });
        }
        next
    }

    /// Returns whether slots move from a shard that stays to a new one of at least its size.
    fn adds_capacity(&self, step: &Step, shape: &Shape, cluster: &Cluster) -> bool {
        let Step::Move { from, to, .. } = step else {
            return false;
        };
        let limit = |id: &str| {
            let bytes = cluster.report(id).map(|it| it.data_limit_bytes());
            bytes.filter(|it| *it > 0).unwrap_or(u64::MAX)
        };
        let mut kept = shape.members().filter_map(|name| cluster.find(name));
        self.0.get(to).is_some_and(|it| it.is_new)
            && kept.any(|it| it.id() == from)
            && limit(to) >= limit(from)
    }

    /// Returns a warning for each target that has begun to evict since the last call.
    pub fn warnings(&mut self, cluster: &Cluster) -> Vec<String> {
        let warning = |(id, target): (&String, &mut Target)| {
            let now = cluster.report(id)?.usage.evicted_keys;
            target.evicted_keys.take_if(|before| now > *before)?;
            Some(format!(
                "Warning: {} evicts keys, because it has reached 'maxmemory' since the plan was made.",
                cluster.name(id)
            ))
        };
        self.0.iter_mut().filter_map(warning).collect()
    }
}
