//! The command table of the vector set commands.

use holdfast_engine::boxed::{Module, TypeRow};
use holdfast_engine::{
    Command, CommandFn, CommandSpec, Flags, Group, Key, KeySpec, register_module,
};

use crate::set::VectorSet;
use crate::{reads, similar, writes};

const FAST: Flags = Flags::READONLY.and(Flags::FAST);
const GROW: Flags = Flags::WRITE.and(Flags::DENYOOM);

const READ: &[KeySpec] = &[KeySpec::range(Key::RO.and(Key::ACCESS), 1, 0, 1)];
const DESCRIBED: &[KeySpec] = &[KeySpec::range(Key::RO, 1, 0, 1)];
const CHANGED: &[KeySpec] = &[KeySpec::range(Key::RW.and(Key::UPDATE), 1, 0, 1)];
const TAKEN_FROM: &[KeySpec] = &[KeySpec::range(Key::RW.and(Key::DELETE), 1, 0, 1)];

const fn row(
    (name, arity): (&'static str, i16),
    (flags, keys): (Flags, &'static [KeySpec]),
    args: &'static str,
    (complexity, summary): (&'static str, &'static str),
    run: CommandFn,
) -> Command {
    let spec = CommandSpec {
        name,
        arity,
        flags,
        module_category: Some("vectorset"),
        keys,
        group: Group::Module,
        since: "8.0.0",
        complexity,
        summary,
        args,
        ..CommandSpec::EMPTY
    };
    Command::new(spec, run)
}

const COMMANDS: &[Command] = &[
    row(
        ("vadd", -5),
        (GROW, CHANGED),
        "key:key [REDUCE=dim:int] (FP32=vector | VALUES={num:int value:double...}<values>)<input> element [CAS] \
         [(NOQUANT | Q8 | BIN)<quantization>] [EF=build-exploration-factor:int] [SETATTR=attributes] [M=links:int]",
        (
            "O(log(N))",
            "Adds an element to a vector set, or replaces its vector.",
        ),
        writes::vadd,
    ),
    row(
        ("vcard", 2),
        (FAST, DESCRIBED),
        "key:key",
        ("O(1)", "Returns the number of elements in a vector set."),
        reads::vcard,
    ),
    row(
        ("vdim", 2),
        (FAST, DESCRIBED),
        "key:key",
        (
            "O(1)",
            "Returns the dimension of the vectors in a vector set.",
        ),
        reads::vdim,
    ),
    row(
        ("vemb", -3),
        (FAST, READ),
        "key:key element [RAW]",
        ("O(log(N))", "Returns the vector of an element."),
        reads::vemb,
    ),
    row(
        ("vgetattr", 3),
        (FAST, READ),
        "key:key element",
        ("O(log(N))", "Returns the attributes of an element."),
        reads::vgetattr,
    ),
    row(
        ("vinfo", 2),
        (FAST, DESCRIBED),
        "key:key",
        ("O(1)", "Returns the size and the settings of a vector set."),
        reads::vinfo,
    ),
    row(
        ("vismember", 3),
        (Flags::READONLY, DESCRIBED),
        "key:key element",
        (
            "O(log(N))",
            "Returns whether an element is in a vector set.",
        ),
        reads::vismember,
    ),
    row(
        ("vlinks", -3),
        (FAST, READ),
        "key:key element [WITHSCORES]",
        (
            "O(log(N))",
            "Returns the neighbours of an element on each level of the graph.",
        ),
        reads::vlinks,
    ),
    row(
        ("vrandmember", -2),
        (Flags::READONLY, READ),
        "key:key [count:int]",
        (
            "O(M) where M is the count",
            "Returns random elements of a vector set.",
        ),
        reads::vrandmember,
    ),
    row(
        ("vrange", -4),
        (Flags::READONLY, READ),
        "key:key start end [count:int]",
        (
            "O(log(N)+M) where M is the number of elements returned",
            "Returns the elements of a vector set in a lexicographical range.",
        ),
        reads::vrange,
    ),
    row(
        ("vrem", 3),
        (Flags::WRITE, TAKEN_FROM),
        "key:key element",
        ("O(log(N))", "Removes an element from a vector set."),
        writes::vrem,
    ),
    row(
        ("vsetattr", 4),
        (GROW.and(Flags::FAST), CHANGED),
        "key:key element attributes",
        (
            "O(log(N))",
            "Replaces or removes the attributes of an element.",
        ),
        writes::vsetattr,
    ),
    row(
        ("vsim", -4),
        (Flags::READONLY, READ),
        "key:key (ELE=element | FP32=vector | VALUES={num:int value:double...}<values>)<input> [WITHSCORES] \
         [WITHATTRIBS] [COUNT=count:int] [EPSILON=delta:double] [EF=search-exploration-factor:int] \
         [FILTER=expression] [FILTER-EF=max-filtering-effort:int] [TRUTH] [NOTHREAD]",
        (
            "O(log(N)), and O(N) with TRUTH",
            "Returns the elements that are most similar to a vector or to an element.",
        ),
        similar::vsim,
    ),
];

register_module!(Module {
    names: &[("vectorset", 1)],
    info: None,
    types: &[TypeRow::of::<VectorSet>()],
    commands: &[COMMANDS],
});
