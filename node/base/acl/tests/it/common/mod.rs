//! The command table for ACL tests: the engine's commands plus the pub/sub commands.

use holdfast_acl::{Commands, Consequences, Refusal, Request, Row, User, Users};
use holdfast_engine::spec::Channels;
use holdfast_engine::{CommandSpec, Engine, Flags, Key, KeySpec};
// Linked because it adds an ACL category.
use holdfast_example_type as _;

/// The number of databases.
pub const DATABASES: u16 = 16;

pub struct Table(pub Vec<Known>);

pub struct Known {
    pub spec: &'static CommandSpec,
    pub full_name: String,
    pub subcommands: Vec<u16>,
    pub is_subcommand: bool,
}

const fn channels(name: &'static str, channels: Channels, keys: &'static [KeySpec]) -> CommandSpec {
    let fast = match channels {
        Channels::Published => Flags::FAST,
        _ => Flags::NONE,
    };
    CommandSpec {
        name,
        arity: -2,
        flags: Flags::PUBSUB.and(fast),
        keys,
        channels,
        ..CommandSpec::EMPTY
    }
}

/// Copies of the server's command specs, reduced to the fields that ACL checks use.
static PUBSUB: [CommandSpec; 5] = [
    channels("publish", Channels::Published, &[]),
    channels("subscribe", Channels::Subscribed, &[]),
    channels("psubscribe", Channels::Patterns, &[]),
    channels(
        "spublish",
        Channels::Published,
        &[KeySpec::range(Key::NOT_KEY, 1, 0, 1)],
    ),
    CommandSpec {
        name: "auth",
        arity: -2,
        flags: Flags::NO_AUTH.and(Flags::FAST),
        ..CommandSpec::EMPTY
    },
];

impl Table {
    pub fn new() -> Table {
        let mut all = Vec::new();
        for command in Engine::commands() {
            let first = all.len() as u16 + 1;
            let subs = command.subcommands;
            let name = command.spec.name;
            all.push(Known {
                spec: &command.spec,
                full_name: name.into(),
                subcommands: (first..first + subs.len() as u16).collect(),
                is_subcommand: false,
            });
            all.extend(subs.iter().map(|sub| Known {
                spec: &sub.spec,
                full_name: format!("{name}|{}", sub.spec.name),
                subcommands: Vec::new(),
                is_subcommand: true,
            }));
        }
        all.extend(PUBSUB.iter().map(|spec| Known {
            spec,
            full_name: spec.name.into(),
            subcommands: Vec::new(),
            is_subcommand: false,
        }));
        Table(all)
    }

    /// Builds the request for `command` issued in database `db` and passes it to `ask`.
    pub fn with_request<T>(
        &self,
        db: u16,
        command: &str,
        ask: impl FnOnce(&Request<'_>) -> T,
    ) -> T {
        let argv: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
        let sub = argv.get(1).and_then(|sub| {
            let sub = String::from_utf8_lossy(sub);
            self.id(format!("{}|{sub}", String::from_utf8_lossy(argv[0])).as_bytes())
        });
        let id = sub.or(self.id(argv[0])).expect("a command");
        let known = &self.0[usize::from(id)];
        ask(&Request {
            id,
            is_subcommand: known.is_subcommand,
            spec: known.spec,
            argv: &argv,
            db,
            databases: DATABASES,
        })
    }

    pub fn check(&self, user: &User, db: u16, command: &str) -> Result<(), Refusal> {
        self.with_request(db, command, |request| user.check(request))
    }
}

impl Commands for Table {
    fn id(&self, name: &[u8]) -> Option<u16> {
        let same = |k: &Known| k.full_name.as_bytes().eq_ignore_ascii_case(name);
        self.0.iter().position(same).map(|at| at as u16)
    }

    fn count(&self) -> usize {
        self.0.len()
    }

    fn row(&self, id: u16) -> Row<'_> {
        let known = &self.0[usize::from(id)];
        Row {
            full_name: &known.full_name,
            categories: known.spec.acl_categories(),
            subcommands: &known.subcommands,
            is_subcommand: known.is_subcommand,
        }
    }
}

/// Runs `ACL SETUSER u` with `rules`.
pub fn set(users: &mut Users, table: &Table, rules: &str) -> Result<Consequences, String> {
    let words: Vec<&[u8]> = rules.split(' ').map(str::as_bytes).collect();
    let set = users.set(table, b"u", &words);
    set.map_err(|error| String::from_utf8(error).expect("text"))
}

/// Returns the rules of user `u`.
pub fn shown(users: &Users) -> String {
    let (_, user) = users.find(b"u").expect("the user");
    String::from_utf8(user.describe()).expect("text")
}
