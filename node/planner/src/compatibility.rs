//! Decides whether a node's configuration lets it serve another node's data. Every step that gives a
//! node data or leadership passes [`check`] first.

use crate::cluster::Node;

/// How a node comes to serve the data.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Transfer {
    /// It joins the shard, or becomes its primary.
    Succession,
    /// Its shard imports slots.
    Import,
    /// It becomes the primary during a rolling restart. The restart may be meant to change the
    /// configuration, so it stops only if clients would lose access to keys.
    Restart,
}

/// Checks that `node` can serve the data of the primary `source`.
pub(crate) fn check(node: &Node, source: &Node, transfer: Transfer) -> Result<(), String> {
    let (Some(own), Some(from)) = (&node.report, &source.report) else {
        return Ok(());
    };
    if node.peer.is_witness || own.is_derived {
        return Ok(());
    }
    let needed = match transfer {
        Transfer::Succession => from.databases,
        Transfer::Import => from.databases.max(from.databases_in_use),
        Transfer::Restart => from.databases.min(from.databases_in_use),
    };
    let (name, source) = (&node.name, &source.name);
    if own.databases < needed {
        return Err(format!(
            "{name} has fewer databases ({}) than {source} uses. Restart it with '{} {needed}'",
            own.databases,
            own.databases_directive()
        ));
    }
    match [own, from].map(|it| it.settings.get("tls-replication")) {
        [Some(new), Some(old)] if new != old && transfer != Transfer::Restart => Err(format!(
            "'tls-replication' is '{new}' on {name}, but '{old}' on {source}"
        )),
        _ => Ok(()),
    }
}
