//! Commands with arguments for tests, drawn from what the commands' rows say of them: a new command
//! is called by itself.

use holdfast_engine::docs::{Arg, ArgKind, arguments};
use holdfast_engine::{Command, CommandSpec, Engine, Flags, Group, Rng};
// Their commands are among those of the engine.
use {holdfast_example_type as _, holdfast_modules as _};

/// Keys for all commands. Few, so that they meet each other's values.
const KEYS: &[&str] = &["{t}a", "{t}b", "{t}c", "{t}d"];
const INTEGERS: &[&str] = &[
    "0", "1", "2", "3", "5", "10", "100", "1000", "-1", "-2", "-5",
];
const DOUBLES: &[&str] = &["0", "1", "2", "0.5", "5.5", "-0.25", "1e3", "inf", "-inf"];
/// Seconds and milliseconds. The clock of a test's node begins at a thousand seconds.
const TIMES: &[&str] = &[
    "1000500", "1010000", "1100000", "2000000", "1001", "1100", "2000", "5",
];
const PATTERNS: &[&str] = &["*", "{t}*", "{t}*->a", "#", "nosort", "?", "[a-", "\\"];
const IDS: &[&str] = &["0", "1-1", "2-1", "3", "2-*", "$", "+", "-"];
/// Documents and paths into them.
const JSON: &[&str] = &[
    "1",
    "-2.5",
    "true",
    "null",
    "\"b\"",
    "[1,\"b\",[]]",
    "{\"a\":[0,{\"a\":\"b\"}],\"b\":1}",
];
const PATHS: &[&str] = &[
    ".", "$", ".a", "$.a", "$.b", "$[0]", "$.a[-1]", "$..a", "$.*",
];
/// Two floats each, of which the last ones have squares that are too large or too small.
const VECTORS: &[&str] = &[
    "\0\0\0?\0\0\0@",
    "\0\0@@\0\0\0\0",
    "\0\0\0\0\0\0\0\0",
    "abcdefgh",
    "\x01\0\0\0\x02\0\0\0",
];
/// Filters of vector sets.
const EXPRESSIONS: &[&str] = &[".b == 1", "0 in .a or not .b", ".b ** 2 in [1, 'b']", "1"];
const TEXTS: &[&str] = &[
    "a", "b", "c", "abc", "0", "1", "7", "-1", "5.5", "(1", "[a", "(b", "-", "+",
];
/// What is easily read in a wrong way.
const EXTREMES: &[&str] = &[
    "0",
    "-0",
    "-1",
    "+1",
    "01",
    "9223372036854775807",
    "9223372036854775806",
    "-9223372036854775807",
    "-9223372036854775808",
    "9223372036854775808",
    "18446744073709551615",
    "18446744073709551615-18446744073709551615",
    "0-0",
    "4294967296",
    "1e308",
    "nan",
    "+inf",
    "",
    " ",
    "(",
    "[",
];

/// A command, or a subcommand.
struct Callable {
    /// A container's name comes first.
    name: Vec<&'static str>,
    arity: i16,
    family: Family,
    writes: bool,
    args: Vec<Arg>,
}

