//! Commands that manage index aliases.

use holdfast_engine::{Call, CmdError, CmdResult, Command, DONE, Engine};

use super::indexes::require_index;
use crate::definitions::{self, Definitions, Name};
use crate::rows::{CREATE, UNDO, row};

/// What to do if an alias to be added already exists, or one to be deleted does not.
#[derive(Clone, Copy, PartialEq)]
enum Conflict {
    Fail,
    Ignore,
    Replace,
}

fn add(engine: &mut Engine, call: &mut Call<'_>, conflict: Conflict) -> CmdResult {
    let (alias, index) = (Name::alias(call.arg(1)), call.arg(2));
    let definitions = Definitions::of(engine, call.db);
    if !definitions.has(&Name::index(index)) {
        return Err(CmdError::Static(
            "Unknown index name (or name is an alias itself)",
        ));
    }
    for index in definitions.get(&alias).into_iter().chain([index]) {
        require_index(engine, call, index)?;
    }
    match conflict {
        Conflict::Fail if definitions.has(&alias) => {
            return Err(CmdError::Static("Alias already exists"));
        }
        Conflict::Ignore if definitions.has(&alias) => {}
        _ => definitions::define(engine, call, &alias, index),
    }
    call.reply_ok();
    DONE
}

fn delete(engine: &mut Engine, call: &mut Call<'_>, conflict: Conflict) -> CmdResult {
    let alias = Name::alias(call.arg(1));
    if let Some(index) = Definitions::of(engine, call.db).get(&alias) {
        require_index(engine, call, index)?;
        definitions::remove(engine, call, &alias);
    } else if conflict == Conflict::Fail {
        return Err(CmdError::Static("Alias does not exist"));
    }
    call.reply_ok();
    DONE
}

pub(crate) const COMMANDS: &[Command] = &[
    row(
        ("ft.aliasadd", 3),
        CREATE,
        "alias index",
        ("O(1)", "Gives an index a second name."),
        |engine, call| add(engine, call, Conflict::Fail),
    ),
    row(
        ("ft._aliasaddifnx", 3),
        CREATE,
        "alias index",
        ("O(1)", "Adds an alias unless it exists."),
        |engine, call| add(engine, call, Conflict::Ignore),
    ),
    row(
        ("ft.aliasupdate", 3),
        CREATE,
        "alias index",
        ("O(1)", "Adds an alias, or points it to another index."),
        |engine, call| add(engine, call, Conflict::Replace),
    ),
    row(
        ("ft.aliasdel", 2),
        UNDO,
        "alias",
        ("O(1)", "Removes an alias."),
        |engine, call| delete(engine, call, Conflict::Fail),
    ),
    row(
        ("ft._aliasdelifx", 2),
        UNDO,
        "alias",
        ("O(1)", "Removes an alias if it exists."),
        |engine, call| delete(engine, call, Conflict::Ignore),
    ),
];
