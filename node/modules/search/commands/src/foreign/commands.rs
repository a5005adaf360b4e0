//! Commands that only the primaries of other servers send, and `FT._EXPORT`, which describes the
//! definitions in commands that RediSearch accepts.

use holdfast_engine::rows::Row;
use holdfast_engine::{Call, CmdError, CmdResult, Command, DONE, Engine, Mode};
use holdfast_index::Schema;

use super::valkey;
use crate::commands::{aliases, indexes, words};
use crate::definitions::{self, Definitions, Name, schema_in, split_part};
use crate::rows::{Class, Role, SEARCH};

fn require_replication(call: &Call<'_>) -> Result<(), CmdError> {
    match call.mode {
        Mode::Apply => Ok(()),
        _ => Err(CmdError::Static(
            "ERR This command is accepted only from a primary or an append-only file",
        )),
    }
}

/// Executes `_FT.NAME`, which is how Redis 8 replicates `FT.NAME`.
fn without_underscore(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    require_replication(call)?;
    let name = call.arg(0).get(1..).unwrap_or_default();
    let tables = [indexes::COMMANDS, aliases::COMMANDS, words::COMMANDS];
    let mut all = tables.into_iter().flatten();
    let command = all.find(|it| name.eq_ignore_ascii_case(it.spec.name.as_bytes()));
    (command.ok_or(CmdError::SYNTAX)?.run)(engine, call)
}

/// Splits `{database}name`, which identifies an index outside of database 0.
fn split_id(id: &[u8]) -> Option<(u64, &[u8])> {
    let mut parts = id.strip_prefix(b"{")?.splitn(2, |byte| *byte == b'}');
    let db = str::from_utf8(parts.next()?).ok()?.parse().ok()?;
    Some((db, parts.next()?))
}

/// `FT.INTERNAL_UPDATE`, with which a valkey-search cluster creates, replaces or drops an index.
fn internal_update(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    require_replication(call)?;
    let (db, name) = split_id(call.arg(1)).unwrap_or((0, call.arg(1)));
    let db = u16::try_from(db)
        .ok()
        .filter(|db| usize::from(*db) < engine.databases_len());
    let db = db.ok_or(CmdError::Static("ERR DB index is out of range"))?;
    let body = valkey::body_in_entry(call.arg(2));
    let body = body.map_err(|reason| CmdError::text(format!("ERR {reason}")))?;
    if Definitions::of(engine, db).get(&Name::index(name)) != body.as_deref() {
        let selected = std::mem::replace(&mut call.db, db);
        indexes::remove(engine, call, name);
        if let Some(body) = body {
            definitions::define(engine, call, &Name::index(name), &body);
            indexes::start(engine, db, name, call.now_ms);
        }
        call.db = selected;
    }
    call.reply_ok();
    DONE
}

type Line = Vec<Vec<u8>>;

fn line(words: &[&[u8]]) -> Line {
    words.iter().map(|word| word.to_vec()).collect()
}

/// Appends the commands that create an index over existing keys on another server.
fn export_index(name: &[u8], mut schema: Schema, lines: &mut Vec<Line>) {
    (schema.max_memory, schema.skip_initial_scan) = (None, false);
    let mut lists = schema.to_lists();
    // Each `FT.ALTER` rescans the keys, so use it only if a field's name resembles an option.
    if Schema::parse(&lists.concat()) == Ok(schema) {
        lists = vec![lists.concat()];
    }
    for (at, list) in lists.into_iter().enumerate() {
        let start = match at {
            0 => line(&[b"FT.CREATE", name]),
            _ => line(&[b"FT.ALTER", name, b"SCHEMA", b"ADD"]),
        };
        lines.push([start, list].concat());
    }
}

/// Appends one command for each synonym group or dictionary among the sorted `entries`.
fn export_words<'a>(
    command: &[&[u8]],
    entries: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    lines: &mut Vec<Line>,
) {
    let entries: Vec<_> = entries.filter_map(|(name, _)| split_part(name)).collect();
    for group in entries.chunk_by(|a, b| a.0 == b.0) {
        let mut words = [command, &[group[0].0]].concat();
        words.extend(group.iter().map(|(_, word)| word));
        lines.push(line(&words));
    }
}

fn export(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    // A definition is parsed twice, and split into words.
    const COPIES: usize = 32;
    let (all, mut lines) = (Definitions::of(engine, call.db), Vec::new());
    definitions::check_transient(call, all.copied_bytes(2))?;
    for (name, body) in all.list(&Name::indexes()) {
        call.check_room(COPIES * body.len())?;
        let unreadable = CmdError::Static("ERR An index has an unreadable definition");
        export_index(name, schema_in(body).ok_or(unreadable)?, &mut lines);
        export_words(
            &[b"FT.SYNUPDATE", name],
            all.list(&Name::synonyms(name)),
            &mut lines,
        );
    }
    for (alias, index) in all.list(&Name::aliases()) {
        lines.push(line(&[b"FT.ALIASUPDATE", alias, index]));
    }
    export_words(
        &[b"FT.DICTADD"],
        all.list(&Name::dictionaries()),
        &mut lines,
    );
    call.reply_array(lines.len());
    for line in &lines {
        call.reply_array(line.len());
        line.iter().for_each(|word| call.reply_bulk(word));
    }
    DONE
}

const fn of_redis(name: &'static str, arity: i16, args: &'static str) -> Row {
    Row::write(name, arity, without_underscore)
        .module_data(&Role::Local)
        .acl("admin dangerous")
        .args(args)
        .docs("1.0.0", "O(1)")
        .summary("Applies a definition change from a Redis 8 primary.")
        .syscmd()
}

pub(crate) const COMMANDS: &[Command] = &SEARCH.commands([
    of_redis("_ft._createifnx", -5, indexes::CREATE_ARGS),
    of_redis("_ft._alterifnx", -4, indexes::ALTER_ARGS),
    of_redis("_ft._dropindexifx", -2, "index [DD]"),
    of_redis("_ft._dropifx", -2, "index [KEEPDOCS]"),
    of_redis("_ft._aliasaddifnx", 3, "alias index"),
    of_redis("_ft._aliasdelifx", 2, "alias"),
    of_redis("_ft.aliasupdate", 3, "alias index"),
    of_redis("_ft.synupdate", -4, "index synonym-group term..."),
    of_redis("_ft.dictadd", -3, "dictionary term..."),
    of_redis("_ft.dictdel", -3, "dictionary term..."),
    Row::write("ft.internal_update", 4, internal_update)
        .module_data(&Role::Local)
        .acl("admin dangerous")
        .args("index entry header")
        .docs("1.0.0", "O(1)")
        .summary("Applies a definition change from a valkey-search primary.")
        .syscmd(),
    Row::read("ft._export", 1, export)
        .module_data(&Role::FanOut(Class::Definitions))
        .acl("admin dangerous")
        .docs("1.0.0", "O(N)")
        .summary("Returns commands that recreate the database's search definitions.")
        .syscmd(),
]);
