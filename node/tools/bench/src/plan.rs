//! The description of a run: its target, connections, commands and duration.

use std::sync::Arc;
use std::time::Duration;

use crate::Failure;
use crate::named::{Named, Preparation};
use crate::net::Target;
use crate::random::Distribution;
use crate::sizes::Sizes;
use crate::template::{self, PlaceholderParams, Template};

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
#[derive(Clone, Debug, PartialEq)]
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
    pub prepare: Option<Preparation>,
}

/// The workload: a mix of commands and the parameters for their placeholders.
#[derive(Clone, Debug)]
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
        }
    }
}

impl Work {
    /// Adds a built-in command.
    ///
    /// # Errors
    /// Fails if there is no built-in command with this name.
    pub fn add_named(&mut self, name: &str, weight: u64, cluster: bool) -> Result<(), String> {
        let named = Named::find(name).ok_or_else(|| {
            let names: Vec<&str> = crate::named::NAMED.iter().map(|n| n.name).collect();
            format!(
                "unknown command name `{name}`; use one of {}, or any command line",
                names.join(", ")
            )
        })?;
        let mut line = named.line(&self.prefix, cluster);
        if named.name == "set" && self.ttl.is_some() {
            line.push_str(" EX __ttl__");
        }
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        self.commands.push(Command {
            name: named.name.to_uppercase(),
            key: (words.len() > 1 && named.name != "scan").then_some(1),
            words,
            weight,
            prepare: named.preparation(cluster),
        });
        Ok(())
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
            prepare: None,
        });
        Ok(())
    }

    fn meaning(&self) -> PlaceholderParams {
        PlaceholderParams {
            data: self.data.clone(),
            ttl: self.ttl.clone().unwrap_or_else(|| Sizes::fixed(3600)),
            keys: self.keys,
        }
    }

    /// Returns the workloads that preload the data for the mix, each with its number of keys.
    pub fn preparations(&self) -> Vec<(Work, u64)> {
        let mut seen: Vec<Preparation> = Vec::new();
        for command in &self.commands {
            if let Some(prepare) = command.prepare
                && !seen.contains(&prepare)
            {
                seen.push(prepare);
            }
        }
        seen.iter()
            .map(|prepare| {
                let mut line = prepare.line(&self.prefix);
                if line.starts_with("SET ") && self.ttl.is_some() {
                    line.push_str(" EX __ttl__");
                }
                self.filling(
                    line.split(' ').map(str::to_owned).collect(),
                    prepare.divisor,
                )
            })
            .collect()
    }

    /// Returns a workload that runs `words` once per key, and the number of keys.
    pub fn filling(&self, words: Vec<String>, divisor: u64) -> (Work, u64) {
        let count = self.keys.div_ceil(divisor).max(1);
        let command = Command {
            name: words.first().cloned().unwrap_or_default(),
            key: Some(1),
            words,
            weight: 1,
            prepare: None,
        };
        let work = Work {
            commands: vec![command],
            keys: count,
            distribution: Distribution::Sequential,
            ..self.clone()
        };
        (work, count)
    }
}

/// One run against one server.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The server, or any node of the cluster.
    pub target: Target,
    /// Whether to use cluster mode, which routes each command to the node that owns its slot.
    pub cluster: bool,
    pub load: Load,
    pub work: Work,
}

/// The compiled workload, from which all threads generate commands.
#[derive(Debug)]
pub(crate) struct Ready {
    pub templates: Vec<Template>,
    /// The cumulative weights of the templates.
    pub weights: Vec<u64>,
    pub meaning: PlaceholderParams,
    pub pool: Arc<[u8]>,
}

impl Plan {
    pub(crate) fn ready(&self) -> Result<Ready, Failure> {
        let meaning = self.work.meaning();
        let mut longest = meaning.data.max();
        let mut templates = Vec::new();
        let mut weights = Vec::new();
        let mut sum = 0_u64;
        for command in &self.work.commands {
            let key = command.key.filter(|_| self.cluster);
            let template = Template::new(&command.words, key, &meaning).map_err(Failure::new)?;
            longest = longest.max(template.longest_data());
            templates.push(template);
            sum += command.weight;
            weights.push(sum);
        }
        if sum == 0 {
            return Err(Failure::new("there is no command to send"));
        }
        Ok(Ready {
            templates,
            weights,
            pool: template::pool(longest, self.load.seed),
            meaning,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_named_command_compiles() {
        for cluster in [false, true] {
            let mut work = Work {
                ttl: Some(Sizes::fixed(5)),
                ..Work::default()
            };
            for named in crate::named::NAMED {
                work.add_named(named.name, 1, cluster).expect("a name");
            }
            let preparations = work.preparations();
            assert_eq!(preparations.len(), if cluster { 6 } else { 5 });
            let plan = Plan {
                target: Target::plain(crate::net::Address::Tcp("h".into(), 1)),
                cluster,
                load: Load::default(),
                work,
            };
            assert_eq!(
                plan.ready().expect("all").templates.len(),
                crate::named::NAMED.len()
            );
            for (work, count) in preparations {
                assert!(count == 100_000 || count == 10_000);
                let plan = Plan {
                    work,
                    ..plan.clone()
                };
                plan.ready().expect("a preparation");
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
