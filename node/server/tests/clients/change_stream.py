"""Runs the code in docs/change-stream.md with redis-py.

Usage: change_stream.py PORT ID, or change_stream.py PORT SHARD=ID... for a cluster.
Prints the commands that it receives, until a key that starts with `end` is written.
change_stream.py PORT moves checks a copy of a cluster of two shards during slot migrations.
"""

import re
import sys
import time
from collections import defaultdict
from pathlib import Path

import redis
from redis.crc import key_slot

page = Path(__file__).parents[4] / "docs/change-stream.md"
documented = {"SEEDS": [("127.0.0.1", int(sys.argv[1]))]}
for code in re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL):
    exec(code, documented)  # noqa: S102 - the code is from this repository
read = documented["read"]


def connect(port):
    return redis.Redis(
        "127.0.0.1", int(port), decode_responses=True, encoding_errors="replace"
    )


def pairs(reply):
    return (
        reply
        if isinstance(reply, dict)
        else dict(zip(reply[::2], reply[1::2], strict=True))
    )


def port_of(shard):
    shards = map(pairs, client.execute_command("CLUSTER", "SHARDS"))
    nodes = map(pairs, next(it for it in shards if it["id"] == shard)["nodes"])
    return next(it for it in nodes if it["role"] == "master")["port"]


def outcome(logs, shards):
    """Follows `shards` in `logs`. A shard is removed once its log has been read."""
    last = dict.fromkeys(shards, "0")

    def read_once(shard, _):
        return list(enumerate(logs.pop(shard))) if shard in logs else None

    try:
        for _, entry in documented["follow_cluster"](read_once, last, {}, set()):
            if "key" in entry:
                break
    except RuntimeError as error:
        return str(error)
    return list(last)


def check_missed_changes():
    out = {"event": "slot-out", "move": "m", "peer": "b", "drained": "1"}
    into = {"event": "slot-in", "move": "m", "peer": "a"}
    write = {"event": "write", "key": "k"}
    assert outcome({"a": [out], "b": [into, write]}, "a") == ["b"]
    clear = {"event": "slot-clear", "slots": "1-1"}
    assert outcome({"a": [out], "b": [clear, into, write]}, "a") == ["b"]
    assert outcome({"b": [into, write]}, "ba") == "Missed the last changes of a"
    assert outcome({"b": [into, write]}, "b") == "Missed the last changes of a"
    assert outcome({"a": [out]}, "a") == "Missed the last changes of b"
    assert outcome({"a": [out], "b": [write]}, "a") == "Missed the first changes of b"


class Keys(set):
    """A data set without values."""

    def take(self, slots):
        ranges = [[int(end) for end in it.split("-")] for it in slots.split(",")]
        taken = {k for k in self for a, b in ranges if a <= key_slot(k.encode()) <= b}
        self.difference_update(taken)
        return taken

    def execute(self, fields):
        if fields["event"] == "flush":
            self.clear()
        elif fields["command"] in ("DEL", "UNLINK"):
            self.remove(fields["key"])
        else:
            self.add(fields["key"])


def run(node, line):
    """Repeats a command until the node accepts it."""
    deadline = time.monotonic() + 30
    while True:
        try:
            return node.execute_command(*line.split())
        except redis.ResponseError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.02)


def check_moves():
    """Interrupts key-by-key migrations from `client`, and then completes them."""
    last = {pairs(it)["id"]: "$" for it in run(client, "CLUSTER SHARDS")}
    (shard,) = set(last) - {run(client, "CLUSTER MYSHARDID")}
    target = connect(port_of(shard))
    target.flushall()
    last = {it: read(it, "$")[0][0] for it in last}
    source_id, target_id = (run(it, "CLUSTER MYID") for it in (client, target))
    changes = documented["follow_cluster"](read, last, {}, set())
    data, in_transit = defaultdict(Keys), {}

    def migrate(key):
        slot = key_slot(key.encode())
        client.set(key, 1)
        run(target, f"CLUSTER SETSLOT {slot} IMPORTING {source_id}")
        run(client, f"CLUSTER SETSLOT {slot} MIGRATING {target_id}")
        run(client, f"MIGRATE 127.0.0.1 {port_of(shard)} {key} 0 60000")

    for case in ("flushed", "atomic", "repeated"):
        slot = key_slot(case.encode())
        client.set(f"kept{{{case}}}", 1)
        migrate(case)
        if case == "flushed":
            target.flushall()
        else:
            for node in (target, client):
                run(node, f"CLUSTER SETSLOT {slot} STABLE")
            (held,) = run(target, "CLUSTER GETHELDSLOTS")
            run(target, f"CLUSTER DROPHELDSLOTS {next(iter(pairs(held).values()))}")
        if case == "atomic":
            slots = f"SLOTSRANGE {slot} {slot}"
            run(client, f"CLUSTER MIGRATESLOTS {slots} NODE {target_id}")
        else:
            migrate(f"kept{{{case}}}")
            for node in (target, client):
                run(node, f"CLUSTER SETSLOT {slot} NODE {target_id}")
        run(target, f"SET end{{{case}}} 1")
        while f"end{{{case}}}" not in data[shard]:
            documented["apply"](data, in_transit, *next(changes))
        copied = sorted(key for keys in data.values() for key in keys)
        assert copied == sorted(target.keys()), (case, copied)


client = connect(sys.argv[1])
if sys.argv[2] == "moves":
    check_moves()
    sys.exit()
if "=" in sys.argv[2]:
    check_missed_changes()
    changes = documented["follow_cluster"](
        read, dict(it.split("=") for it in sys.argv[2:]), {}, set()
    )
else:
    changes = documented["follow"](client, sys.argv[2])
for _, fields in changes:
    if fields.get("key", "").startswith("end"):
        break
    if "command" in fields:
        print(
            fields["command"],
            *(fields[f"arg{i + 1}"] for i in range(int(fields["argc"]))),
        )
