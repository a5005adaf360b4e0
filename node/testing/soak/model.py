"""The expected contents of keys, and the comparison of replies with them.

A key is named `{GROUP}KIND`. A group has one key of each kind, all in one slot, and belongs to one
client. Values are replaced and never modified, so a shallow copy preserves a state.
"""

import json
import reprlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from .failure import Failure
from .resp import Command, Reply

# How far from its deadline a key may expire. All processes share one clock.
EXPIRY_TOLERANCE_S = 1.0

# The values of a group by kind. A key that does not exist is absent or `None`.
State: TypeAlias = Mapping[str, Any]
# The Unix times before a command was sent and after its reply arrived.
Period: TypeAlias = tuple[float, float]
# A command, and the reply or pattern that it must return.
Exchange: TypeAlias = tuple[Command, object]


@dataclass(frozen=True)
class Unordered:
    """Matches a flat array of these rows, in any order."""

    width: int
    rows: Sequence[tuple[bytes, ...]]


@dataclass(frozen=True)
class Expiring:
    """Matches the value before the deadline, and null after it."""

    value: bytes
    deadline_ms: int


@dataclass(frozen=True)
class Step:
    """An atomic operation on one group."""

    group: str
    exchanges: Sequence[Exchange]
    changes: State = field(default_factory=dict)


def key(group: str, kind: str) -> str:
    return f"{{{group}}}{kind}"


def to_json(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def ranked(scores: Mapping[bytes, int]) -> list[bytes]:
    """Returns the members and scores of a sorted set, as `ZRANGE` does."""
    members = sorted(scores, key=lambda member: (scores[member], member))
    return [part for member in members for part in (member, b"%d" % scores[member])]


def read(group: str, kind: str, value: Any) -> list[Exchange]:
    """Reads a whole key. The commands do not depend on the value."""
    name = key(group, kind)
    match kind:
        case "string" | "expiring":
            return [(("GET", name), value)]
        case "counter":
            return [(("GET", name), None if value is None else b"%d" % value)]
        case "session":
            data, deadline_ms = value or (None, -2)
            return [(("GET", name), data), (("PEXPIRETIME", name), deadline_ms)]
        case "hash":
            return [(("HGETALL", name), Unordered(2, list((value or {}).items())))]
        case "list":
            return [(("LRANGE", name, 0, -1), value or [])]
        case "set":
            return [(("SMEMBERS", name), Unordered(1, [(member,) for member in value or ()]))]
        case "zset":
            return [(("ZRANGE", name, 0, -1, "WITHSCORES"), ranked(value or {}))]
        case "stream":
            return [(("XRANGE", name, "-", "+"), value or [])]
        case "json":
            return [(("JSON.GET", name), None if value is None else to_json(value))]
    raise ValueError(kind)


KINDS = (
    "string",
    "expiring",
    "counter",
    "session",
    "hash",
    "list",
    "set",
    "zset",
    "stream",
    "json",
)


def read_group(group: str, state: State) -> list[Exchange]:
    return [exchange for kind in KINDS for exchange in read(group, kind, state.get(kind))]


def matches(expected: object, reply: Reply, period: Period) -> bool:
    match expected:
        case Unordered(width, rows):
            if not isinstance(reply, list) or not all(isinstance(it, bytes) for it in reply):
                return False
            found = [tuple(reply[at : at + width]) for at in range(0, len(reply), width)]
            return len(found) == len(rows) and set(found) == set(rows)
        case Expiring(value, deadline_ms):
            sent, received = period
            if reply is None:
                return received >= deadline_ms / 1000 - EXPIRY_TOLERANCE_S
            return reply == value and sent <= deadline_ms / 1000 + EXPIRY_TOLERANCE_S
    return reply == expected


def _describe(value: object) -> str:
    printer = reprlib.Repr()
    printer.maxother = printer.maxstring = 300
    printer.maxlist = printer.maxtuple = 20
    return printer.repr(value)


def _mismatch(exchange: Exchange, reply: Reply) -> str:
    command, expected = exchange
    return f"{_describe(command)} returned {_describe(reply)}, expected {_describe(expected)}"


def check(exchange: Exchange, reply: Reply, period: Period) -> None:
    if not matches(exchange[1], reply, period):
        raise Failure(_mismatch(exchange, reply))


def resolve(
    group: str, state: State, unanswered: Sequence[Step], replies: Sequence[Reply], period: Period
) -> State:
    """Returns the state that explains the replies to `read_group`.

    The commands for one slot execute in order, so a prefix of its unanswered steps took effect.
    """
    candidates = [state]
    for step in unanswered:
        if step.group == group:
            candidates.append({**candidates[-1], **step.changes})
    reasons = []
    for count, candidate in enumerate(candidates):
        pairs = zip(read_group(group, candidate), replies, strict=True)
        wrong = next((pair for pair in pairs if not matches(pair[0][1], pair[1], period)), None)
        if wrong is None:
            return candidate
        reasons.append(f"after {count} unanswered steps: {_mismatch(*wrong)}")
    raise Failure(f"group {group} is in no possible state:\n" + "\n".join(reasons))
