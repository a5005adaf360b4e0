"""Runs the code in docs/change-stream.md with redis-py.

Usage: change_stream.py PORT ID, or change_stream.py PORT SHARD=ID... for a cluster.
Prints the commands that it receives, until a key that starts with `end` is written.
"""

import re
import sys
from pathlib import Path

import redis

page = Path(__file__).parents[4] / "docs/change-stream.md"
documented = {}
for code in re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL):
    exec(code, documented)  # noqa: S102 - the code is from this repository


def connect(port):
    return redis.Redis(host="127.0.0.1", port=int(port), decode_responses=True)


def pairs(reply):
    return (
        reply
        if isinstance(reply, dict)
        else dict(zip(reply[::2], reply[1::2], strict=True))
    )


def read(shard, last):
    shards = map(pairs, client.execute_command("CLUSTER", "SHARDS"))
    nodes = map(pairs, next(it for it in shards if it["id"] == shard)["nodes"])
    primary = next(it for it in nodes if it["role"] == "master")
    reply = connect(primary["port"]).xread({f"__changes__:{shard}": last}, count=2)
    return reply[0][1] if reply else []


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
    assert outcome({"b": [into, write]}, "ba") == "Missed the last changes of a"
    assert outcome({"b": [into, write]}, "b") == "Missed the last changes of a"
    assert outcome({"a": [out]}, "a") == "Missed the last changes of b"
    assert outcome({"a": [out], "b": [write]}, "a") == "Missed the first changes of b"


client = connect(sys.argv[1])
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
