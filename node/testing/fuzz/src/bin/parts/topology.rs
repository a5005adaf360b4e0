//! Addresses, and the replies from which the proxy and the tools learn about nodes.
#![allow(dead_code, reason = "no socket is opened")]

#[path = "../../../../../tools/client/src/address.rs"]
pub mod address;
#[allow(unused_imports, reason = "no key is routed")]
#[path = "../../../../../tools/client/src/cluster.rs"]
mod cluster;
#[path = "../../../../../tools/client/src/endpoint.rs"]
pub mod endpoint;
#[path = "../../../../../tools/client/src/error.rs"]
pub mod error;
#[path = "../../../../../tools/client/src/info.rs"]
mod info;
#[path = "../../../../../control/src/proxy/listing.rs"]
mod listing;
#[path = "../../../../../tools/client/src/nodes.rs"]
mod nodes;
#[path = "../../../../../control/src/reply.rs"]
pub mod reply;

use crate::harness::{Seeds, texts};
use crate::{Address, ClientError, Endpoint};
use cluster::{Redirection, Topology};
use holdfast_resp::reply::{Reply, parse};
use listing::Listing;
use nodes::NodeLine;

/// Replaces the client's `Target` with a server that has a fixed reply.
pub struct Target {
    address: Address,
    reply: Reply,
}

impl Target {
    fn connect(&self) -> Result<&Target, ClientError> {
        Ok(self)
    }

    fn call(&self, _: &[&str]) -> Result<Reply, ClientError> {
        Ok(self.reply.clone())
    }
}

/// Parses addresses, a redirection, and the replies to `CLUSTER NODES` and `INFO`.
pub fn text(data: &[u8]) {
    let text = &*String::from_utf8_lossy(data);
    let info = info::Info::from(text);
    std::hint::black_box(&(
        Address::parse(text),
        Endpoint::parse_host(text),
        Endpoint::parse_list(text).and_then(|all| Endpoint::merge(&all)),
        Redirection::parse(data, &Address::Unix("/a".into())),
        Vec::from_iter(NodeLine::parse_all(text).iter().map(NodeLine::place)),
        (info.keyspace(), info.replicas().count()),
    ));
}

pub fn text_seeds() -> Seeds {
    texts(&[
        "rediss://user:p%40,ss@host:1/2,valkey://[::1%lo]:3,4",
        "MOVED 1 host:2",
        "ab [::1]:1@2,host myself,master - 0 1 2 connected 0-99 105 [93->-ef]",
        "db0:keys=5,expires=0\r\nslave0:ip=a,port=1",
    ])
}

fn is_accepted(data: &[u8]) -> bool {
    let Ok(Some((reply, _))) = parse(data) else {
        return false;
    };
    let is_listing = |is_tls| Listing::parse(&reply, "host", is_tls).is_some();
    let address = Address::Tcp("host".into(), 1);
    is_listing(false) | is_listing(true) | Topology::ask(&Target { address, reply }).is_ok()
}

/// Parses the replies to `HOLDFAST NODES` and `CLUSTER SLOTS`.
pub fn array(data: &[u8]) {
    is_accepted(data);
}

pub fn array_seeds() -> Seeds {
    let id = "a".repeat(40);
    let seeds = texts(&[
        &format!("*2\r\n+cluster ldap\r\n+{id} {id} 127.0.0.1 name 1 2 3\r\n"),
        "*1\r\n*4\r\n:0\r\n:99\r\n*2\r\n+a\r\n:1\r\n*2\r\n+?\r\n:2\r\n",
    ]);
    assert!(seeds.iter().all(|it| is_accepted(it)));
    seeds
}
