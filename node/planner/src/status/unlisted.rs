//! Running nodes of a durable server that the other voters omit from `durable-nodes`.

use super::{Problem, Severity, View};
use crate::Condition;
use crate::report::NodeReport;

pub(super) struct Unlisted {
    /// Whether the node has no vote, and all listed nodes are ready voters.
    pub is_surplus: bool,
    /// Whether its own list omits it too. Otherwise, a replaced node looks like a new one for which
    /// `node replace` has not been run yet.
    omits_itself: bool,
}

impl Unlisted {
    pub fn of(view: &View<'_>, id: &str) -> Option<Unlisted> {
        let (cluster, false, &[shard]) = (view.cluster, view.is_cluster, &view.shards[..]) else {
            return None;
        };
        let own = cluster.report(id).filter(|_| shard.primary.is_some())?;
        let resolve = |entry: &String| cluster.find_listed(entry).map(|it| it.id());
        let lists_it = |it: &NodeReport| it.durable_nodes.iter().any(|it| resolve(it) == Some(id));
        let others = shard.voters().filter(|it| it.id != id);
        let others = others.filter_map(|it| cluster.report(&it.id));
        let listed: Vec<_> = others
            .flat_map(|it| &it.durable_nodes)
            .map(resolve)
            .collect();
        let omits_itself = own.condition == Condition::Unlisted;
        // The observer may know the node by another address than the lists do.
        let is_identified = omits_itself || lists_it(own);
        let is_ready = |it: &Option<&str>| it.is_some_and(|id| cluster.is_ready_voter(shard, id));
        (is_identified && !listed.is_empty() && !listed.contains(&Some(id))).then(|| Unlisted {
            is_surplus: !shard.has_voter(id) && listed.iter().all(is_ready),
            omits_itself,
        })
    }

    pub fn problem(&self, name: &str) -> Problem {
        let (text, stop) = match (self.is_surplus, self.omits_itself) {
            (true, true) => ("was replaced", "Stop it."),
            (true, false) => (
                "was replaced or is new: it has no vote, and no other node lists it",
                "Stop it.",
            ),
            (false, _) => (
                "is not in the other nodes' durable-nodes, but may be needed as a voter",
                "Stop it once all listed nodes are up and vote.",
            ),
        };
        let remedy = match self.omits_itself {
            true => stop.into(),
            false => format!("{stop} To keep it instead: holdfast node replace OLD --with {name}"),
        };
        Severity::warning_if(!self.is_surplus).problem(
            "node_unlisted",
            format!("{name} {text}"),
            remedy,
        )
    }
}
