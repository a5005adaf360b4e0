//! The description of a run: its target, connections, commands and duration.

use std::sync::Arc;
use std::time::Duration;

use holdfast_client::Target;

use crate::named::{self, Preload};
pub use crate::random::Distribution;
use crate::sizes::Sizes;

/// How commands are paced.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Pace {
    /// Closed loop: each client sends its next batch once the previous one has been answered.
    Closed,
    /// Open loop: commands are due at a set rate whether or not the server keeps up. Latency is
    /// measured from the time a command was due.
    Open {
        /// Commands per second, across all clients.
        rate: f64,
        /// Whether arrivals follow a Poisson process instead of being evenly spaced.
        random: bool,
    },
}

/// The condition that ends a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// After this duration, not counting the warm-up.
    Time(Duration),
    /// After exactly this many commands.
    Requests(u64),
}

#[derive(Clone, Debug)]
pub struct Load {
    /// The number of active clients. In a cluster, each has a connection to every primary.
    pub clients: usize,
    /// The number of threads over which the clients are distributed.
    pub threads: usize,
    /// The number of commands that each client keeps in flight.
    pub pipeline: usize,
    pub pace: Pace,
    pub until: Until,
    /// The duration of unmeasured load before the measurement starts.
    pub warm_up: Duration,
    /// The number of additional connections that send nothing.
    pub idle: usize,
    /// Whether to reopen broken connections. If not, a broken connection fails the run.
    pub reconnect: bool,
    /// The seed for all random choices.
    pub seed: u64,
}

impl Default for Load {
    fn default() -> Self {
        Load {
            clients: 50,
            threads: 1,
            pipeline: 1,
            pace: Pace::Closed,
            until: Until::Time(Duration::from_secs(10)),
            warm_up: Duration::ZERO,
            idle: 0,
            reconnect: false,
            seed: 1,
        }
    }
}

/// One command of a mix.
#[derive(Clone, Default)]
pub struct Command {
    /// The name shown in reports.
    pub name: String,
    /// The command's arguments, which may contain placeholders.
    pub words: Vec<String>,
    /// The command's frequency relative to the others in the mix.
    pub weight: u64,
    /// The index of the argument that determines the command's slot.
    pub key: Option<usize>,
    /// The command that preloads the data this command operates on.
    preload: Option<Preload>,
}

/// Appends the request with the given sequence number, and returns how many commands it has.
pub type Encode = dyn Fn(&mut Vec<u8>, u64) -> usize + Send + Sync;

/// The workload: a mix of commands and the parameters for their placeholders.
#[derive(Clone)]
pub struct Work {
    pub commands: Vec<Command>,
    /// The key prefix for built-in commands.
    pub prefix: String,
    /// The number of distinct keys.
    pub keys: u64,
    /// The distribution from which keys are drawn.
    pub distribution: Distribution,
    /// The distribution of value sizes.
    pub data: Sizes,
    /// The TTL in seconds for `__ttl__`. If set, the built-in `SET` commands also use it.
    pub ttl: Option<Sizes>,
    /// Replaces the commands' templates, except in cluster mode. For binary arguments, and for
    /// requests of several commands, which are timed as one.
    pub encode: Option<Arc<Encode>>,
}

impl Default for Work {
    fn default() -> Self {
        Work {
            commands: Vec::new(),
            prefix: "key:".to_owned(),
            keys: 100_000,
            distribution: Distribution::Uniform,
            data: Sizes::fixed(64),
            ttl: None,
            encode: None,
        }
    }
}

impl Work {
    /// Adds a built-in command.
    ///
    /// # Errors
    /// Fails if there is no built-in command with this name.
    pub fn add_named(&mut self, name: &str, weight: u64, cluster: bool) -> Result<(), String> {
        let (line, preload) = named::find(name, cluster).ok_or_else(|| {
            let names = named::names().join(", ");
            format!("unknown command name `{name}`; use one of {names}, or any command line")
        })?;
        let (name, words) = (name.to_uppercase(), self.words(&line));
        self.commands.push(Command {
            key: (words.len() > 1 && name != "SCAN").then_some(1),
            name,
            words,
            weight,
            preload,
        });
        Ok(())
    }

