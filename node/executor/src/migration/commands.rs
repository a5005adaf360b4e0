//! The `MIGRATE` command. It is validated here and executed by the control thread.

use crate::connection::ConnId;
use crate::core::current_keys::CurrentKeys;
use crate::executor::Executor;
use crate::migration::migrate_keys::Migrate;
use crate::rows::*;
use holdfast_engine::Key;
use holdfast_resp::write;

fn migrate(ex: &mut Executor, id: ConnId, argv: &[&[u8]]) {
    if let Err(error) = Migrate::parse(argv) {
        return ex.core.reply_error(id, &error);
    }
    let db = ex.core.conns[id].db;
    let mut keys = Vec::new();
    migrate_keys(argv, &mut |at, _| keys.push(argv[at]));
    if ex.core.is_executing_transaction() && !keys.iter().any(|key| ex.core.key_exists(db, key)) {
        return CurrentKeys::reply(ex, id, |core| write::simple(core.out(id), "NOKEY"));
    }
    if ex.core.is_executing_transaction() {
        return ex
            .core
            .reply_error(id, "ERR MIGRATE is not allowed inside a transaction");
    }
    if !ex.core.control.ensure(&ex.core.config) {
        return ex
            .core
            .reply_error(id, "ERR MIGRATE is not available in this context");
    }
    ex.core.defer(id, argv);
}

const MOVED: Key = Key::RW.and(Key::ACCESS).and(Key::DELETE);

/// Reports the key positions of `MIGRATE`: the single key argument, or the arguments after `KEYS`.
fn migrate_keys(argv: &[&[u8]], found: &mut dyn FnMut(usize, Key)) {
    let mut i = 6;
    while let Some(word) = argv.get(i) {
        let is = |text: &str| word.eq_ignore_ascii_case(text.as_bytes());
        i += match () {
            () if is("KEYS") => {
                // Giving both a key and `KEYS` is a syntax error, so no keys are reported in that
                // case.
                if argv[3].is_empty() {
                    (i + 1..argv.len()).for_each(|key| found(key, MOVED));
                }
                return;
            }
            () if is("AUTH") => 2,
            () if is("AUTH2") => 3,
            () => 1,
        };
    }
    found(3, MOVED);
}

fn migrate_secrets(argv: &[&[u8]]) -> Vec<usize> {
    let (mut secrets, mut at) = (Vec::new(), 6);
    while let Some(option) = argv.get(at).filter(|it| !it.eq_ignore_ascii_case(b"keys")) {
        if option.eq_ignore_ascii_case(b"auth") {
            secrets.push(at + 1);
            at += 1;
        } else if option.eq_ignore_ascii_case(b"auth2") {
            secrets.extend([at + 1, at + 2]);
            at += 2;
        }
        at += 1;
    }
    secrets
}

/// The command table entries for this module.
pub(crate) const COMMANDS: &[ServerCommand] =
    &Group::Generic.commands([Row::command("migrate", -6, migrate)
        .policy(Runs::Primary, AtProxy::Forward, Repeat::UnloggedWrite)
        .flags("write movablekeys")
        .acl("keyspace dangerous")
        .keys(&[
            key_at(3, "RW access delete"),
            keys_after("KEYS", -2, 0, "RW access delete incomplete"),
        ])
        .find_keys(migrate_keys)
        .secrets(migrate_secrets)
        .args(
            "host port:int (key:key | \"\"<empty-string>)<key-selector> destination-db:int \
             timeout:int [COPY@3.0.0] [REPLACE@3.0.0] [(AUTH=auth~password@4.0.7 | \
             AUTH2={username password}<auth2>@6.0.0)<authentication>] \
             [KEYS=keys:key#1~key...@3.0.6]",
        )
        .tips("nondeterministic_output")
        .docs("2.6.0", "O(N)")
        .summary("Moves keys to another server.")]);
