"""Measures resources and latency, and writes and reads them as CSV."""

import csv
import os
import re
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

from .client import Traffic
from .cluster import Cluster
from .failure import Failure
from .pace import Pace
from .process import Process, resident_bytes

INTERVAL_S = 5
# A paused or isolated node must not delay the samples.
INFO_TIMEOUT_S = 0.5
MIB = 1 << 20
LOG_FILE = re.compile(r"[0-9a-f]{16}\.log")

# Pairs of seconds since the start and value.
Points: TypeAlias = list[tuple[float, float]]
# Points by metric and subject.
Samples: TypeAlias = dict[str, dict[str, Points]]
Row: TypeAlias = tuple[str, str, float]


def quantile(values: Iterable[float], fraction: float) -> float:
    ordered = sorted(values)
    return ordered[min(int(fraction * len(ordered)), len(ordered) - 1)]


def duration_s(samples: Samples) -> float:
    return max((points[-1][0] for it in samples.values() for points in it.values()), default=0)


def disk_bytes(directory: Path) -> tuple[int, int]:
    """Returns the space that the log takes, and the space of all other files."""
    log = other = 0
    for parent, directories, files in os.walk(directory):
        for name in directories + files:
            with suppress(FileNotFoundError):
                size = os.stat(os.path.join(parent, name)).st_blocks * 512
                if LOG_FILE.fullmatch(name):
                    log += size
                else:
                    other += size
    return log, other


def _resources(process: Process) -> Iterator[Row]:
    yield "restarts", process.name, process.stops
    if usage := process.usage():
        yield "memory_mib", process.name, usage[0] / MIB
        yield "descriptors", process.name, usage[1]
    if process.directory.exists():
        log, other = disk_bytes(process.directory)
        yield "disk_mib", process.name, other / MIB
        if log and (process.directory / "raft").exists():
            yield "log_mib", process.name, log / MIB


def _latencies(traffic: Traffic) -> Iterator[Row]:
    trips = [traffic.latencies.popleft() for _ in range(len(traffic.latencies))]
    for kind in ("read", "write", "pipeline"):
        if times_ms := [seconds * 1000 for it, seconds in trips if it == kind]:
            yield "median_ms", kind, quantile(times_ms, 0.5)
            yield "slowest_ms", kind, max(times_ms)


def _lag(nodes: Iterable[Process]) -> Iterator[Row]:
    """Yields the highest lag that a primary of either site reports. -1 means unknown."""
    lags = [-1.0]
    for node in nodes:
        with suppress(OSError, Failure):
            lags.append(
                float(node.info("durability", INFO_TIMEOUT_S).get("standby_lag_seconds", -1))
            )
    if max(lags) >= 0:
        yield "lag_s", "standby", max(lags)


def _roles(nodes: Iterable[Process]) -> Iterator[Row]:
    """Yields a number for each node that responds: 1 for a primary, plus 2 at a standby site."""
    for node in nodes:
        with suppress(OSError, Failure):
            is_primary = node.info("replication", INFO_TIMEOUT_S).get("role") == "master"
            site = node.info("durability", INFO_TIMEOUT_S).get("standby_role", "source")
            yield "role", node.name, is_primary + 2 * (site != "source")


def _cpu_probe_ms() -> float:
    """Returns the CPU time of a fixed computation, which rises when a shared host is busy."""
    started = time.thread_time()
    sum(it * it for it in range(20_000))
    return (time.thread_time() - started) * 1000


def _probe_ms(path: Path) -> float:
    """Times a synced write, which depends on the machine's disk and scheduler but on no server."""
    with path.open("wb", buffering=0) as file:
        started = time.monotonic()
        file.write(bytes(4096))
        os.fdatasync(file.fileno())
        return (time.monotonic() - started) * 1000


def record(path: Path, cluster: Cluster, traffic: Traffic, pace: Pace) -> None:
    """Appends samples until the traffic stops."""
    started = time.monotonic()
    with path.open("w", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        writer.writerow(("seconds", "metric", "subject", "value"))
        while not traffic.stop.wait(INTERVAL_S):
            seconds = round(time.monotonic() - started, 1)
            rows: list[Row] = [("operations", "clients", pace.operations)]
            rows += (row for process in cluster.processes for row in _resources(process))
            rows += _roles(cluster.data_nodes)
            rows.append(("checker_mib", "soak", resident_bytes(os.getpid()) / MIB))
            if cluster.setup.has_standby:
                rows += _lag(cluster.data_nodes)
            rows += _latencies(traffic)
            rows.append(("probe_ms", "machine", _probe_ms(path.with_name("probe"))))
            rows.append(("cpu_probe_ms", "machine", _cpu_probe_ms()))
            writer.writerows((seconds, metric, it, round(value, 3)) for metric, it, value in rows)
            file.flush()


def load(path: Path) -> Samples:
    samples: Samples = {}
    # A run that is still writing, or was killed, can leave an incomplete last line.
    for row in csv.DictReader(path.read_text().split("\n")[:-1]):
        points = samples.setdefault(row["metric"], {}).setdefault(row["subject"], [])
        points.append((float(row["seconds"]), float(row["value"])))
    return samples
