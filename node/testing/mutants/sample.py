"""Draws a random sample from the mutants that cargo-mutants lists."""

import hashlib
import json
import re
import subprocess
from collections import Counter
from dataclasses import dataclass

from changes import new_lines

# The code whose mistakes can lose data or grant access.
AREAS = [
    "raft-log/src",
    "slot-migration/src",
    "cluster-bus/src",
    "node/shard/src",
    "node/planner/src",
    "node/tools/archive/src",
    "node/tools/replay/src",
    "node/base/acl/src",
    "node/executor/src/acl",
    "node/executor/src/durability",
    "node/executor/src/forwarding",
    "node/executor/src/journal",
    "node/executor/src/settings",
    "node/executor/src/standby",
    "node/executor/src/tiering",
    "node/control/src/shared_settings",
    "node/control/src/standby",
    "node/data/standby/src",
    "node/data/store/src",
]
EXCLUDED = [
    # Test support, and code that only the simulator compiles.
    "node/testing/**",
    "sim-tests/**",
    "**/fuzz/**",
    "**/fuzz.rs",
    "**/injected*.rs",
    "**/simulated*.rs",
    "raft-log/src/disk/mem.rs",
    "**/tests.rs",
    "**/tests/**",
    # Generated code.
    "proto/**",
    # A mutant's switch is in its crate's library, and allocates.
    "**/src/bin/**",
    "node/base/heap/**",
]


@dataclass(frozen=True)
class Mutant:
    # Identifies the mutant without a line number, so that unrelated edits keep the sample.
    key: str
    name: str
    package: str
    file: str
    genre: str
    replacement: str
    # The line and the column, both from 1.
    start: tuple[int, int]


def draw(seed: int, count: int, since: str | None) -> list[Mutant]:
    """Returns `count` mutants of `AREAS`, or of all lines that are new since a commit.

    A larger sample with the same seed starts with the smaller one.
    """
    lines = new_lines(since) if since else None
    command = ["cargo-mutants", "mutants", "--workspace", "--list", "--colors=never"]
    command += [f"--file={area}/**" for area in (["**/src"] if since else AREAS)]
    command += [f"--exclude={it}" for it in EXCLUDED]
    keys = {}
    seen: Counter[str] = Counter()
    for name in subprocess.check_output(command, text=True).splitlines():
        change = re.sub(r":\d+:\d+", "", name, count=1)
        seen[change] += 1
        file, line, _ = name.split(":", 2)
        if lines is None or (file, int(line)) in lines:
            keys[name] = f"{change} #{seen[change]}"
    print(f"drawing from {len(keys)} of the {seen.total()} mutants that cargo-mutants lists")
    if not keys:
        return []
    chosen = sorted(keys, key=lambda name: hashlib.sha256(f"{seed} {keys[name]}".encode()).digest())[:count]

    # The details include a diff, which takes too long for all mutants.
    command += ["--json", *(f"--re=^{name.split()[0]}" for name in chosen)]
    details = {it["name"]: it for it in json.loads(subprocess.check_output(command))}
    return [
        Mutant(
            key=keys[it["name"]],
            name=it["name"],
            package=it["package"],
            file=it["file"],
            genre=it["genre"],
            replacement=it["replacement"],
            start=(it["span"]["start"]["line"], it["span"]["start"]["column"]),
        )
        for it in (details[name] for name in chosen)
    ]
