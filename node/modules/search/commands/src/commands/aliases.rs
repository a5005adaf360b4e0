//! Commands that manage index aliases.

use holdfast_engine::rows::Row;
use holdfast_engine::{Call, CmdError, CmdResult, Command, DONE, Engine};

use super::UNKNOWN;
use super::indexes::require_index;
use crate::definitions::{self, Definitions, Name};
use crate::rows::{Class, READS_DOCUMENTS, Role, SEARCH};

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

fn list(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    let (definitions, index) = (Definitions::of(engine, call.db), call.arg(1));
    if !definitions.has(&Name::index(index)) {
        return Err(UNKNOWN);
    }
    let all = definitions.list(&Name::aliases());
    let own = call.collect(all.filter(|it| it.1 == index))?;
    call.reply_set(own.len());
    own.iter().for_each(|(alias, _)| call.reply_bulk(alias));
    DONE
}

pub(crate) const COMMANDS: &[Command] = &SEARCH.commands([
    Row::read("ft.aliaslist", 2, list)
        .module_data(&Role::FanOut(Class::Definitions))
        .args("index")
        .docs("8.10.0", "O(N)")
        .summary("Lists the aliases of an index."),
    Row::write("ft.aliasadd", 3, |e, c| add(e, c, Conflict::Fail))
        .flags("denyoom")
        .keys(READS_DOCUMENTS)
        .args("alias index")
        .docs("1.0.0", "O(1)")
        .summary("Gives an index a second name."),
    Row::write("ft._aliasaddifnx", 3, |e, c| add(e, c, Conflict::Ignore))
        .flags("denyoom")
        .keys(READS_DOCUMENTS)
        .args("alias index")
        .docs("1.0.0", "O(1)")
        .summary("Adds an alias unless it exists."),
    Row::write("ft.aliasupdate", 3, |e, c| add(e, c, Conflict::Replace))
        .flags("denyoom")
        .keys(READS_DOCUMENTS)
        .args("alias index")
        .docs("1.0.0", "O(1)")
        .summary("Adds an alias, or points it to another index."),
    Row::write("ft.aliasdel", 2, |e, c| delete(e, c, Conflict::Fail))
        .keys(READS_DOCUMENTS)
        .args("alias")
        .docs("1.0.0", "O(1)")
        .summary("Removes an alias."),
    Row::write("ft._aliasdelifx", 2, |e, c| delete(e, c, Conflict::Ignore))
        .keys(READS_DOCUMENTS)
        .args("alias")
        .docs("1.0.0", "O(1)")
        .summary("Removes an alias if it exists."),
]);
