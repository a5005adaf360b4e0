//! `HOLDFAST STANDBY LOCATE`, with which a link finds its peer through any data node of this site.

use super::report::address;
use crate::connection::ConnId;
use crate::core::Core;
use holdfast_ids::ShardId;
use holdfast_resp::write;
use holdfast_standby::Wire;

pub(super) fn locate(core: &mut Core, id: ConnId, shard: ShardId) {
    let reach = core.conns[id].info.reach();
    let nodes = core.shard.routing.iter().flat_map(|routing| {
        let primaries = routing
            .shard_primaries
            .iter()
            .filter(move |it| it.0 == shard);
        primaries.filter_map(move |it| routing.endpoint(&it.1))
    });
    let addresses = nodes.filter_map(|node| address(node, reach));
    let reply = addresses.collect::<Vec<_>>().encode();
    write::bulk(core.out(id), &reply);
}
