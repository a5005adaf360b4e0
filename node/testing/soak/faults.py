"""Injects the faults that `schedule` names, one at a time. A seed chooses their targets."""

import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from random import Random

from . import switchover
from .cluster import Cluster
from .failure import Failure, wait_until
from .network import Network
from .process import Process
from .resp import HOST
from .site import Site, is_primary, own_slots

BURST_S = 0.05
# Covers the start of the command.
SWITCHOVER_BURST_S = 0.3
# An election on a busy machine can abort a migration.
MIGRATION_ATTEMPTS = 3
FAILOVER_RETRY_S = 10
# The longer ones exceed `cluster-node-timeout`, and the time after which a switchover is cancelled.
PARTITIONS_S = (1.5, 2, 3, 5, 8, 12, 20)
# How far a switchover proceeds after the first demotion, until it is interrupted.
SWITCHOVER_DELAYS_S = (0, 0, 0.003, 0.01, 0.03)


def _migrations(node: Process) -> list[dict[object, object]]:
    jobs = node.call("CLUSTER", "GETSLOTMIGRATIONS")
    if not isinstance(jobs, list):
        raise Failure(f"CLUSTER GETSLOTMIGRATIONS at {node.name} returned {jobs!r}")
    return [dict(zip(it[::2], it[1::2], strict=True)) for it in jobs if isinstance(it, list)]


class Injector:
    def __init__(
        self,
        cluster: Cluster,
        network: Network | None,
        seed: int,
        burst: threading.Event,
        log: Callable[[str], None],
    ) -> None:
        self._cluster = cluster
        self._network = network
        self._rng = Random(f"{seed} faults")
        self._burst = burst
        self._log = log

    def inject(self, fault: str) -> None:
        """Returns when the cluster is healthy again."""
        cluster = self._cluster
        # Faults at the source matter more, because clients wait for it.
        site = self._rng.choice([cluster.source, *cluster.sites])
        match fault.split():
            case ["failover"]:
                shard = self._rng.choice(site.shards)
                self._promote(shard.other(shard.primary()))
            case ["migration"]:
                self._migrate()
            case ["switchover"]:
                self._log(f"switchover to {cluster.standby.name}")
                with self._under_load(SWITCHOVER_BURST_S):
                    switchover.complete(cluster, cluster.standby)
            case ["switchover", interruption]:
                self._interrupt_switchover(interruption, site)
            case ["partition" | "isolate", _]:
                with self._partition(fault, site) as outage_s:
                    time.sleep(outage_s)
            case [action, role]:
                target = self._target(site, role, restarts=action != "pause")
                with self._under_load():
                    self._interrupt(fault, target)
        cluster.wait_healthy()

    @contextmanager
    def _under_load(self, burst_s: float = BURST_S) -> Iterator[None]:
        """Runs the clients at full speed from just before the block until just after its start."""
        self._burst.set()
        time.sleep(BURST_S)
        timer = threading.Timer(burst_s, self._burst.clear)
        timer.start()
        yield
        timer.join()

    def _target(self, site: Site, role: str, restarts: bool) -> Process:
        cluster = self._cluster
        shard = self._rng.choice(site.shards)
        match role:
            case "archiver":
                return cluster.archiver
            case "proxy":
                return cluster.restartable_proxy if restarts else self._rng.choice(cluster.proxies)
            case "witness":
                return site.restartable_witness if restarts else shard.witness
        if not restarts:
            return shard.primary() if role == "primary" else shard.other(shard.primary())
        self._promote(shard.restartable if role == "primary" else shard.permanent)
        cluster.wait_healthy()
        return shard.restartable

    def _interrupt(self, fault: str, target: Process) -> None:
        action = fault.split()[0]
        outage_s = self._rng.uniform(0.2 if action == "pause" else 1, 5)
        self._log(f"{fault}: {target.name} for {outage_s:.1f} s")
        if action == "pause":
            target.send(signal.SIGSTOP)
            time.sleep(outage_s)
            target.send(signal.SIGCONT)
        else:
            target.stop(signal.SIGKILL if action == "kill" else signal.SIGTERM)
            time.sleep(outage_s)
            target.start()

    @contextmanager
    def _partition(self, fault: str, site: Site) -> Iterator[float]:
        """Yields how long the block should last."""
        assert self._network
        action, role = fault.split()
        if role == "sites":
            inside, outside = self._cluster.source.nodes, self._cluster.standby.nodes
        elif role == "link":
            shard = self._rng.choice(site.shards)
            inside, outside = [shard.permanent], [shard.restartable]
        else:
            inside = [self._target(site, role, restarts=False)]
            outside = [node for node in self._cluster.nodes if node not in inside]
        others = [node.host for node in outside] + [HOST] * (action == "isolate")
        outage_s = self._rng.choice(PARTITIONS_S)
        self._log(f"{fault}: {', '.join(node.name for node in inside)} for {outage_s} s")
        with ExitStack() as stack:
            with self._under_load():
                stack.enter_context(self._network.partition([it.host for it in inside], others))
            yield outage_s

    def _interrupt_switchover(self, interruption: str, site: Site) -> None:
        """Disturbs a switchover, and repeats the command with either site as its target."""
        cluster = self._cluster
        old, new = cluster.source, cluster.standby
        victim = self._target(site, "primary", restarts=True) if interruption == "crash" else None
        delay_s = self._rng.choice(SWITCHOVER_DELAYS_S)
        with ExitStack() as network:
            if interruption == "partition":
                delay_s = network.enter_context(self._partition("partition sites", site))
            with self._under_load(SWITCHOVER_BURST_S), switchover.attempt(cluster) as tool:
                time.sleep(delay_s)
                if victim:
                    self._interrupt("kill primary", victim)
                elif interruption == "partition":
                    network.close()
                else:
                    tool.send_signal(signal.SIGKILL if interruption == "killed" else signal.SIGTERM)
        outcome = switchover.outcome(old, new, tool.returncode)
        target = self._rng.choice((old, new))
        self._log(f"switchover to {new.name} ({interruption}): {outcome}; now to {target.name}")
        if outcome == "unfinished":
            time.sleep(self._rng.uniform(0, 3))
        switchover.complete(cluster, target)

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
        shards = sorted(self._cluster.source.shards, key=lambda it: len(own_slots(it.primary())))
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
