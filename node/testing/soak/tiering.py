"""The tiering mode: its settings, extra spills, and the check that the data was on disk."""

import threading
from collections.abc import Mapping
from contextlib import suppress

from .failure import Failure
from .process import Process

DIRECTIVES = {"ext-storage-enabled": "yes", "maxmemory": "16mb"}
COLD_BYTES_MIN = 20 << 20
SPILL_INTERVAL_S = 5


def spill(node: Process, stop: threading.Event) -> None:
    """Also moves the values in frequent use to disk. Faults make some attempts fail."""
    while not stop.wait(SPILL_INTERVAL_S):
        with suppress(OSError):
            node.call("DEBUG", "EXT-STORAGE", "SPILL")


def check(name: str, info: Mapping[str, str]) -> str:
    """Judges the `INFO ext_storage` of a node without restarts or `spill`, and returns a summary."""
    active = ("spilled_values", "reads")
    errors = ("read_errors", "write_errors", "damaged_values", "repaired_values")
    fields = (*active, "cold_bytes", "cleaned_bytes", *errors)
    counts = {it: int(info[f"ext_storage_{it}"]) for it in fields}
    summary = f"{name}: " + ", ".join(f"{count} {it}" for it, count in counts.items())
    is_used = all(counts[it] for it in active) and counts["cold_bytes"] >= COLD_BYTES_MIN
    if not is_used or any(counts[it] for it in errors):
        raise Failure(f"tiering was unused or has failed at {summary}")
    return summary
