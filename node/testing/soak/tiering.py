"""The tiering mode: keeps the values cold, and checks that they were read from disk."""

import threading
from collections.abc import Mapping
from contextlib import suppress

from .failure import Failure
from .process import Process

# The limit makes segments small. The data stays below it, so `spill` moves the values to disk.
DIRECTIVES = {"ext-storage-enabled": "yes", "maxmemory": "64mb"}
SPILL_INTERVAL_S = 5


def spill(node: Process, stop: threading.Event) -> None:
    """Faults make some attempts fail. `check` notices if all do."""
    while not stop.wait(SPILL_INTERVAL_S):
        with suppress(OSError):
            node.call("DEBUG", "EXT-STORAGE", "SPILL")


def check(name: str, info: Mapping[str, str]) -> str:
    """Judges the `INFO ext_storage` of a node that was never restarted, and returns a summary."""
    active = ("spilled_values", "reads")
    errors = ("read_errors", "write_errors", "damaged_values", "repaired_values")
    counts = {it: int(info[f"ext_storage_{it}"]) for it in (*active, "cleaned_bytes", *errors)}
    summary = f"{name}: " + ", ".join(f"{count} {it}" for it, count in counts.items())
    if not all(counts[it] for it in active) or any(counts[it] for it in errors):
        raise Failure(f"tiering was unused or has failed at {summary}")
    return summary
