//! Sends the same random commands to a proxy and to a plain server, and compares all replies and
//! messages.

use super::{Proxy, next, send};
use crate::harness::client::{Reply, words};
use crate::harness::{Client, Cluster};
use crate::steady;

const PIPELINES: usize = 100;

/// Commands whose replies depend only on the data. `K` stands for a key, `V` for a value, `N` for a
/// number and `I` for a stream ID. All types share the keys, so many commands fail.
const ANYWHERE: &str = "SET K V; SET K N; SET K V NX GET; GET K; GETDEL K; APPEND K V; \
    INCRBY K N; INCRBYFLOAT K 0.5; GETRANGE K N N; SETBIT K N 1; MSET K V K N; MGET K K; DEL K K; \
    DEL K; EXISTS K K; TYPE K; RENAME K K; COPY K K; EXPIREAT K 9999999999; EXPIRETIME K; \
    PERSIST K; RPUSH K V N; LPOP K N; LRANGE K N N; LMOVE K K LEFT RIGHT; BLPOP K K 0.001; \
    SORT K ALPHA; HSET K V N; HINCRBY K V N; HMGET K V V; HDEL K V; HLEN K; SADD K V N; SREM K V; \
    SINTERCARD 2 K K; SUNIONSTORE K K K; ZADD K N V; ZINCRBY K 0.5 V; ZRANGE K 0 -1 WITHSCORES; \
    SUNIONCARD 2 K K; SDIFFCARD 2 K K; LMOVEM K K LEFT RIGHT COUNT 2 OBO; SISMEMBER K V XX; \
    ZPOPMIN K; XADD K I f V; XRANGE K - +; XREAD STREAMS K 0; PFADD K V; PFCOUNT K; PING; \
    EVAL return{KEYS[1],ARGV[1],redis.call(ARGV[2],KEYS[1])} 1 K V INCR; \
    EVAL_RO return{false,1.5,redis.pcall(ARGV[1],KEYS[1])} 1 K GET; ECHO V; GET; NOSUCH V";
const OUTSIDE_TRANSACTIONS: &str = "DBSIZE; KEYS *; PUBLISH V N; PUBLISH V N; PUBSUB NUMSUB V; \
    PUBSUB NUMPAT; HELLO N; CLIENT SETNAME V; CLIENT GETNAME; RESET; EXEC; DISCARD; UNWATCH";
const SUBSCRIPTIONS: &str = "SUBSCRIBE V; UNSUBSCRIBE V; PSUBSCRIBE V; PUNSUBSCRIBE V; PING";

struct Generator {
    state: u64,
    /// Whether commands may use other databases than 0.
    selects: bool,
}

impl Generator {
    fn below(&mut self, limit: usize) -> usize {
        self.state = (self.state.wrapping_mul(6364136223846793005)).wrapping_add(1);
        (self.state >> 33) as usize % limit
    }

    /// Returns one of the `templates`, with keys that have the hash tag `tag`.
    fn command(&mut self, templates: &str, tag: &str) -> String {
        let templates: Vec<&str> = templates.split("; ").collect();
        let template = templates[self.below(templates.len())];
        let words = template.split(' ').map(|word| match word {
            "K" => format!("{{{tag}}}{}", self.below(6)),
            "V" => ["x", "y", "z"][self.below(3)].to_owned(),
            "N" => (self.below(6) as i64 - 2).to_string(),
            "I" => format!("{}-1", self.below(100)),
            word => word.to_owned(),
        });
        words.collect::<Vec<_>>().join(" ")
    }

    fn pipeline(&mut self) -> Vec<String> {
        let mut all = Vec::new();
        for _ in 0..=self.below(12) {
            // In a cluster, these tags belong to different shards.
            let tag = ["a", "b"][self.below(2)];
            let steps = match self.below(12) {
                0 => &["MULTI", ANYWHERE, ANYWHERE, "EXEC; EXEC; DISCARD"][..],
                1 => &["WATCH K K", ANYWHERE, "MULTI", ANYWHERE, "EXEC"],
                2 if self.selects => &["SELECT N"],
                2..6 => &[OUTSIDE_TRANSACTIONS],
                _ => &[ANYWHERE],
            };
            all.extend(steps.iter().map(|it| self.command(it, tag)));
        }
        all
    }
}

/// The clients of one server.
struct Side {
    writers: [Client; 2],
    subscriber: Client,
}

impl Side {
    fn new(mut connect: impl FnMut() -> Client) -> Side {
        let (writers, mut subscriber) = ([connect(), connect()], connect());
        subscriber.run("SUBSCRIBE end");
        Side {
            writers,
            subscriber,
        }
    }

    /// Changes a subscription and runs a pipeline. Returns all that the clients receive.
    fn run(&mut self, subscription: &str, writer: usize, pipeline: &[String]) -> Vec<String> {
        let mut seen = vec![words(&self.subscriber.run(subscription))];
        let writer = &mut self.writers[writer];
        send(writer, &pipeline.join("; "));
        for command in pipeline {
            let mut reply = writer.receive().expect("a reply");
            match &mut reply {
                Reply::Array(keys) if command == "KEYS *" => keys.sort_by_key(words),
                // The client's ID differs.
                Reply::Array(_) | Reply::Map(_) if command.starts_with("HELLO") => continue,
                _ => {}
            }
            seen.push(format!("{command}: {} {reply:?}", words(&reply)));
        }
        writer.run("PUBLISH end m");
        while seen.last().is_some_and(|it| it != "message end m") {
            seen.push(next(&mut self.subscriber));
        }
        seen
    }
}

fn compare(proxy: &Proxy, seed: u64, selects: bool) {
    let mut plain = Cluster::new();
    let node = plain.add_node(&["cluster-enabled no"]);
    plain.start(node);
    let (mut proxied, mut direct) = (
        Side::new(|| proxy.client()),
        Side::new(|| plain.client(node)),
    );
    let mut generator = Generator {
        state: seed,
        selects,
    };
    for number in 0..PIPELINES {
        let subscription = generator.command(SUBSCRIPTIONS, "");
        let (writer, pipeline) = (generator.below(2), generator.pipeline());
        let expected = direct.run(&subscription, writer, &pipeline);
        let seen = proxied.run(&subscription, writer, &pipeline);
        for (seen, expected) in seen.iter().zip(&expected) {
            assert_eq!(
                seen, expected,
                "seed {seed}, pipeline {number}: {pipeline:?}"
            );
        }
    }
}

#[test]
fn the_proxy_of_a_durable_server_answers_like_a_plain_server() {
    let (cluster, [seed, ..]) = steady::server();
    compare(&Proxy::start(&cluster, seed, ""), 1, true);
}

#[test]
fn the_proxy_of_a_cluster_answers_like_a_plain_server() {
    let (cluster, _, witness) = steady::shards(2);
    compare(&Proxy::start(&cluster, witness, ""), 2, false);
}
