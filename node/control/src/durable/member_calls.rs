//! Dispatches the requests of the shard's other data nodes.

use super::app::Shard;
use super::journal::GroupCell;
use super::{comparison, resync};
use holdfast_raft_log::{CallHandler, spawn};
use holdfast_shard::comparison::wire::{Body, MemberRequest, Message};
use std::io;
use std::sync::Arc;
use tokio::sync::mpsc;

pub(super) fn handler(shard: &Shard) -> CallHandler {
    // The group owns the handler, so a strong reference would keep the group alive forever.
    let (group, mut detached) = (Arc::downgrade(&shard.group), shard.clone());
    detached.group = GroupCell::default();
    Box::new(move |from, request| {
        let (chunks, receiver) = mpsc::channel(2);
        let Some(group) = group.upgrade() else {
            return receiver;
        };
        let shard = Shard {
            group,
            ..detached.clone()
        };
        spawn(async move {
            let last = match MemberRequest::decode(request).ok().and_then(|it| it.body) {
                Some(Body::Probe(probe)) => {
                    let reply = comparison::answer(&shard, from, probe).await;
                    Ok(reply.encode_to_vec().into())
                }
                Some(Body::Snapshot(_)) => match resync::serve(&shard, &chunks).await {
                    Ok(()) => return,
                    Err(error) => Err(error),
                },
                None => Err(io::Error::other("unknown request")),
            };
            // If this fails, the requester sees an incomplete reply.
            let _ = chunks.try_send(last);
        });
        receiver
    })
}
