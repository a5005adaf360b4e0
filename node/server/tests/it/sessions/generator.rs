//! Generates client sessions whose outcome does not depend on timing.
//!
//! Each session has its own keys and channel, so many can run at once. In a template, `K` stands
//! for a key, `Q` for a queue, `S` for a stream, `C` for the channel, `D` for a database and `V` for
//! a value.

/// In a cluster of two shards, these hash tags belong to the first and the second.
pub const TAGS: [&str; 2] = ["b", "a"];
/// The last characters of a session's keys.
pub const SUFFIXES: [&str; 5] = ["0", "1", "2", "q", "s"];
pub const DATABASES: usize = 3;
/// A user whose commands often fail.
pub const USER: &str = "user limited on >secret ~*[0qs] &* +@all -select";

/// All types share the keys, so many commands fail when they are executed.
const DATA: &str = "SET K V; SET K V GET; INCR K; INCR K; APPEND K V; GET K; GET K; MGET K K; \
    DEL K; RPUSH K V; HSET K f V; HGETALL K; ZINCRBY K 0.5 m; MOVE K D; \
    EVAL return(redis.call('incr',KEYS[1])) 1 K; \
    EVAL redis.call('select',ARGV[1])return(redis.call('incr',KEYS[1])) 1 K D; \
    EVAL redis.call('incr',KEYS[1])error('failed') 1 K; \
    EVAL_RO return{false,redis.pcall('get',KEYS[1])} 1 K";
const TIMEOUTS: &str = "BLPOP K K 0.001; BZPOPMIN K 0.001; XREAD BLOCK 1 STREAMS K $";
const KEYLESS: &str = "SELECT D; SELECT D; SELECT D; SELECT 99; PING; PING V; ECHO V";
const MESSAGES: &str = "PUBLISH C V; PUBLISH C V; \
    EVAL return(redis.call('publish',ARGV[1],ARGV[2])) 1 K C V";
const INVALID: &str = "GET; NOSUCH V; SELECT; WATCH; MULTI V; DISCARD V; RESET V";
/// Connection commands that do not affect other commands.
const NAMES: &str = "CLIENT SETNAME V; CLIENT GETNAME; ACL WHOAMI; HELLO";
/// Connection commands that affect the later commands of a transaction.
const MODES: &str = "HELLO 2; HELLO 3; HELLO 3; HELLO 4; AUTH limited secret; AUTH limited wrong; \
    AUTH default any; HELLO 3 AUTH default any; CLIENT NO-TOUCH on";
const EXECS: &str = "EXEC; EXEC; EXEC; EXEC; EXEC; EXEC; EXEC NX K; EXEC IFEQ K 1; EXEC V";

pub struct Random(pub u64);

impl Random {
    pub fn below(&mut self, limit: usize) -> usize {
        self.0 = (self.0.wrapping_mul(6364136223846793005)).wrapping_add(1);
        (self.0 >> 33) as usize % limit
    }

    pub fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }
}

#[derive(Clone, Default)]
pub struct Command {
    pub line: String,
    /// Whether `CLIENT REPLY` suppresses the reply.
    pub is_silent: bool,
    /// For `EXEC`, the step of its first `WATCH`.
    pub watch: Option<usize>,
    /// For `EXEC`, whether the transaction has a connection command that a forwarder cannot delay.
    pub is_unforwardable: bool,
}

#[derive(Clone)]
pub enum Step {
    Send(Command),
    /// Reads the replies to all commands so far.
    Wait,
    /// A second client runs a command in this database.
    Interfere(usize, String),
}

#[derive(Clone, Debug)]
pub enum Ending {
    /// Sends bytes that make the server close the connection.
    Provoke(String),
    /// Sends bytes that must have no effect, and closes the sending side.
    HalfClose(String),
    /// Sends commands and closes without reading. Any prefix of them may be executed.
    Abandon(Vec<String>),
}

#[derive(Clone)]
pub struct Session {
    pub id: u64,
    pub steps: Vec<Step>,
    pub ending: Ending,
}

pub fn key(id: u64, tag: &str, suffix: &str) -> String {
    format!("{{{tag}}}{id:x}:{suffix}")
}

