"""Chooses faults from a seed and injects them, one at a time."""

import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random

from .cluster import Cluster, is_primary, own_slots
from .failure import Failure, wait_until
from .process import Process

ROLES = ("primary", "replica", "witness", "proxy")
ROUND = (
    *(f"{action} {role}" for action in ("kill", "restart", "pause") for role in ROLES),
    "kill primary",
    "pause primary",
    "pause archiver",
    "failover",
    "migration",
    "migration",
)
BURST_S = 0.05
# An election on a busy machine can abort a migration.
MIGRATION_ATTEMPTS = 3
FAILOVER_RETRY_S = 10


def schedule(seed: int) -> Iterator[str]:
    """The archiver is stopped only at the start, because a restart would hide a leak."""
    rng = Random(f"{seed} schedule")
    yield from ("kill archiver", "restart archiver")
    while True:
        yield from rng.sample(ROUND, len(ROUND))


def _migrations(node: Process) -> list[dict[object, object]]:
    jobs = node.call("CLUSTER", "GETSLOTMIGRATIONS")
    if not isinstance(jobs, list):
        raise Failure(f"CLUSTER GETSLOTMIGRATIONS at {node.name} returned {jobs!r}")
    return [dict(zip(it[::2], it[1::2], strict=True)) for it in jobs if isinstance(it, list)]


class Injector:
    def __init__(
        self, cluster: Cluster, seed: int, burst: threading.Event, log: Callable[[str], None]
    ) -> None:
        self._cluster = cluster
        self._rng = Random(f"{seed} faults")
        self._burst = burst
        self._log = log

    def inject(self, fault: str) -> None:
        """Returns when the cluster is healthy again."""
        if fault == "failover":
            shard = self._rng.choice(self._cluster.shards)
            self._promote(shard.other(shard.primary()))
        elif fault == "migration":
            self._migrate()
        else:
            self._interrupt(*fault.split())
        self._cluster.wait_healthy()

    @contextmanager
    def _under_load(self) -> Iterator[None]:
        """Runs the clients at full speed from just before the block until just after its start."""
        self._burst.set()
        time.sleep(BURST_S)
        timer = threading.Timer(BURST_S, self._burst.clear)
        timer.start()
        yield
        timer.join()

    def _target(self, role: str, restarts: bool) -> Process:
        cluster = self._cluster
        shard = self._rng.choice(cluster.shards)
        match role:
            case "archiver":
                return cluster.archiver
            case "proxy":
                return cluster.restartable_proxy if restarts else self._rng.choice(cluster.proxies)
            case "witness":
                return cluster.restartable_witness if restarts else shard.witness
        if not restarts:
            return shard.primary() if role == "primary" else shard.other(shard.primary())
        self._promote(shard.restartable if role == "primary" else shard.permanent)
        cluster.wait_healthy()
        return shard.restartable

    def _interrupt(self, action: str, role: str) -> None:
        target = self._target(role, restarts=action != "pause")
        outage_s = self._rng.uniform(0.2 if action == "pause" else 1, 5)
        self._log(f"{action} {role}: {target.name} for {outage_s:.1f} s")
        with self._under_load():
            if action == "pause":
                target.send(signal.SIGSTOP)
            else:
                target.stop(signal.SIGKILL if action == "kill" else signal.SIGTERM)
        time.sleep(outage_s)
        if action == "pause":
            target.send(signal.SIGCONT)
        else:
            target.start()

    def _promote(self, node: Process) -> None:
        retry_at = 0.0

        def attempt() -> bool:
            nonlocal retry_at
            if is_primary(node):
                return True
            if time.monotonic() >= retry_at:
                with self._under_load():
                    self._log(f"failover to {node.name}: {node.call('CLUSTER', 'FAILOVER')!r}")
                retry_at = time.monotonic() + FAILOVER_RETRY_S
            return False

        wait_until(f"{node.name} is the primary", attempt)

    def _migrate(self) -> None:
        count, position = self._rng.randint(300, 1500), self._rng.random()
        if not any(self._try_migrate(count, position) for _ in range(MIGRATION_ATTEMPTS)):
            raise Failure(f"{MIGRATION_ATTEMPTS} migrations in a row have failed")

    def _try_migrate(self, count: int, position: float) -> bool:
        # Slots leave the larger shard, so that a drift in size cannot look like a leak.
        shards = sorted(self._cluster.shards, key=lambda it: len(own_slots(it.primary())))
        target, source = shards[0].primary(), shards[-1].primary()
        owned = own_slots(source)
        slots = set(owned[int(position * (len(owned) - count)) :][:count])
        firsts = [slot for slot in slots if slot - 1 not in slots]
        lasts = [slot for slot in slots if slot + 1 not in slots]
        arguments = (*sorted(firsts + lasts), "NODE", target.text("CLUSTER", "MYID"))
        with self._under_load():
            reply = source.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", *map(str, arguments))
        self._log(f"migration of {count} slots from {source.name} to {target.name}: {reply!r}")
        ended = (b"success", b"failed", b"cancelled")
        wait_until(
            "the migration ends",
            lambda: all(
                job[b"state"] in ended for it in (source, target) for job in _migrations(it)
            ),
        )
        self._cluster.wait_healthy()
        if reply == "OK" and slots <= set(own_slots(shards[0].primary())):
            return True
        self._log(f"the migration has failed: {_migrations(source)[:1]}")
        return False