    /// Applies the key prefix and the TTL to a built-in template, and splits it into arguments.
    fn words(&self, line: &str) -> Vec<String> {
        let mut line = line.replace("{p}", &self.prefix);
        if line.starts_with("SET ") && self.ttl.is_some() {
            line.push_str(" EX __ttl__");
        }
        line.split(' ').map(str::to_owned).collect()
    }

    /// Adds a custom command given as a list of arguments.
    ///
    /// # Errors
    /// Fails if `words` is empty.
    pub fn add_words(&mut self, words: Vec<String>, weight: u64) -> Result<(), String> {
        let name = words.first().ok_or("empty command")?.to_uppercase();
        // The key is the first argument with a key placeholder, or else the argument after the
        // command name.
        let numbered = words
            .iter()
            .position(|w| w.contains("__key") || w.contains("__rand_int__"));
        self.commands.push(Command {
            name,
            key: numbered.or((words.len() > 1).then_some(1)),
            words,
            weight,
            preload: None,
        });
        Ok(())
    }

    /// Returns the workloads that preload the data for the mix.
    pub(crate) fn preloads(&self) -> Vec<Work> {
        let (mut seen, mut works) = (Vec::new(), Vec::new());
        for preload in self.commands.iter().filter_map(|command| command.preload) {
            if !seen.contains(&preload) {
                seen.push(preload);
                let (line, divisor) = preload.expand();
                works.push(self.filling(self.words(&line), divisor));
            }
        }
        works
    }

    /// Returns a workload that runs `words` for each key in turn, with the key count divided by
    /// `divisor`.
    pub(crate) fn filling(&self, words: Vec<String>, divisor: u64) -> Work {
        let command = Command {
            key: Some(1),
            words,
            weight: 1,
            ..Command::default()
        };
        Work {
            commands: vec![command],
            keys: self.keys.div_ceil(divisor).max(1),
            distribution: Distribution::Sequential,
            ..self.clone()
        }
    }
}

/// One run against one server.
#[derive(Clone)]
pub struct Plan {
    /// The server, or any node of the cluster.
    pub target: Target,
    /// Whether to use cluster mode, which routes each command to the node that owns its slot.
    pub cluster: bool,
    pub load: Load,
    pub work: Work,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::template::{self, Mix};

    #[test]
    fn every_named_command_compiles() {
        for cluster in [false, true] {
            let mut work = Work {
                ttl: Some(Sizes::fixed(5)),
                ..Work::default()
            };
            for name in named::names() {
                work.add_named(&name, 1, cluster).expect("a name");
            }
            assert_eq!(work.commands[0].words, ["GET", "key:__key__"]);
            assert_eq!(work.commands[1].words[3..], ["EX", "__ttl__"]);
            let mix = Mix::new(&work, cluster, 1).expect("all");
            assert_eq!(mix.templates.len(), named::names().len());
            let preloads = work.preloads();
            assert_eq!(preloads.len(), if cluster { 6 } else { 5 });
            for work in preloads {
                assert!(work.keys == 100_000 || work.keys == 10_000);
                Mix::new(&work, cluster, 1).expect("a preload");
            }
        }
        let mut work = Work::default();
        assert!(work.add_named("nothing", 1, false).is_err());
        assert!(work.add_words(vec![], 1).is_err());
    }

    #[test]
    fn the_key_of_a_command_line_is_found() {
        let mut work = Work::default();
        let mut key = |line: &str| {
            let words = template::words(line).expect("words");
            work.add_words(words, 1).expect("a command");
            work.commands.last().and_then(|c| c.key)
        };
        assert_eq!(key("SET a:__key__ __data__"), Some(1));
        assert_eq!(key("EVAL script 1 a:__key__"), Some(3));
        assert_eq!(key("INCR counter"), Some(1));
        assert_eq!(key("PING"), None);
    }
}
