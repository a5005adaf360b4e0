//! The command table of the `BF.*` commands.

use holdfast_engine::Command;

use super::commands::{card, debug, exists, exists_several, info, load, load_chunk, scan_dump};
use super::insert::{add, add_several, insert_with_options, reserve};
use crate::rows::{ADD, READ, SLOW_ADD, SLOW_READ, row};

const ONE: (&str, &str) = ("bloom", "O(N), where N is the number of hashes");
const MANY: (&str, &str) = (
    "bloom",
    "O(N*M), where N is the number of hashes and M the number of items",
);
const QUICK: (&str, &str) = ("bloom", "O(1)");
const BYTES: (&str, &str) = ("bloom", "O(N), where N is the number of bytes");

pub const COMMANDS: &[Command] = &[
    row(
        ("bf.add", 3),
        ONE,
        ADD,
        "key:key item",
        "Adds an item to a Bloom filter, which is created if there is none.",
        add,
    ),
    row(
        ("bf.card", 2),
        QUICK,
        READ,
        "key:key",
        "Returns how many items were added to a Bloom filter.",
        card,
    ),
    row(
        ("bf.debug", 2),
        QUICK,
        READ,
        "key:key",
        "Describes the layers of a Bloom filter.",
        debug,
    ),
    row(
        ("bf.exists", 3),
        ONE,
        READ,
        "key:key item",
        "Determines whether an item may have been added to a Bloom filter.",
        exists,
    ),
    row(
        ("bf.info", -2),
        QUICK,
        READ,
        "key:key [(CAPACITY | SIZE | FILTERS | ITEMS | ERROR | EXPANSION | TIGHTENING | MAXSCALEDCAPACITY)<fact>]",
        "Returns what is known of a Bloom filter.",
        info,
    ),
    row(
        ("bf.insert", -2),
        MANY,
        ADD,
        "key:key [CAPACITY=capacity:int] [ERROR=error:double] [EXPANSION=expansion:int] [TIGHTENING=ratio:double] \
         [SEED=seed] [VALIDATESCALETO=capacity:int] [NONSCALING] [NOCREATE] [ITEMS=item...]",
        "Adds items to a Bloom filter, which is created with these options if there is none.",
        insert_with_options,
    ),
    row(
        ("bf.load", 3),
        BYTES,
        SLOW_ADD,
        "key:key data",
        "Creates a Bloom filter from what valkey-bloom writes into append-only files.",
        load,
    ),
    row(
        ("bf.loadchunk", 4),
        BYTES,
        SLOW_ADD,
        "key:key iterator:int data",
        "Restores a part of a Bloom filter that BF.SCANDUMP has returned.",
        load_chunk,
    ),
    row(
        ("bf.madd", -3),
        MANY,
        ADD,
        "key:key item...",
        "Adds items to a Bloom filter, which is created if there is none.",
        add_several,
    ),
    row(
        ("bf.mexists", -3),
        MANY,
        READ,
        "key:key item...",
        "Determines which items may have been added to a Bloom filter.",
        exists_several,
    ),
    row(
        ("bf.reserve", -4),
        QUICK,
        ADD,
        "key:key error:double capacity:int [(EXPANSION=expansion:int | NONSCALING)<scaling>]",
        "Creates an empty Bloom filter.",
        reserve,
    ),
    row(
        ("bf.scandump", 3),
        BYTES,
        SLOW_READ,
        "key:key iterator:int",
        "Returns a part of a Bloom filter, for BF.LOADCHUNK.",
        scan_dump,
    ),
];
