"""The faults, and their order for a seed."""

from collections.abc import Iterator, Sequence
from random import Random

ROLES = ("primary", "replica", "witness", "proxy")
BASIC = (
    *(f"{action} {role}" for action in ("kill", "restart", "pause") for role in ROLES),
    "kill primary",
    "pause primary",
    "pause archiver",
    "failover",
    "migration",
    "migration",
)
# A node is cut off from the other nodes. Only `isolate` also cuts it off from the proxies.
PARTITIONS = (
    "partition primary",
    "partition replica",
    "partition witness",
    "partition link",
    "isolate primary",
    "isolate replica",
)
SWITCHOVERS = ("switchover", "switchover killed", "switchover terminated", "switchover crash")
SITE_PARTITIONS = ("partition sites", "partition sites", "switchover partition")


def faults(has_standby: bool, has_partitions: bool) -> tuple[str, ...]:
    """Returns the faults of one round."""
    return (
        BASIC
        + PARTITIONS * has_partitions
        + SWITCHOVERS * has_standby
        + SITE_PARTITIONS * (has_standby and has_partitions)
    )


def schedule(seed: int, one_round: Sequence[str]) -> Iterator[str]:
    """The archiver is stopped only at the start, because a restart would hide a leak."""
    rng = Random(f"{seed} schedule")
    if "pause archiver" in one_round:
        yield from ("kill archiver", "restart archiver")
    while True:
        yield from rng.sample(one_round, len(one_round))