pub fn channel(id: u64) -> String {
    format!("news:{id:x}")
}

/// Where a session will run.
#[derive(Clone, Copy)]
pub struct Context {
    pub is_cluster: bool,
    pub has_failover: bool,
    /// Whether the client's node or proxy runs the previous release.
    pub is_previous: bool,
}

pub fn generate(id: u64, context: Context) -> Session {
    let mut random = Random(id);
    let mut generator = Generator {
        id,
        context,
        depth: [1, 4, 12, 1000][random.below(4)],
        tag: TAGS[random.below(2)],
        random,
        steps: Vec::new(),
        is_silent: false,
        watch: None,
    };
    for _ in 0..=generator.random.below(20) {
        generator.action();
    }
    Session {
        id,
        ending: generator.ending(),
        steps: generator.steps,
    }
}

struct Generator {
    id: u64,
    context: Context,
    random: Random,
    /// The mean number of commands in a pipeline.
    depth: usize,
    steps: Vec<Step>,
    tag: &'static str,
    is_silent: bool,
    /// The step since which keys are watched.
    watch: Option<usize>,
}

impl Generator {
    /// Fills in one of the `templates`.
    fn line(&mut self, templates: &str) -> String {
        let templates = Vec::from_iter(templates.split("; "));
        let template = templates[self.random.below(templates.len())];
        let words = template.split(' ').map(|word| match word {
            "K" => key(self.id, self.tag, SUFFIXES[self.random.below(3)]),
            "Q" | "S" => key(self.id, self.tag, &word.to_lowercase()),
            "C" => channel(self.id),
            "D" => self.random.below(DATABASES).to_string(),
            "V" => self.random.below(1000).to_string(),
            word => word.to_owned(),
        });
        Vec::from_iter(words).join(" ")
    }

    fn command(&mut self, templates: &str) -> Command {
        Command {
            line: self.line(templates),
            is_silent: self.is_silent,
            ..Command::default()
        }
    }

    fn push(&mut self, command: Command) {
        self.steps.push(Step::Send(command));
        if self.random.one_in(self.depth) {
            self.steps.push(Step::Wait);
        }
    }

    fn send(&mut self, templates: &str) {
        let command = self.command(templates);
        self.push(command);
    }

    /// In a cluster, a forwarder of release 1.0 loses its watches at an `EXEC` without `MULTI`,
    /// misroutes transactions with `SPUBLISH`, and refuses those with connection commands.
    fn has_known_faults(&self) -> bool {
        self.context.is_previous && self.context.is_cluster
    }

