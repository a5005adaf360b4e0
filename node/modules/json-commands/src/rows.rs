//! The command table of the `JSON.*` commands.

use holdfast_engine::boxed::{Module, TypeRow};
use holdfast_engine::{
    Call, CmdResult, Command as Row, CommandFn, CommandSpec, DONE, Engine, Flags, Group, Key,
    KeySpec, register_module,
};
use holdfast_json::Command;

use crate::{Json, answer, change, debug, figures, help, measure, mget, mset, read, set};

const READ: Flags = Flags::READONLY.and(Flags::FAST);
const WRITE: Flags = Flags::WRITE.and(Flags::FAST);
const GROW: Flags = WRITE.and(Flags::DENYOOM);
const SLOW_GROW: Flags = Flags::WRITE.and(Flags::DENYOOM);

const LOOKED_AT: &[KeySpec] = &[KeySpec::range(Key::RO.and(Key::ACCESS), 1, 0, 1)];
const MEASURED: &[KeySpec] = &[KeySpec::range(Key::RO, 1, 0, 1)];
const UPDATED: &[KeySpec] = &[KeySpec::range(Key::RW.and(Key::UPDATE), 1, 0, 1)];
const ADDED_TO: &[KeySpec] = &[KeySpec::range(Key::RW.and(Key::INSERT), 1, 0, 1)];
const TAKEN_FROM: &[KeySpec] = &[KeySpec::range(Key::RW.and(Key::DELETE), 1, 0, 1)];
const ANSWERED: &[KeySpec] = &[KeySpec::range(
    Key::RW.and(Key::ACCESS).and(Key::UPDATE),
    1,
    0,
    1,
)];
const POPPED: &[KeySpec] = &[KeySpec::range(
    Key::RW.and(Key::ACCESS).and(Key::DELETE),
    1,
    0,
    1,
)];
const DEBUGGED: &[KeySpec] = &[KeySpec::range(Key::RO.and(Key::ACCESS), 2, 0, 1)];

