"""Decides whether resource use or latency has grown.

The run is cut into quarters, of which the first is the warm-up. The level of a quarter is its 10th
percentile: a leak raises that floor, whereas a sawtooth, a fault or a spell of outside load only
adds peaks. A series has grown if its last level exceeds the second quarter's by its allowance.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass
from enum import IntEnum

from .samples import INTERVAL_S, Points, Samples, duration_s, quantile

# The warm-up must outlast the archive's retention, and the five minutes that nodes pin a snapshot.
DURATION_S_MIN = 30 * 60


class Verdict(IntEnum):
    """The values are exit codes."""

    PASSED = 0
    FAILED = 1
    INCONCLUSIVE = 3


def worst(verdicts: Collection[Verdict]) -> Verdict:
    return Verdict.FAILED if Verdict.FAILED in verdicts else max(verdicts)


@dataclass(frozen=True)
class Allowance:
    fraction: float
    amount: float

    def limit(self, level: float) -> float:
        return level * (1 + self.fraction) + self.amount


ALLOWANCES = {
    "memory_mib": Allowance(0.1, 2),
    "descriptors": Allowance(0, 5),
    "disk_mib": Allowance(0.25, 4),
    "median_ms": Allowance(1, 1),
    "slowest_ms": Allowance(2, 20),
    "lag_s": Allowance(1, 1),
}
# Only some runs have these metrics.
OPTIONAL = ("lag_s",)
RESET_BY_RESTART = ("memory_mib", "descriptors")
LATENCIES = ("median_ms", "slowest_ms")
# A small loss of CPU speed can saturate a busy machine, which multiplies the latency.
PROBE_ALLOWANCES = {"probe_ms": Allowance(1, 0), "cpu_probe_ms": Allowance(0.25, 0)}
# A role is compared only if the second and the last quarter each have this many samples of it.
ROLE_SAMPLES_MIN = 20


def _quarters(points: Points, quarter_s: float) -> list[list[float]]:
    """Returns the values of each quarter after the warm-up."""
    return [[v for at, v in points if n < at / quarter_s <= n + 1] for n in (1, 2, 3)]


def _levels(points: Points, quarter_s: float, roles: Points | None = None) -> list[float]:
    """Returns the levels after the warm-up, or none if a quarter lacks half of its samples.

    With `roles`, the levels are those of the role that the second and the last quarter share most.
    """
    quarters = _quarters(points, quarter_s)
    if min(map(len, quarters)) < quarter_s / INTERVAL_S / 2:
        return []
    role_at = dict(roles or [])
    shared_max = ROLE_SAMPLES_MIN - 1
    for role in sorted(set(role_at.values())):
        in_role = _quarters([it for it in points if role_at.get(it[0]) == role], quarter_s)
        if (shared := min(len(in_role[0]), len(in_role[-1]))) > shared_max:
            quarters, shared_max = in_role, shared
    return [quantile(values, 0.1) if values else math.nan for values in quarters]


def _has_machine_slowed(samples: Samples, quarter_s: float) -> bool:
    for metric, allowance in PROBE_ALLOWANCES.items():
        levels = _levels(samples.get(metric, {}).get("machine", []), quarter_s)
        if levels and levels[-1] > allowance.limit(levels[0]):
            return True
    return False


def judge(samples: Samples) -> tuple[Verdict, list[str]]:
    """Returns the verdict, and the lines of a report."""
    if duration_s(samples) < DURATION_S_MIN:
        reason = f"Too short to judge growth, which takes over {DURATION_S_MIN // 60} minutes."
        return Verdict.INCONCLUSIVE, [reason]
    quarter_s = duration_s(samples) / 4
    restarted = {
        subject
        for subject, points in samples.get("restarts", {}).items()
        if len({count for at, count in points if at > quarter_s}) > 1
    }
    machine_slowed = _has_machine_slowed(samples, quarter_s)

    verdicts = set()
    lines = [f"{'metric':12}{'subject':16}{'second':>9}{'third':>9}{'last':>9}{'limit':>9}"]
    for metric, allowance in ALLOWANCES.items():
        if metric in OPTIONAL and metric not in samples:
            continue
        skipped = restarted if metric in RESET_BY_RESTART else set()
        series = {k: v for k, v in samples.get(metric, {}).items() if k not in skipped}
        # A primary has more connections than a replica.
        roles = samples.get("role", {}) if metric == "descriptors" else {}
        for subject, points in (series or {"all": []}).items():
            levels = _levels(points, quarter_s, roles.get(subject))
            figures = [*levels, allowance.limit(levels[0])] if levels else []
            if not levels:
                verdict, note = Verdict.INCONCLUSIVE, "too few samples"
            elif levels[-1] <= allowance.limit(levels[0]):
                verdict, note = Verdict.PASSED, "ok"
            elif metric in LATENCIES and machine_slowed:
                verdict, note = Verdict.INCONCLUSIVE, "grew, but the machine also slowed down"
            else:
                verdict, note = Verdict.FAILED, "GREW"
            verdicts.add(verdict)
            lines.append(
                f"{metric:12}{subject:16}{''.join(f'{it:9.2f}' for it in figures)}  {note}"
            )
    return worst(verdicts), lines