    /// Returns templates that every route supports both inside and outside a transaction.
    fn ordinary(&mut self) -> &'static str {
        match self.random.below(20) {
            0 => INVALID,
            1 => TIMEOUTS,
            2 if !self.has_known_faults() => "SPUBLISH K V",
            3..6 => MESSAGES,
            6..11 => KEYLESS,
            _ => DATA,
        }
    }

    fn send_ordinary(&mut self) {
        let templates = self.ordinary();
        self.send(templates);
    }

    fn action(&mut self) {
        // In a cluster, a client that watches keys is limited to their slot.
        if self.watch.is_none() && self.random.one_in(3) {
            self.tag = TAGS[self.random.below(2)];
        }
        match self.random.below(28) {
            0..6 => self.transaction(),
            6..9 => {
                self.watch.get_or_insert(self.steps.len());
                self.send("WATCH K; WATCH K K");
            }
            9 | 10 => {
                self.enable_replies();
                self.interfere();
            }
            11 => {
                self.watch = None;
                self.send("UNWATCH");
            }
            12 => self.reset(),
            13 if !self.is_silent => {
                self.is_silent = true;
                self.send("CLIENT REPLY OFF");
            }
            14 if !self.is_silent => {
                self.is_silent = true;
                self.send("CLIENT REPLY SKIP");
                self.send_ordinary();
                self.is_silent = false;
                self.send_ordinary();
            }
            13 | 14 => self.enable_replies(),
            15 => self.block(),
            16 => {
                self.enable_replies();
                self.send("SUBSCRIBE quiet");
                self.send_ordinary();
                self.send("UNSUBSCRIBE quiet");
            }
            17 if !self.has_known_faults() => self.send("EXEC; DISCARD"),
            18 => self.send(NAMES),
            19 | 20 => self.send(MODES),
            21 => self.send("CLIENT INFO"),
            _ => (0..=self.random.below(4)).for_each(|_| self.send_ordinary()),
        }
    }

    fn enable_replies(&mut self) {
        if std::mem::take(&mut self.is_silent) {
            self.send("CLIENT REPLY ON");
        }
    }

    fn reset(&mut self) {
        (self.is_silent, self.watch) = (false, None);
        self.send("RESET");
    }

    fn interfere(&mut self) {
        let line = self.line("SET K V; SET K V; DEL K");
        let db = self.random.below(2) * self.random.below(DATABASES);
        self.steps.extend([Step::Wait, Step::Interfere(db, line)]);
    }

    fn transaction(&mut self) {
        // Only the reply shows whether a failover has aborted the transaction.
        if self.context.has_failover && self.watch.is_some() {
            self.enable_replies();
        }
        self.send("MULTI");
        let (mut has_mode, mut is_unforwardable) = (false, false);
        for _ in 0..self.random.below(6) {
            let templates = match self.random.below(24) {
                0 | 1 if self.has_known_faults() => DATA,
                0 if !self.is_silent => NAMES,
                1 if !self.is_silent => MODES,
                2 => "UNWATCH; UNWATCH; MULTI; WATCH K",
                _ => self.ordinary(),
            };
            has_mode |= templates == MODES;
            is_unforwardable |= has_mode && ![NAMES, MODES].contains(&templates);
            self.send(templates);
        }
        if self.watch.is_some() && !self.is_silent && self.random.one_in(4) {
            self.interfere();
        }
        let watch = self.watch.take();
        match self.random.below(12) {
            0 => self.send("DISCARD"),
            1 => self.reset(),
            _ => {
                let exec = self.command(EXECS);
                self.push(Command {
                    watch,
                    is_unforwardable,
                    ..exec
                });
            }
        }
    }

    /// Adds a pipeline that blocks until the second client writes.
    fn block(&mut self) {
        let (read, write) = match self.random.one_in(3) {
            true => ("XREAD COUNT 1 BLOCK 0 STREAMS S 0", "XADD S 1-* f V"),
            false => ("BLPOP Q 0; BLMOVE Q K LEFT RIGHT 0", "RPUSH Q V"),
        };
        if self.random.one_in(2) {
            self.steps.push(Step::Wait);
        }
        for templates in [read, self.ordinary(), self.ordinary()] {
            let command = self.command(templates);
            self.steps.push(Step::Send(command));
        }
        // The generator does not know the session's database.
        for db in 0..DATABASES {
            let line = self.line(write);
            self.steps.push(Step::Interfere(db, line));
        }
    }

    fn ending(&mut self) -> Ending {
        // These show the final state, both at the forwarder and at the primary.
        self.enable_replies();
        for templates in ["CLIENT INFO", "HGETALL K", "APPEND K V"] {
            self.send(templates);
        }
        if self.watch.is_some() {
            self.transaction();
        }
        let write = self.line("SET K unwanted");
        match self.random.below(6) {
            0 => Ending::Provoke(format!("QUIT\r\n{write}\r\n")),
            1 => Ending::Provoke(format!("*1\r\n:1\r\n{write}\r\n")),
            2 => {
                self.steps.push(Step::Wait);
                let all = [DATA, KEYLESS, "MULTI", DATA, KEYLESS, DATA, "EXEC", DATA];
                Ending::Abandon(all.map(|it| self.line(it)).into())
            }
            3 => {
                self.reset();
                self.steps.push(Step::Wait);
                Ending::HalfClose(format!("BLPOP {{{}}}empty 0\r\n{write}\r\n", self.tag))
            }
            _ => {
                // A blocked command would race with the close.
                self.steps.push(Step::Wait);
                let all = [DATA, KEYLESS, "MULTI", DATA, KEYLESS, "EXEC", DATA];
                for templates in &all[..=self.random.below(all.len())] {
                    self.send(templates);
                }
                Ending::HalfClose(write)
            }
        }
    }
}
