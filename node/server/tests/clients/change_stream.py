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


client = connect(sys.argv[1])
if "=" in sys.argv[2]:
    changes = documented["follow_cluster"](
        read, dict(it.split("=") for it in sys.argv[2:]), set()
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