/// Commands that have keys in common: their group, and what a module calls them.
type Family = (Group, &'static str);

fn family(spec: &CommandSpec) -> Family {
    (spec.group, spec.module_category.unwrap_or_default())
}

/// All commands, and what they are called with for the time being.
pub struct Calls {
    all: Vec<Callable>,
    /// The words of all their options.
    options: Vec<String>,
    /// Most commands are of this one for a while. So they find what others have left.
    family: Family,
    /// Entries that streams may have.
    ids: Vec<Vec<u8>>,
}

fn one_of(rng: &mut Rng, words: &[&str]) -> Vec<u8> {
    words[rng.index(words.len())].as_bytes().to_vec()
}

/// An option's word, as clients write it. Rows have what does not look like a word in quotes.
fn spelled(rng: &mut Rng, word: &str) -> Vec<u8> {
    let word = word.trim_matches('"');
    match rng.below(4) {
        0 => word.to_ascii_lowercase().into_bytes(),
        _ => word.as_bytes().to_vec(),
    }
}

fn note_options(args: &[Arg], options: &mut Vec<String>) {
    for arg in args {
        options.extend(arg.token.clone());
        if let ArgKind::OneOf(parts) | ArgKind::Block(parts) = &arg.kind {
            note_options(parts, options);
        }
    }
}

impl Calls {
    pub fn new() -> Calls {
        let mut calls = Calls {
            all: Vec::new(),
            options: Vec::new(),
            family: (Group::String, ""),
            ids: Vec::new(),
        };
        for command in Engine::commands() {
            calls.add(&[], command);
        }
        calls.options.sort_unstable();
        calls.options.dedup();
        calls
    }

    fn add(&mut self, container: &[&'static str], command: &Command) {
        let spec = &command.spec;
        let args = arguments(spec.args).expect(spec.args);
        note_options(&args, &mut self.options);
        let mut name = container.to_vec();
        name.push(spec.name);
        for subcommand in command.subcommands {
            self.add(&name, subcommand);
        }
        self.all.push(Callable {
            name,
            arity: spec.arity,
            family: family(spec),
            writes: spec.flags.has(Flags::WRITE),
            args,
        });
    }

    /// Notes an entry of a stream, for commands that name entries.
    pub fn note_id(&mut self, id: &[u8]) {
        self.ids.truncate(5);
        self.ids.insert(0, id.to_vec());
    }

    /// From now on most commands are such as this one.
    #[allow(dead_code, reason = "not all who include this file need it")]
    pub fn turn_to(&mut self, spec: &CommandSpec) {
        self.family = family(spec);
    }

    /// A command with its arguments, as its row describes them or nearly so.
    pub fn draw(&mut self, rng: &mut Rng) -> Vec<Vec<u8>> {
        if rng.below(300) == 0 {
            self.family = self.all[rng.index(self.all.len())].family;
        }
        let call = self.pick(rng);
        let mut line: Vec<Vec<u8>> = call.name.iter().map(|w| w.as_bytes().to_vec()).collect();
        let named = line.len();
        if rng.below(6) == 0 {
            // Any words. First a key, as most commands have it, so that many get past the checks.
            let least = usize::from(call.arity.unsigned_abs()).saturating_sub(named);
            let count = match rng.below(20) {
                0 => rng.index(6),
                _ if call.arity > 0 => least,
                _ => least + rng.index(7),
            };
            for i in 0..count {
                line.push(match i {
                    0 => self.key(rng),
                    _ => self.word(rng),
                });
            }
            return line;
        }
        self.say(rng, &call.args, &mut line);
        let at = named + rng.index(line.len() + 1 - named);
        match rng.below(20) {
            0 => line.insert(at, self.word(rng)),
            1 if at < line.len() => line[at] = self.word(rng),
            2 if at < line.len() => drop(line.remove(at)),
            _ => {}
        }
        line
    }

    fn pick(&self, rng: &mut Rng) -> &Callable {
        loop {
            let found = &self.all[rng.index(self.all.len())];
            let one_in = match found.name[..] {
                // They leave nothing, or take long.
                ["flushall" | "flushdb" | "pfselftest"] => 30,
                _ if found.writes => 1,
                _ => 3,
            };
            let is_apt = found.family == self.family || rng.below(12) == 0;
            if is_apt && rng.below(one_in) == 0 {
                return found;
            }
        }
    }

    pub fn word(&self, rng: &mut Rng) -> Vec<u8> {
        match rng.below(24) {
            0 => (0..rng.below(40)).map(|_| rng.below(256) as u8).collect(),
            1 => vec![b'y'; rng.index(300)],
            2..8 => self.option(rng),
            8..12 => one_of(rng, EXTREMES),
            12..17 => self.key(rng),
            _ => one_of(rng, TEXTS),
        }
    }

    fn option(&self, rng: &mut Rng) -> Vec<u8> {
        let word = &self.options[rng.index(self.options.len())];
        spelled(rng, word)
    }

    fn key(&self, rng: &mut Rng) -> Vec<u8> {
        match rng.below(3) {
            0 => one_of(rng, KEYS),
            // Mostly of a type that these commands are for.
            _ => {
                let (group, module) = self.family;
                format!("{{t}}{}{module}{}", group as u8, rng.below(3)).into_bytes()
            }
        }
    }

    /// Adds what the arguments may be.
    fn say(&self, rng: &mut Rng, args: &[Arg], line: &mut Vec<Vec<u8>>) {
        let mut args: Vec<&Arg> = args.iter().collect();
        for i in 1..args.len() {
            // Options come in any order.
            if args[i - 1].optional && args[i].optional && rng.below(2) == 0 {
                args.swap(i - 1, i);
            }
        }
        // How many there are of what may be several, and where that has to be said (`numkeys`).
        let (mut count, mut said_at): (usize, Option<usize>) = (1 + rng.index(4), None);
        for arg in args {
            let times: usize = match rng.below(20) {
                _ if !arg.optional => 1,
                0 => 2,
                1..8 => 1,
                _ => 0,
            };
            if rng.below(20) == 0 {
                count = 1 + rng.index(4);
            }
            let several = if arg.multiple { count } else { 1 };
            for i in 0..times * several {
                if let Some(word) = &arg.token
                    && (i.is_multiple_of(several) || arg.multiple_token)
                {
                    line.push(spelled(rng, word));
                }
                match &arg.kind {
                    ArgKind::Token => {}
                    ArgKind::OneOf(parts) => {
                        let part = &parts[rng.index(parts.len())];
                        self.say(rng, std::slice::from_ref(part), line);
                    }
                    ArgKind::Block(parts) => self.say(rng, parts, line),
                    ArgKind::Value(kind) => line.push(self.value(rng, &arg.name, kind)),
                }
            }
            if times == 0 {
                continue;
            }
            if arg.multiple
                && let Some(at) = said_at.take()
                && rng.below(20) > 0
            {
                line[at] = count.to_string().into_bytes();
            }
            if arg.name.starts_with("num") {
                said_at = Some(line.len() - 1);
            }
        }
    }

    fn value(&self, rng: &mut Rng, name: &str, kind: &str) -> Vec<u8> {
        match rng.below(20) {
            0 => return self.option(rng),
            1 => return one_of(rng, EXTREMES),
            2 => return self.word(rng),
            _ => {}
        }
        let words: &[&str] = match (kind, name) {
            ("key", _) => return self.key(rng),
            ("pattern", _) => PATTERNS,
            ("double", _) => DOUBLES,
            ("integer", _) if !name.starts_with("unix-time") => INTEGERS,
            ("integer" | "unix-time", _) => TIMES,
            (_, "id" | "lastid" | "last-id" | "max-deleted-id" | "threshold") => {
                match rng.below(3) {
                    0 if !self.ids.is_empty() => {
                        return self.ids[rng.index(self.ids.len())].clone();
                    }
                    1 => &[">"],
                    _ => IDS,
                }
            }
            (_, "index" | "alias") if self.family.1 == "search" => &["i", "j"],
            (_, "query") => &["*", "a", "@a:b", "-@b:[0 5]", "@c:{a|b}", "ab* | %abc%"],
            (_, "group") => &["g", "h"],
            (_, "encoding") => &["u8", "i5", "u1", "i64", "u63"],
            (_, "serialized-value") => &["Sdump", "S7", "Ndump"],
            (_, "path") => PATHS,
            (_, "value") if self.family.1 == "json" => JSON,
            (_, "vector") if self.family.1 == "vectorset" => VECTORS,
            (_, "attributes") if self.family.1 == "vectorset" => JSON,
            (_, "expression") if self.family.1 == "vectorset" => EXPRESSIONS,
            (_, "aggregator" | "reducer") => &["avg", "twa", "max", "last", "std.s"],
            (_, "label" | "selected-label") => &["l", "m"],
            (_, "filter") => &["l=a", "l=(a,b)", "m!=", "l!=b", "m=a"],
            (_, "subcommand") => &["GETREG", "TODENSE", "DECODE", "ENCODING"],
            _ => TEXTS,
        };
        one_of(rng, words)
    }
}
