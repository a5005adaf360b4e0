"""Generates random steps with their expected replies. Every value has a bounded size."""

import time
from collections.abc import Callable
from random import Random
from typing import Any, TypeAlias

from .model import KINDS, Exchange, Expiring, State, Step, key, ranked, read, to_json
from .resp import Command

STRING_BYTES_MAX = 1 << 20
ELEMENTS_MAX = 40
SHORT_TTL_MS_MAX = 10_000
LONG_TTL_MS = 365 * 86_400_000

# Runs one command per key. Each command in ARGV is preceded by its length.
SCRIPT = """
local replies, at = {}, 1
for i = 1, #KEYS do
    local last = at + tonumber(ARGV[at])
    replies[i] = redis.call(unpack(ARGV, at + 1, last))
    at = last + 1
end
return replies
"""

# A command, its reply, and the key's new value.
Write: TypeAlias = tuple[Command, object, Any]


def _element(rng: Random) -> bytes:
    # A long element converts a collection from its compact encoding.
    return rng.randbytes(rng.randint(1, 500 if rng.random() < 0.05 else 30))


def _member(rng: Random) -> bytes:
    number = rng.randrange(ELEMENTS_MAX)
    return b"%d" % number if number else b"long" * 20


def _string(rng: Random, name: str, old: bytes | None) -> Write:
    if old and len(old) < STRING_BYTES_MAX and rng.random() < 0.3:
        suffix = _element(rng)
        return ("APPEND", name, suffix), len(old) + len(suffix), old + suffix
    [limit] = rng.choices((100, 20_000, STRING_BYTES_MAX), (78, 20, 2))
    new = rng.randbytes(rng.randint(0, limit))
    if rng.random() < 0.3:
        return ("SET", name, new, "GET"), old, new
    return ("SET", name, new), "OK", new


def _expiring(rng: Random, name: str, _old: Expiring | None) -> Write:
    new = Expiring(_element(rng), int(time.time() * 1000) + rng.randint(1, SHORT_TTL_MS_MAX))
    return ("SET", name, new.value, "PXAT", new.deadline_ms), "OK", new


def _counter(rng: Random, name: str, old: int | None) -> Write:
    amount = rng.randint(1, 1000)
    new = (old or 0) + amount
    return ("INCRBY", name, amount), new, new


def _session(rng: Random, name: str, old: tuple[bytes, int] | None) -> Write:
    deadline_ms = int(time.time() * 1000) + LONG_TTL_MS
    if old is None or rng.random() < 0.4:
        data = _element(rng)
        return ("SET", name, data, "PXAT", deadline_ms), "OK", (data, deadline_ms)
    if rng.random() < 0.3:
        return ("PERSIST", name), int(old[1] != -1), (old[0], -1)
    return ("PEXPIREAT", name, deadline_ms), 1, (old[0], deadline_ms)


def _hash(rng: Random, name: str, old: dict[bytes, bytes] | None) -> Write:
    new, field = dict(old or {}), _member(rng)
    existed = new.pop(field, None) is not None
    if rng.random() < 0.3:
        return ("HDEL", name, field), int(existed), new or None
    new[field] = _element(rng)
    return ("HSET", name, field, new[field]), int(not existed), new


def _list(rng: Random, name: str, old: list[bytes] | None) -> Write:
    if old and rng.random() < len(old) / ELEMENTS_MAX:
        return ("LPOP", name), old[0], old[1:] or None
    new = [*(old or []), _element(rng)]
    return ("RPUSH", name, new[-1]), len(new), new


def _set(rng: Random, name: str, old: set[bytes] | None) -> Write:
    members, member = old or set(), _member(rng)
    if rng.random() < 0.3:
        return ("SREM", name, member), int(member in members), members - {member} or None
    return ("SADD", name, member), int(member not in members), members | {member}


def _zset(rng: Random, name: str, old: dict[bytes, int] | None) -> Write:
    new = dict(old or {})
    if new and rng.random() < 0.3:
        member, score = ranked(new)[-2:]
        del new[member]
        return ("ZPOPMAX", name), [member, score], new or None
    member, amount = _member(rng), rng.randint(1, 100)
    new[member] = new.get(member, 0) + amount
    return ("ZINCRBY", name, amount, member), b"%d" % new[member], new


def _stream(rng: Random, name: str, old: list[Any] | None) -> Write:
    # The server chooses the sequence number, so a repeated command shows in the next ID.
    entry_id = b"1-%d" % (int(old[-1][0][2:]) + 1 if old else 0)
    fields = [b"data", _element(rng)]
    new = [*(old or []), [entry_id, fields]][-ELEMENTS_MAX:]
    return ("XADD", name, "MAXLEN", ELEMENTS_MAX, "1-*", *fields), entry_id, new


def _json(rng: Random, name: str, old: dict[str, Any] | None) -> Write:
    if old is None or len(old["items"]) >= ELEMENTS_MAX:
        new = {"count": 0, "items": [], "name": _element(rng).hex()}
        return ("JSON.SET", name, "$", to_json(new)), "OK", new
    if rng.random() < 0.5:
        count = old["count"] + 1
        return ("JSON.NUMINCRBY", name, "$.count", 1), to_json([count]), {**old, "count": count}
    items = [*old["items"], {"id": _element(rng).hex()}]
    command = ("JSON.ARRAPPEND", name, "$.items", to_json(items[-1]))
    return command, [len(items)], {**old, "items": items}


WRITERS: dict[str, Callable[[Random, str, Any], Write]] = {
    "string": _string,
    "expiring": _expiring,
    "counter": _counter,
    "session": _session,
    "hash": _hash,
    "list": _list,
    "set": _set,
    "zset": _zset,
    "stream": _stream,
    "json": _json,
}


def _write(rng: Random, group: str, kind: str, state: State) -> Write:
    name, old = key(group, kind), state.get(kind)
    if kind != "expiring" and rng.random() < 0.015:
        return (rng.choice(("DEL", "UNLINK")), name), int(old is not None), None
    return WRITERS[kind](rng, name, old)


def next_step(rng: Random, group: str, state: State) -> Step:
    [shape] = rng.choices(("read", "write", "transaction", "script"), (45, 41, 7, 7))
    if shape == "read":
        kind = rng.choice(KINDS)
        return Step(group, read(group, kind, state.get(kind)))
    kinds = rng.sample(KINDS, 1 if shape == "write" else rng.randint(2, 4))
    commands, replies, values = zip(*(_write(rng, group, it, state) for it in kinds), strict=True)
    exchanges: list[Exchange]
    if shape == "write":
        exchanges = [(commands[0], replies[0])]
    elif shape == "transaction":
        queued = [(command, "QUEUED") for command in commands]
        exchanges = [(("MULTI",), "OK"), *queued, (("EXEC",), list(replies))]
    else:
        keys = [key(group, kind) for kind in kinds]
        arguments = [part for command in commands for part in (len(command), *command)]
        exchanges = [(("EVAL", SCRIPT, len(keys), *keys, *arguments), list(replies))]
    return Step(group, exchanges, dict(zip(kinds, values, strict=True)))
