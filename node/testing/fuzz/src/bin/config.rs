//! Configuration files and ACL files. The server must read back what `CONFIG REWRITE` and
//! `ACL SAVE` write.
#![no_main]

mod harness;

use harness::{Parser, Seeds, texts, words};
use holdfast_acl::Users;
use holdfast_config::{Config, ConfigError, DIRECTIVES, Settings, plain_text, quote, split_args};
use holdfast_executor::commands::Table;

const PARSERS: &[Parser] = &[
    (file, file_seeds),
    (acl_file, || texts(USERS)),
    (acl_rules, rule_seeds),
];

const USERS: &[&str] = &[
    "user default on nopass sanitize-payload ~* &* +@all -@dangerous",
    "user a off >secret <secret %R~a* %W~b resetchannels &c -@all +config|get +select|1",
    "user b reset db=0,1 (~a +get) (allkeys allchannels alldbs allcommands -set)",
    "user d on ~a %RW~* resetchannels -@all (~b) resetchannels -@all)",
    "user c resetpass resetkeys resetdbs nocommands clearselectors",
];

/// The fuzzer must not choose files to open.
fn names_other_files(text: &str) -> bool {
    let words = text.lines().filter_map(|it| split_args(it.trim()));
    let names = ["include", "requirepass-file", "primaryauth-file"];
    words
        .flatten()
        .any(|it| names.contains(&&*it.to_ascii_lowercase()))
}

fn read(bytes: &[u8]) -> Result<Config, ConfigError> {
    let path = std::env::temp_dir().join(format!("holdfast-fuzz-{}.conf", std::process::id()));
    std::fs::write(&path, bytes).unwrap();
    let config = holdfast_executor::config::from_args(&[path.to_string_lossy()]);
    std::fs::remove_file(path).unwrap();
    config
}

fn file(data: &[u8]) {
    let text = plain_text(data).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    if names_other_files(&text) {
        return;
    }
    let Ok(config) = read(data) else { return };
    Settings::of(&config);
    let _ = config.rewritten(&text, false, &[]);
    let rewritten = config.rewritten("", false, &[]);
    let again = read(rewritten.as_bytes()).expect(&rewritten);
    // A rewrite makes `dir` absolute, omits a durable node's primary, and drops empty list items.
    let is_durable = config.get("durability") == "quorum";
    for name in DIRECTIVES.iter().map(|it| it.name) {
        if config.is_given(name) && name != "dir" && !(is_durable && name == "replicaof") {
            let [old, new] =
                [&config, &again].map(|it| it.get(name).split(' ').filter(|it| !it.is_empty()));
            assert!(old.eq(new), "{name} has changed in {rewritten}");
        }
    }
}

fn file_seeds() -> Seeds {
    let mut seeds = texts(&[
        "# comment\r\nsave 1 2\r\nmaxmemory 50%\r\nreplicaof a 1\r\nnotify-keyspace-events KEA\r\n",
        "durability quorum\ndurable-nodes a:1 b:2 [::1]:3\nwitness-nodes b:2\nmaxmemory 1gb\n",
        "cluster-enabled yes\nloadmodule redisbloom.so ERROR_RATE 0.1\nrename-command get x\n",
        USERS[1],
    ]);
    seeds.extend(
        DIRECTIVES
            .iter()
            .map(|it| format!("{} {}\n", it.name, quote(it.default)).into()),
    );
    seeds
}

fn load(file: &[u8]) -> Result<Users, String> {
    let mut users = Users::new(Table::shared(), false);
    let loaded = users.load(Table::shared(), "users.acl", file);
    loaded.map(|_| users).map_err(|it| it.0)
}

/// The words of the ACL file, without the key patterns that a later `~*` includes.
fn shown(users: &Users) -> Vec<String> {
    let text = users.to_file().escape_ascii().to_string();
    let mut words = Vec::<String>::new();
    for word in text.replace(" (", " ( ").split(' ') {
        while word == "~*" && words.pop_if(|it| it.starts_with(['~', '%'])).is_some() {}
        words.push(word.into());
    }
    words
}

fn check_saved(users: &Users) {
    assert_eq!(
        load(&users.to_file()).map(|it| shown(&it)),
        Ok(shown(users))
    );
}

fn acl_file(data: &[u8]) {
    if let Ok(users) = load(data) {
        check_saved(&users);
    }
}

/// The arguments of `ACL SETUSER`, which may contain whitespace.
fn acl_rules(data: &[u8]) {
    let mut users = Users::new(Table::shared(), false);
    if users.set(Table::shared(), b"a", &words(data, b';')).is_ok() {
        check_saved(&users);
    }
}

fn rule_seeds() -> Seeds {
    USERS
        .iter()
        .map(|it| words(it.as_bytes(), b' ')[2..].join(&b';'))
        .collect()
}
