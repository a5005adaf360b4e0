//! The command table of the `JSON.*` commands.

use holdfast_engine::boxed::{Module, TypeRow};
use holdfast_engine::rows::{ModuleCategory, Row, key_at, key_range};
use holdfast_engine::{Call, CmdResult, DONE, Engine, register_module};
use holdfast_json::Command;

use crate::{Json, answer, change, debug, figures, help, measure, mget, mset, read, set};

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

const COMMANDS: &[holdfast_engine::Command] = &ModuleCategory("json").commands([
    Row::write("json.arrappend", -4, arrappend)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key path value...")
        .docs("1.0.0", "O(N)")
        .summary("Appends values to arrays."),
    Row::read("json.arrindex", -4, arrindex)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key path value [{start:int [stop:int]}<range>]")
        .docs("1.0.0", "O(N)")
        .summary("Returns the index of a value in arrays."),
    Row::write("json.arrinsert", -5, arrinsert)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key path index:int value...")
        .docs("1.0.0", "O(N)")
        .summary("Inserts values into arrays."),
    Row::read("json.arrlen", -2, arrlen)
        .flags("fast")
        .keys(&[key_at(1, "RO")])
        .args("key:key [path]")
        .docs("1.0.0", "O(N)")
        .summary("Returns the lengths of arrays."),
    Row::write("json.arrpop", -2, arrpop)
        .flags("fast")
        .keys(&[key_at(1, "RW access delete")])
        .args("key:key [{path [index:int]}<element>]")
        .docs("1.0.0", "O(N)")
        .summary("Removes an element from arrays, and returns it."),
    Row::write("json.arrtrim", 5, arrtrim)
        .flags("fast")
        .keys(&[key_at(1, "RW delete")])
        .args("key:key path start:int stop:int")
        .docs("1.0.0", "O(N)")
        .summary("Removes all elements outside of a range from arrays."),
    Row::write("json.clear", -2, clear)
        .flags("fast")
        .keys(&[key_at(1, "RW delete")])
        .args("key:key [path]")
        .docs("1.0.0", "O(N)")
        .summary("Empties arrays and objects, and sets numbers to 0."),
    Row::read("json.debug", -2, debug)
        .docs("1.0.0", "O(N)")
        .summary("A container for commands that look into documents.")
        .subcommands(
            &ModuleCategory("json").commands([
                Row::read("depth", 3, measure)
                    .keys(&[key_at(2, "RO access")])
                    .args("key:key")
                    .docs("1.0.0", "O(N)")
                    .summary("Returns how deep a document is nested."),
                Row::read("fields", -3, measure)
                    .keys(&[key_at(2, "RO access")])
                    .args("key:key [path]")
                    .docs("1.0.0", "O(N)")
                    .summary("Returns the number of values."),
                Row::read("help", 2, help)
                    .docs("1.0.0", "O(N)")
                    .summary("Returns the subcommands."),
                Row::read("memory", -3, measure)
                    .keys(&[key_at(2, "RO access")])
                    .args("key:key [path]")
                    .docs("1.0.0", "O(N)")
                    .summary("Returns how much memory values take."),
            ]),
        ),
    Row::write("json.del", -2, del)
        .flags("fast")
        .keys(&[key_at(1, "RW delete")])
        .args("key:key [path]")
        .docs("1.0.0", "O(N)")
        .summary("Deletes values."),
    Row::write("json.forget", -2, del)
        .flags("fast")
        .keys(&[key_at(1, "RW delete")])
        .args("key:key [path]")
        .docs("1.0.0", "O(N)")
        .summary("Deletes values."),
    Row::read("json.get", -2, get)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key [INDENT=indent] [NEWLINE=newline] [SPACE=space] [path...]")
        .docs("1.0.0", "O(N)")
        .summary("Returns values as JSON."),
    Row::write("json.merge", -4, merge)
        .flags("denyoom")
        .keys(&[key_at(1, "RW update")])
        .args("key:key path value")
        .docs("1.0.0", "O(N)")
        .summary("Merges a patch into values, as RFC 7396 says."),
    Row::read("json.mget", -3, mget)
        .flags("fast")
        .keys(&[key_range(1, -2, 1, "RO access")])
        .args("key:key... path")
        .docs("1.0.0", "O(N)")
        .summary("Returns values of several keys as JSON."),
    Row::write("json.mset", -4, mset)
        .flags("denyoom independent_keys")
        .keys(&[key_range(1, -3, 3, "RW update")])
        .args("{key:key path value}<data>...")
        .docs("1.0.0", "O(N)")
        .summary("Sets values of several keys."),
    Row::write("json.numincrby", 4, numincrby)
        .flags("fast")
        .keys(&[key_at(1, "RW access update")])
        .args("key:key path value:double")
        .docs("1.0.0", "O(N)")
        .summary("Adds to numbers."),
    Row::write("json.nummultby", 4, nummultby)
        .flags("fast")
        .keys(&[key_at(1, "RW access update")])
        .args("key:key path value:double")
        .docs("1.0.0", "O(N)")
        .summary("Multiplies numbers."),
    Row::write("json.numpowby", 4, numpowby)
        .flags("fast")
        .keys(&[key_at(1, "RW access update")])
        .args("key:key path value:double")
        .docs("1.0.0", "O(N)")
        .summary("Raises numbers to a power."),
    Row::read("json.objkeys", -2, objkeys)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key [path]")
        .docs("1.0.0", "O(N)")
        .summary("Returns the names of objects' members."),
    Row::read("json.objlen", -2, objlen)
        .flags("fast")
        .keys(&[key_at(1, "RO")])
        .args("key:key [path]")
        .docs("1.0.0", "O(N)")
        .summary("Returns how many members objects have."),
    Row::read("json.resp", -2, resp)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key [path]")
        .docs("1.0.0", "O(N)")
        .summary("Returns values as RESP."),
    Row::write("json.set", -4, set)
        .flags("denyoom")
        .keys(&[key_at(1, "RW update")])
        .args(
            "key:key path value [(NX | XX)<condition>] [FPHA=(BF16 | FP16 | FP32 | \
             FP64)<float-type>]",
        )
        .docs("1.0.0", "O(N)")
        .summary("Sets values."),
    Row::write("json.strappend", -3, strappend)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW insert")])
        .args("key:key [path] value")
        .docs("1.0.0", "O(N)")
        .summary("Appends to strings."),
    Row::read("json.strlen", -2, strlen)
        .flags("fast")
        .keys(&[key_at(1, "RO")])
        .args("key:key [path]")
        .docs("1.0.0", "O(N)")
        .summary("Returns the lengths of strings."),
    Row::write("json.toggle", -2, toggle)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW access update")])
        .args("key:key [path]")
        .docs("1.0.0", "O(N)")
        .summary("Turns true into false, and false into true."),
    Row::read("json.type", -2, type_of)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key [path]")
        .docs("1.0.0", "O(N)")
        .summary("Returns the types of values."),
]);

register_module!(Module {
    names: &[("json", 10010), ("ReJSON", 20803)],
    info: Some((figures::TITLE, figures::text)),
    cache_bytes: Some(holdfast_json::cached_pattern_bytes),
    types: &[TypeRow::of::<Json>()],
    commands: &[COMMANDS],
});
