//! A command that ends primaries is not carried from node to node.

use crate::exactly_once::LONG_TIMEOUT;
use crate::harness::client::{Reply, words};
use crate::harness::{Client, Cluster};
use crate::proxy::Proxy;

/// The test kills each node that logs this script's message.
const FATAL: &[u8] = b"redis.call('incr', 'n') redis.log(3, 'fatal script') while true do end";

#[test]
fn only_the_commands_that_end_primaries_fail() {
    let mut cluster = Cluster::new()
        .common(LONG_TIMEOUT)
        .common("busy-reply-threshold 0");
    let [a, b, _] = cluster.add_durable_server();
    let proxy = Proxy::start(&cluster, a, "");
    let send = |args: &[&[u8]]| {
        let mut client = proxy.client();
        client.send(args).expect("sent");
        client
    };
    let mut blocked = send(&[b"BLPOP", b"jobs", b"0"]);
    // One culprit ends two primaries, or three if a busy machine uses up the time for turns.
    for copies in [1, 5] {
        let mut culprits: Vec<_> = (0..copies).map(|_| send(&[b"EVAL", FATAL, b"0"])).collect();
        let (mut bystanders, mut crashes) = (Vec::new(), 0);
        cluster.wait("the culprits to fail", |cluster| {
            for node in [a, b] {
                let log = cluster.log(node);
                if log.rfind("fatal script") > log.rfind("just started") {
                    if crashes == 0 && copies == 1 {
                        bystanders.push(send(&[b"INCR", b"light"]));
                        bystanders.push(send(&[b"EVAL", b"return redis.call('incr', 'k')", b"0"]));
                    }
                    // The proxy has forwarded all earlier commands once it answers.
                    proxy.client().run("CLIENT ID");
                    crashes += 1;
                    assert!(crashes <= 3, "{copies} culprits");
                    cluster.kill(node);
                    cluster.start(node);
                }
            }
            culprits.iter_mut().all(Client::has_input)
        });
        for mut culprit in culprits {
            let reply = culprit.receive().expect("a reply");
            assert!(words(&reply).contains("may be the cause"), "{reply:?}");
        }
        for mut bystander in bystanders {
            assert_eq!(words(&bystander.receive().expect("a reply")), "1");
        }
        assert_eq!(proxy.client().run("GET n"), Reply::Null);
    }
    proxy.client().run("RPUSH jobs job");
    assert_eq!(words(&blocked.receive().expect("a reply")), "jobs job");
}
