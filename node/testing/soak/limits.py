"""Checks the samples against fixed limits, which also catch what is excessive without growing."""

from .cluster import log_target_mib
from .growth import Verdict
from .samples import Samples

CEILINGS = {
    "memory_mib": 256,
    # The model holds a copy of the data.
    "checker_mib": 512,
    # The longest outage is 20 s, and a link then needs time to reconnect and catch up.
    "lag_s": 60,
}
# A log's size depends on the node's role and readers, so it is not judged by its growth. With spare
# disk space, it may take eight times its target, and one and a half snapshots.
LOG_TARGETS_MAX, LOG_SNAPSHOTS_MIB = 8, 128


def _mean_rate(samples: Samples) -> float:
    seconds, operations = samples.get("operations", {}).get("clients", [(1, 0)])[-1]
    return operations / seconds


def judge(samples: Samples, rate: int, has_standby: bool) -> tuple[Verdict, list[str]]:
    """Returns the verdict, and the lines of a report. A slow machine is no fault of the servers."""
    mean = _mean_rate(samples)
    is_complete = mean >= rate
    lines = [f"{mean:.0f} operations per second, of {rate}: {'ok' if is_complete else 'too few'}"]
    is_exceeded = False
    log_mib = LOG_TARGETS_MAX * log_target_mib(rate) + LOG_SNAPSHOTS_MIB
    for metric, ceiling in (CEILINGS | {"log_mib": log_mib}).items():
        series = samples.get(metric, {})
        if values := [(it, subject) for subject, points in series.items() for _, it in points]:
            peak, subject = max(values)
            note = "EXCEEDED" if peak > ceiling else "ok"
            lines.append(f"peak {metric} {peak:.1f} ({subject}), limit {ceiling}: {note}")
            is_exceeded |= peak > ceiling
        elif metric != "lag_s" or has_standby:
            lines.append(f"no samples of {metric}")
            is_complete = False
    if is_exceeded:
        return Verdict.FAILED, lines
    return Verdict.PASSED if is_complete else Verdict.INCONCLUSIVE, lines