const fn row(
    (name, arity): (&'static str, i16),
    (flags, keys): (Flags, &'static [KeySpec]),
    args: &'static str,
    summary: &'static str,
    run: CommandFn,
) -> Row {
    let spec = CommandSpec {
        name,
        arity,
        flags,
        module_category: Some("json"),
        keys,
        group: Group::Module,
        since: "1.0.0",
        complexity: "O(N)",
        summary,
        args,
        ..CommandSpec::EMPTY
    };
    Row::new(spec, run)
}

macro_rules! reads {
    ($($function:ident $command:ident)*) => {$(
        fn $function(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
            let argv = call.argv;
            read(engine, call, Command::$command, argv[1], &argv[2..])
        }
    )*};
}

macro_rules! writes {
    ($($function:ident $command:ident $event:literal)*) => {$(
        fn $function(engine: &mut Engine, call: &mut Call<'_>) -> CmdResult {
            let argv = call.argv;
            let reply = change(engine, call, (Command::$command, $event), argv[1], &argv[2..])?;
            answer(call, &reply);
            DONE
        }
    )*};
}

reads! {
    arrindex ArrIndex
    arrlen ArrLen
    get Get
    objkeys ObjKeys
    objlen ObjLen
    resp Resp
    strlen StrLen
    type_of Type
}

writes! {
    arrappend ArrAppend "json.arrappend"
    arrinsert ArrInsert "json.arrinsert"
    arrpop ArrPop "json.arrpop"
    arrtrim ArrTrim "json.arrtrim"
    clear Clear "json.clear"
    del Del "json.del"
    merge Merge "json.merge"
    numincrby NumIncrBy "json.numincrby"
    nummultby NumMultBy "json.nummultby"
    numpowby NumPowBy "json.numpowby"
    strappend StrAppend "json.strappend"
    toggle Toggle "json.toggle"
}

const COMMANDS: &[Row] = &[
    row(
        ("json.arrappend", -4),
        (GROW, ADDED_TO),
        "key:key path value...",
        "Appends values to arrays.",
        arrappend,
    ),
    row(
        ("json.arrindex", -4),
        (READ, LOOKED_AT),
        "key:key path value [{start:int [stop:int]}<range>]",
        "Returns the index of a value in arrays.",
        arrindex,
    ),
    row(
        ("json.arrinsert", -5),
        (GROW, ADDED_TO),
        "key:key path index:int value...",
        "Inserts values into arrays.",
        arrinsert,
    ),
    row(
        ("json.arrlen", -2),
        (READ, MEASURED),
        "key:key [path]",
        "Returns the lengths of arrays.",
        arrlen,
    ),
    row(
        ("json.arrpop", -2),
        (WRITE, POPPED),
        "key:key [{path [index:int]}<element>]",
        "Removes an element from arrays, and returns it.",
        arrpop,
    ),
    row(
        ("json.arrtrim", 5),
        (WRITE, TAKEN_FROM),
        "key:key path start:int stop:int",
        "Removes all elements outside of a range from arrays.",
        arrtrim,
    ),
    row(
        ("json.clear", -2),
        (WRITE, TAKEN_FROM),
        "key:key [path]",
        "Empties arrays and objects, and sets numbers to 0.",
        clear,
    ),
    row(
        ("json.debug", -2),
        (Flags::READONLY, &[]),
        "",
        "A container for commands that look into documents.",
        debug,
    )
    .with_subcommands(&[
        row(
            ("depth", 3),
            (Flags::READONLY, DEBUGGED),
            "key:key",
            "Returns how deep a document is nested.",
            measure,
        ),
        row(
            ("fields", -3),
            (Flags::READONLY, DEBUGGED),
            "key:key [path]",
            "Returns the number of values.",
            measure,
        ),
        row(
            ("help", 2),
            (Flags::READONLY, &[]),
            "",
            "Returns the subcommands.",
            help,
        ),
        row(
            ("memory", -3),
            (Flags::READONLY, DEBUGGED),
            "key:key [path]",
            "Returns how much memory values take.",
            measure,
        ),
    ]),
    row(
        ("json.del", -2),
        (WRITE, TAKEN_FROM),
        "key:key [path]",
        "Deletes values.",
        del,
    ),
    row(
        ("json.forget", -2),
        (WRITE, TAKEN_FROM),
        "key:key [path]",
        "Deletes values.",
        del,
    ),
    row(
        ("json.get", -2),
        (READ, LOOKED_AT),
        "key:key [INDENT=indent] [NEWLINE=newline] [SPACE=space] [path...]",
        "Returns values as JSON.",
        get,
    ),
    row(
        ("json.merge", -4),
        (SLOW_GROW, UPDATED),
        "key:key path value",
        "Merges a patch into values, as RFC 7396 says.",
        merge,
    ),
    row(
        ("json.mget", -3),
        (READ, &[KeySpec::range(Key::RO.and(Key::ACCESS), 1, -2, 1)]),
        "key:key... path",
        "Returns values of several keys as JSON.",
        mget,
    ),
    row(
        ("json.mset", -4),
        (
            SLOW_GROW,
            &[KeySpec::range(Key::RW.and(Key::UPDATE), 1, -3, 3)],
        ),
        "{key:key path value}<data>...",
        "Sets values of several keys.",
        mset,
    ),
    row(
        ("json.numincrby", 4),
        (WRITE, ANSWERED),
        "key:key path value:double",
        "Adds to numbers.",
        numincrby,
    ),
    row(
        ("json.nummultby", 4),
        (WRITE, ANSWERED),
        "key:key path value:double",
        "Multiplies numbers.",
        nummultby,
    ),
    row(
        ("json.numpowby", 4),
        (WRITE, ANSWERED),
        "key:key path value:double",
        "Raises numbers to a power.",
        numpowby,
    ),
    row(
        ("json.objkeys", -2),
        (READ, LOOKED_AT),
        "key:key [path]",
        "Returns the names of objects' members.",
        objkeys,
    ),
    row(
        ("json.objlen", -2),
        (READ, MEASURED),
        "key:key [path]",
        "Returns how many members objects have.",
        objlen,
    ),
    row(
        ("json.resp", -2),
        (READ, LOOKED_AT),
        "key:key [path]",
        "Returns values as RESP.",
        resp,
    ),
    row(
        ("json.set", -4),
        (SLOW_GROW, UPDATED),
        "key:key path value [(NX | XX)<condition>] [FPHA=(BF16 | FP16 | FP32 | FP64)<float-type>]",
        "Sets values.",
        set,
    ),
    row(
        ("json.strappend", -3),
        (GROW, ADDED_TO),
        "key:key [path] value",
        "Appends to strings.",
        strappend,
    ),
    row(
        ("json.strlen", -2),
        (READ, MEASURED),
        "key:key [path]",
        "Returns the lengths of strings.",
        strlen,
    ),
    row(
        ("json.toggle", -2),
        (GROW, ANSWERED),
        "key:key [path]",
        "Turns true into false, and false into true.",
        toggle,
    ),
    row(
        ("json.type", -2),
        (READ, LOOKED_AT),
        "key:key [path]",
        "Returns the types of values.",
        type_of,
    ),
];

register_module!(Module {
    names: &[("json", 10010), ("ReJSON", 20803)],
    info: Some((figures::TITLE, figures::text)),
    types: &[TypeRow::of::<Json>()],
    commands: &[COMMANDS],
});
