//! Observes the protocol steps of the nodes. Every statement that logs an event is a step.

use crate::rare_states;
use madsim::task::NodeId;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Mutex;
use tokio::sync::mpsc;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{EnvFilter, Targets};
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::prelude::*;

/// One occurrence of a step.
pub struct Step {
    pub node: NodeId,
    /// The module that has taken the step.
    pub module: &'static str,
    /// How often any node has taken it in this run.
    pub count: u64,
}

struct Seen {
    /// The count and the rare state of each step, by its place in the source.
    steps: BTreeMap<&'static str, (u64, Option<&'static str>)>,
    listeners: Vec<mpsc::UnboundedSender<Step>>,
}

static SEEN: Mutex<Seen> = Mutex::new(Seen {
    steps: BTreeMap::new(),
    listeners: Vec::new(),
});

struct Observer;

impl<S: Subscriber> Layer<S> for Observer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let seen = &mut *SEEN.lock().unwrap();
        let step = seen.steps.entry(event.metadata().name());
        let (count, _) = step.or_insert_with(|| {
            let mut text = String::new();
            event.record(&mut |_: &Field, value: &dyn Debug| text += &format!("{value:?}"));
            (0, rare_states::of_message(&text))
        });
        *count += 1;
        for listener in seen.listeners.iter().filter(|it| !it.is_closed()) {
            let _ = listener.send(Step {
                node: madsim::plugin::node(),
                module: event.metadata().target(),
                count: *count,
            });
        }
    }
}

/// Installs the process's subscriber, which also prints the events that `RUST_LOG` selects.
pub fn observe() {
    let steps = Targets::new().with_target("holdfast", Level::DEBUG);
    let registry = tracing_subscriber::registry();
    if std::env::var_os("RUST_LOG").is_none() {
        // Only a global filter disables the spans that madsim enters for every poll.
        return registry.with(Observer).with(steps).init();
    }
    let log = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .without_time()
        .with_filter(EnvFilter::from_default_env());
    registry.with(Observer.with_filter(steps)).with(log).init();
}

/// Returns the steps from now on.
pub fn listen() -> mpsc::UnboundedReceiver<Step> {
    let (listener, steps) = mpsc::unbounded_channel();
    SEEN.lock().unwrap().listeners.push(listener);
    steps
}

/// Returns the rare states that the run has reached, and how often.
pub fn reached() -> Vec<(&'static str, u64)> {
    let seen = SEEN.lock().unwrap();
    let steps = seen.steps.values();
    (steps.filter_map(|(count, state)| Some(((*state)?, *count)))).collect()
}
