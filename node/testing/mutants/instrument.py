"""Rewrites Rust source so that one build contains many mutants, each behind a run-time switch."""

from dataclasses import dataclass

import tree_sitter_rust
from sample import Mutant
from tree_sitter import Language, Node, Parser

PARSER = Parser(Language(tree_sitter_rust.language()))
MAX_MUTANTS = 65536

# Appended to the root of each mutated crate. HOLDFAST_MUTANT selects a mutant, and
# HOLDFAST_MUTANTS_REACHED names a file for the numbers of those that the process reaches.
SWITCH = b"""
pub(crate) fn mutant(number: usize) -> bool {
    use std::io::Write;
    use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
    static STATES: [AtomicU8; %d] = [const { AtomicU8::new(0) }; _];
    if STATES[number].load(Relaxed) == 0 {
        if let Some(path) = std::env::var_os("HOLDFAST_MUTANTS_REACHED")
            && let Ok(mut file) = std::fs::File::options().append(true).open(path)
        {
            let _ = file.write_all(format!("{number}\\n").as_bytes());
        }
        let selected = std::env::var("HOLDFAST_MUTANT") == Ok(number.to_string());
        STATES[number].store(1 + u8::from(selected), Relaxed);
    }
    STATES[number].load(Relaxed) == 2
}
""" % MAX_MUTANTS


@dataclass(frozen=True)
class Wrap:
    """Text to insert before and after a range of bytes."""

    start: int
    end: int
    before: bytes
    after: bytes


def enclosing(node: Node | None, *kinds: str) -> Node:
    while node and node.type not in kinds:
        node = node.parent
    assert node, f"not inside {kinds}"
    return node


def field(node: Node, name: str) -> Node:
    child = node.child_by_field_name(name)
    assert child, f"{node.type} has no {name}"
    return child


def wrap(source: bytes, root: Node, mutant: Mutant, number: int) -> Wrap | None:
    """Returns the switch for a mutant, or None if the mutated code cannot be an expression."""
    line, column = mutant.start
    point = (line - 1, len(source.split(b"\n")[line - 1].decode()[: column - 1].encode()))
    token = root.descendant_for_point_range(point, (point[0], point[1] + 1))
    assert token and token.parent
    switch, new = b"crate::mutant(%d)" % number, mutant.replacement.encode()

    def replace(node: Node, text: bytes) -> Wrap:
        return Wrap(node.start_byte, node.end_byte, b"(if %b { %b } else { " % (switch, text), b" })")

    def without(node: Node, start: int, end: int) -> bytes:
        return b"%b %b %b" % (source[node.start_byte : start], new, source[end : node.end_byte])

    match mutant.genre:
        case "FnValue":
            body = enclosing(token.parent, "block")
            while body.start_byte == token.start_byte:
                body = enclosing(body.parent, "block")
            return Wrap(body.start_byte + 1, body.end_byte - 1, b"if %b { return %b; }" % (switch, new), b"")
        case "BinaryOperator" | "UnaryOperator":
            if token.parent.type == "let_chain":
                return None
            return replace(token.parent, without(token.parent, token.start_byte, token.end_byte))
        case "MatchArm":
            # Without a wildcard, the compiler's error would not point at the mutant.
            arms = [it for it in enclosing(token, "match_block").children if it.type == "match_arm"]
            if field(arms[-1], "pattern").text != b"_":
                return None
            pattern = field(enclosing(token, "match_arm"), "pattern")
            joint = b"&&" if pattern.child_by_field_name("condition") else b"if"
            return Wrap(pattern.start_byte, pattern.end_byte, b"", b" %b !%b" % (joint, switch))
        case "MatchArmGuard":
            return replace(field(enclosing(token, "match_pattern"), "condition"), new)
        case "StructField":
            deleted = enclosing(token, "field_initializer", "shorthand_field_initializer")
            whole, comma = enclosing(deleted, "struct_expression"), deleted.next_sibling
            assert comma
            return replace(whole, without(whole, deleted.start_byte, comma.end_byte))
    raise ValueError(f"unknown kind of mutant: {mutant.genre}")


def instrument(source: bytes, mutants: dict[int, Mutant]) -> tuple[bytes, dict[int, range]]:
    """Returns the source with the mutants' switches, and the bytes that each switch spans in it."""
    root = PARSER.parse(source).root_node
    insertions = []
    for number, mutant in mutants.items():
        if it := wrap(source, root, mutant, number):
            # At one offset, ranges end before others start, and longer ones enclose shorter ones.
            insertions.append(((it.start, 1, -it.end, number), number, it.before))
            insertions.append(((it.end, 0, -it.start, -number), number, it.after))
    result, copied = bytearray(), 0
    spans: dict[int, range] = {}
    for (offset, *_), number, text in sorted(insertions):
        result += source[copied:offset]
        start = spans[number].start if number in spans else len(result)
        result += text
        spans[number], copied = range(start, len(result)), offset
    return bytes(result) + source[copied:], spans
