//! `FT.DEBUG`: the few subcommands of RediSearch that mean something here.

use holdfast_engine::{Call, CmdError, CmdResult, Command, DONE, Engine, Flags};

use super::UNKNOWN;
use crate::definitions::Definitions;
use crate::live::Live;
use crate::rows::row;
use crate::state::State;
use crate::view::live;

type Subcommand = fn(&mut Live, &mut Call<'_>) -> CmdResult;

const SUBCOMMANDS: &[(&str, Subcommand)] = &[("GC_FORCEINVOKE", collect)];

/// Writes leave no garbage.
fn collect(_: &mut Live, call: &mut Call<'_>) -> CmdResult {
    call.reply_simple("DONE");
    DONE
}

fn debug(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
    if call.arg_is(1, "HELP") {
        call.reply_array(SUBCOMMANDS.len());
        SUBCOMMANDS.iter().for_each(|it| call.reply_simple(it.0));
        return DONE;
    }
    let subcommand = SUBCOMMANDS.iter().find(|it| call.arg_is(1, it.0));
    let (_, run) = subcommand.ok_or(CmdError::Static(
        "ERR Unknown subcommand. Try FT.DEBUG HELP",
    ))?;
    let name = call
        .argv
        .get(2)
        .ok_or_else(|| CmdError::wrong_arity("ft.debug"))?;
    let name = Definitions::of(engine, call.db)
        .resolve(name)
        .ok_or(UNKNOWN)?;
    State::with(engine, |state, _| {
        run(live(&mut state.indexes, call.db, &name)?, call)
    })
}

pub(crate) const COMMANDS: &[Command] = &[row(
    ("ft.debug", -2),
    (Flags::ADMIN, &[]),
    "(HELP | GC_FORCEINVOKE=index)<subcommand>",
    ("O(1)", "Helps with tests of an index."),
    debug,
)];
