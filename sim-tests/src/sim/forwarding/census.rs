//! Clients that list and read a fixed set of keys, whichever shards have them.

use super::client::Client;
use super::{OBJECTS, counters};

fn keys() -> Vec<String> {
    (0..OBJECTS).map(|it| format!("census{{o{it}}}")).collect()
}

pub async fn create(mut client: Client) {
    let lines = Vec::from_iter(keys().iter().map(|key| format!("SET {key} 1")));
    client.call(&lines).await;
}

/// Reads one of the keys, as a client that arrives during a fault.
pub async fn visit(mut client: Client) {
    let key = client.rng.pick(&keys()).clone();
    counters::call(&mut client, vec![(format!("GET {key}"), Some("1".into()))]).await;
}

/// Lists the keys until the run is over. Each must appear exactly once.
pub async fn read(mut client: Client) {
    let run = client.run.clone();
    while !run.is_over.get() && !run.has_failed() {
        run.think(&mut client.rng).await;
        for reply in client
            .call(&vec!["KEYS census*".into(); 2])
            .await
            .unwrap_or_default()
        {
            let mut found = Vec::from_iter(reply.split(' '));
            found.sort_unstable();
            if found != keys() {
                client.problem(&format!("KEYS returned {reply}"));
            }
        }
    }
}
