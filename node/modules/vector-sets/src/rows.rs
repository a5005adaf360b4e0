//! The command table of the vector set commands.

use holdfast_engine::boxed::{Module, TypeRow};
use holdfast_engine::rows::{ModuleCategory, Row, key_at};
use holdfast_engine::{Command, register_module};

use crate::set::VectorSet;
use crate::{reads, similar, writes};

const COMMANDS: &[Command] = &ModuleCategory("vectorset").commands([
    Row::write("vadd", -5, writes::vadd)
        .flags("denyoom")
        .keys(&[key_at(1, "RW update")])
        .args(
            "key:key [REDUCE=dim:int] (FP32=vector | VALUES={num:int \
             value:double...}<values>)<input> element [CAS] [(NOQUANT | Q8 | BIN)<quantization>] \
             [EF=build-exploration-factor:int] [SETATTR=attributes] [M=links:int]",
        )
        .docs("8.0.0", "O(log(N))")
        .summary("Adds an element to a vector set, or replaces its vector."),
    Row::read("vcard", 2, reads::vcard)
        .flags("fast")
        .keys(&[key_at(1, "RO")])
        .args("key:key")
        .docs("8.0.0", "O(1)")
        .summary("Returns the number of elements in a vector set."),
    Row::read("vdim", 2, reads::vdim)
        .flags("fast")
        .keys(&[key_at(1, "RO")])
        .args("key:key")
        .docs("8.0.0", "O(1)")
        .summary("Returns the dimension of the vectors in a vector set."),
    Row::read("vemb", -3, reads::vemb)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key element [RAW]")
        .docs("8.0.0", "O(log(N))")
        .summary("Returns the vector of an element."),
    Row::read("vgetattr", 3, reads::vgetattr)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key element")
        .docs("8.0.0", "O(log(N))")
        .summary("Returns the attributes of an element."),
    Row::read("vinfo", 2, reads::vinfo)
        .flags("fast")
        .keys(&[key_at(1, "RO")])
        .args("key:key")
        .docs("8.0.0", "O(1)")
        .summary("Returns the size and the settings of a vector set."),
    Row::read("vismember", 3, reads::vismember)
        .keys(&[key_at(1, "RO")])
        .args("key:key element")
        .docs("8.0.0", "O(log(N))")
        .summary("Returns whether an element is in a vector set."),
    Row::read("vlinks", -3, reads::vlinks)
        .flags("fast")
        .keys(&[key_at(1, "RO access")])
        .args("key:key element [WITHSCORES]")
        .docs("8.0.0", "O(log(N))")
        .summary("Returns the neighbours of an element on each level of the graph."),
    Row::read("vrandmember", -2, reads::vrandmember)
        .keys(&[key_at(1, "RO access")])
        .args("key:key [count:int]")
        .docs("8.0.0", "O(M) where M is the count")
        .summary("Returns random elements of a vector set."),
    Row::read("vrange", -4, reads::vrange)
        .keys(&[key_at(1, "RO access")])
        .args("key:key start end [count:int]")
        .docs(
            "8.0.0",
            "O(log(N)+M) where M is the number of elements returned",
        )
        .summary("Returns the elements of a vector set in a lexicographical range."),
    Row::write("vrem", 3, writes::vrem)
        .keys(&[key_at(1, "RW delete")])
        .args("key:key element")
        .docs("8.0.0", "O(log(N))")
        .summary("Removes an element from a vector set."),
    Row::write("vsetattr", 4, writes::vsetattr)
        .flags("denyoom fast")
        .keys(&[key_at(1, "RW update")])
        .args("key:key element attributes")
        .docs("8.0.0", "O(log(N))")
        .summary("Replaces or removes the attributes of an element."),
    Row::read("vsim", -4, similar::vsim)
        .flags("resumable")
        .keys(&[key_at(1, "RO access")])
        .args(
            "key:key (ELE=element | FP32=vector | VALUES={num:int value:double...}<values>)<input> \
             [WITHSCORES] [WITHATTRIBS] [COUNT=count:int] [EPSILON=delta:double] \
             [EF=search-exploration-factor:int] [FILTER=expression] \
             [FILTER-EF=max-filtering-effort:int] [TRUTH] [NOTHREAD]",
        )
        .docs("8.0.0", "O(log(N)), and O(N) with TRUTH")
        .summary("Returns the elements that are most similar to a vector or to an element."),
]);

register_module!(Module {
    names: &[("vectorset", 1)],
    info: None,
    cache_bytes: None,
    types: &[TypeRow::of::<VectorSet>()],
    commands: &[COMMANDS],
});
