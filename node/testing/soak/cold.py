"""Generates steps on more data than `maxmemory` holds. Writes keep the sizes of the values."""

from random import Random

from .model import State, Step, key, read

# About 24 kB each, or three times the `maxmemory` of both shards in total.
GROUPS = 4096
STRING_BYTES_MAX = 24_000
ELEMENTS, ELEMENT_BYTES = 8, 750


def _string(rng: Random) -> bytes:
    return rng.randbytes(rng.randint(1, STRING_BYTES_MAX))


def fill(rng: Random, group: str) -> Step:
    string = _string(rng)
    fields = {b"%d" % number: rng.randbytes(ELEMENT_BYTES) for number in range(ELEMENTS)}
    items = [rng.randbytes(ELEMENT_BYTES) for _ in range(ELEMENTS)]
    pairs = [part for pair in fields.items() for part in pair]
    return Step(
        group,
        [
            (("SET", key(group, "string"), string), "OK"),
            (("HSET", key(group, "hash"), *pairs), ELEMENTS),
            (("RPUSH", key(group, "list"), *items), ELEMENTS),
        ],
        {"string": string, "hash": fields, "list": items},
    )


def next_step(rng: Random, group: str, state: State) -> Step:
    kind = rng.choice(("string", "hash", "list"))
    name, old = key(group, kind), state[kind]
    if rng.random() < 0.7:
        return Step(group, read(group, kind, old))
    if kind == "string":
        new = _string(rng)
        return Step(group, [(("SET", name, new), "OK")], {kind: new})
    if kind == "hash":
        field, new = rng.choice(list(old)), rng.randbytes(ELEMENT_BYTES)
        return Step(group, [(("HSET", name, field, new), 0)], {kind: {**old, field: new}})
    # A rotation that is repeated shows in the order.
    command = ("LMOVE", name, name, "LEFT", "RIGHT")
    return Step(group, [(command, old[0])], {kind: [*old[1:], old[0]]})
