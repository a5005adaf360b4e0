//! Clients that each write their own counters, so that every reply is known in advance.
//!
//! A command that is lost, repeated or reordered, or that gets another command's reply, shows in
//! its own reply or in the next one for that counter.

use super::OBJECTS;
use super::client::Client;

/// Increments a counter, and returns its value followed by `ARGV[2]` bytes of padding.
const SCRIPT: &str = "return(server.call('INCRBY',KEYS[1],ARGV[1])..string.rep('x',ARGV[2]))";

/// Commands without keys that a transaction may contain. A cluster allows only the first two.
const KEYLESS: [&str; 6] = [
    "TIME",
    "PING",
    "CLIENT SETNAME name",
    "DBSIZE",
    "INFO keyspace",
    "PUBSUB NUMPAT",
];

#[derive(Clone)]
struct Counter {
    key: String,
    value: u64,
}

impl Counter {
    /// Returns the reply to `GET`.
    fn shown(&self) -> String {
        match self.value {
            0 => "(nil)".into(),
            value => value.to_string(),
        }
    }

    fn get(&self) -> Step {
        (format!("GET {}", self.key), Some(self.shown()))
    }

    fn add(&mut self, amount: u64) -> Step {
        self.value += amount;
        (format!("INCRBY {} {amount}", self.key), Some(self.shown()))
    }
}

/// A command, and its reply if that is known.
type Step = (String, Option<String>);

/// Sends pipelines until the run is over.
pub async fn write(mut client: Client) {
    let run = client.run.clone();
    // After an excused failure, the client continues with new counters. These are the earlier ones
    // before and after the failed pipeline.
    let mut abandoned: Vec<(Counter, Counter)> = Vec::new();
    let mut counters = new_counters(&client, 0);
    while !run.is_over.get() && !run.has_failed() {
        run.think(&mut client.rng).await;
        if !client.connect().await {
            continue;
        }
        let before = counters.clone();
        let outcome = match client.rng.chance(0.1) {
            true => watch(&mut client, &mut counters).await,
            false => pipeline(&mut client, &mut counters).await,
        };
        if outcome.is_none() {
            abandoned.extend(before.into_iter().zip(counters));
            counters = new_counters(&client, abandoned.len());
        }
    }
    abandoned.extend(counters.iter().map(|it| (it.clone(), it.clone())));
    let lines: Vec<String> = abandoned.iter().map(|(it, _)| it.get().0).collect();
    while !run.has_failed() {
        let Some(values) = client.call(&lines).await else {
            continue;
        };
        for ((low, high), value) in abandoned.iter().zip(values) {
            let expected = low.value..=high.value;
            if !expected.contains(&value.parse().unwrap_or(0)) {
                client.problem(&format!("{} ends at {value}, not in {expected:?}", low.key));
            }
        }
        return;
    }
}

fn new_counters(client: &Client, generation: usize) -> Vec<Counter> {
    let key = |object| format!("{{o{object}}}c{}.{generation}", client.number);
    (0..OBJECTS)
        .map(|object| Counter {
            key: key(object),
            value: 0,
        })
        .collect()
}

/// Sends the commands and checks their replies.
pub async fn call(client: &mut Client, steps: Vec<Step>) -> Option<Vec<String>> {
    let lines: Vec<String> = steps.iter().map(|(line, _)| line.clone()).collect();
    let run = client.run.clone();
    run.pending_us
        .borrow_mut()
        .insert(client.number, run.world.now_us());
    let replies = client.call(&lines).await;
    run.pending_us.borrow_mut().remove(&client.number);
    let replies = replies?;
    for ((line, expected), reply) in steps.into_iter().zip(&replies) {
        if let Some(expected) = expected.filter(|it| it != reply) {
            client.problem(&format!("{line} returned {reply:.60}, not {expected:.60}"));
            return None;
        }
    }
    Some(replies)
}

async fn pipeline(client: &mut Client, counters: &mut [Counter]) -> Option<()> {
    let (mut steps, mut jobs) = (Vec::new(), Vec::new());
    for _ in 0..*client.rng.pick(&[1, 1, 3, 8]) {
        let amount = client.rng.range(1, 1000);
        let counter = &mut counters[client.rng.index(OBJECTS as usize)];
        let key = counter.key.clone();
        match client.rng.below(15) {
            0 | 1 => steps.push(counter.get()),
            2 => steps.extend(transaction(vec![
                counter.get(),
                counter.add(amount),
                counter.add(1),
            ])),
            3 => {
                let padding = if client.rng.chance(0.05) { 5000 } else { 0 };
                counter.value += amount;
                let reply = counter.shown() + &"x".repeat(padding);
                steps.push((
                    format!("EVAL {SCRIPT} 1 {key} {amount} {padding}"),
                    Some(reply),
                ));
            }
            4 => steps.push((format!("ECHO {amount}"), Some(amount.to_string()))),
            // This write has no effect, so the log cannot reproduce its reply.
            5 if counter.value > 0 => {
                steps.push((format!("SET {key} 0 NX GET"), Some(counter.shown())))
            }
            6 if client.may_span_slots() => {
                let keys: Vec<&str> = counters.iter().map(|it| it.key.as_str()).collect();
                let values: Vec<String> = counters.iter().map(Counter::shown).collect();
                steps.push((format!("MGET {}", keys.join(" ")), Some(values.join(" "))));
            }
            7 => {
                let publish = ("PUBLISH news 1".into(), Some("0".into()));
                steps.extend(transaction(vec![counter.add(amount), publish]));
            }
            8 | 9 => {
                let (job, line) = client.run.queues.new_job(&mut client.rng);
                jobs.push(job);
                steps.push((line, None));
            }
            10 => {
                let count = if client.run.world.plan.is_server() {
                    KEYLESS.len()
                } else {
                    2
                };
                let keyless = (KEYLESS[client.rng.index(count)].into(), None);
                steps.extend(transaction(vec![counter.add(amount), keyless]));
            }
            _ => steps.push(counter.add(amount)),
        }
    }
    call(client, steps).await?;
    client.run.queues.acknowledge(&jobs);
    Some(())
}

fn transaction(steps: Vec<Step>) -> Vec<Step> {
    let (lines, replies): (Vec<_>, Vec<_>) = steps.into_iter().unzip();
    let replies: Option<Vec<String>> = replies.into_iter().collect();
    let mut all = vec![("MULTI".into(), Some("OK".into()))];
    all.extend(lines.into_iter().map(|line| (line, Some("QUEUED".into()))));
    all.push(("EXEC".into(), replies.map(|it| it.join(" "))));
    all
}

/// Increments a counter under `WATCH`. A fault may abort the transaction, which then has no effect.
async fn watch(client: &mut Client, counters: &mut [Counter]) -> Option<()> {
    let counter = &mut counters[client.rng.index(OBJECTS as usize)];
    let watch = (format!("WATCH {}", counter.key), Some("OK".into()));
    call(client, vec![watch, counter.get()]).await?;
    let (line, _) = counter.add(1);
    let reply = call(client, transaction(vec![(line, None)])).await?.pop()?;
    if reply == "(nil)" {
        counter.value -= 1;
    } else if reply != counter.shown() {
        client.problem(&format!("EXEC returned {reply:.60}, not {}", counter.value));
    }
    Some(())
}
