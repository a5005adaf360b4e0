//! Clients that time out, close their connection and retry on a new one.
//!
//! Each attempt increments a field of its own. An acknowledged attempt must take effect once. An
//! abandoned one may take effect at any later time or never, but not twice.

use super::OBJECTS;
use super::client::Client;
use madsim::time::timeout;
use std::time::Duration;

const SCRIPT: &str = "return(server.call('HINCRBY',KEYS[1],ARGV[1],1))";

/// Writes until the run is over, and then checks all attempts.
pub async fn write(mut client: Client) {
    let run = client.run.clone();
    let key = format!(
        "{{o{}}}attempts{}",
        client.rng.below(OBJECTS.into()),
        client.number
    );
    let mut acknowledged = Vec::new();
    while !run.is_over.get() && !run.has_failed() {
        let field = acknowledged.len();
        let increment = format!("HINCRBY {key} {field} 1");
        let lines = match client.rng.below(3) {
            0 => vec![format!("EVAL {SCRIPT} 1 {key} {field}")],
            1 => vec!["MULTI".into(), increment, "EXEC".into()],
            _ => vec![increment],
        };
        let limit = Duration::from_millis(*client.rng.pick(&[3, 50, 250, 500]));
        // Cancelling the call closes its connection.
        let outcome = timeout(limit, client.call(&lines)).await;
        acknowledged.push(matches!(outcome, Ok(Some(_))));
        match outcome {
            Err(_) => run.world.record.count("client_timeouts", 1),
            Ok(Some(replies)) if replies.last().is_none_or(|it| it != "1") => {
                client.problem(&format!("attempt {field} on {key} returned {replies:?}"));
            }
            Ok(_) => run.think(&mut client.rng).await,
        }
    }
    let reads = (0..acknowledged.len()).map(|field| format!("HGET {key} {field}"));
    let reads: Vec<String> = reads.collect();
    while !run.has_failed() {
        let Some(values) = client.call(&reads).await else {
            continue;
        };
        for (field, value) in values.iter().enumerate() {
            if value != "1" && (acknowledged[field] || value != "(nil)") {
                client.problem(&format!("attempt {field} on {key} ends at {value}"));
            }
        }
        return;
    }
}
