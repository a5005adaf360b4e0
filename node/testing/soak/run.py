"""One run: starts the clients and the sampler, injects faults, and audits the result."""

import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from . import audit, cold, samples, switchover, tiering
from .client import Client, Profile, Traffic
from .cluster import Cluster
from .failure import Failure, wait_until
from .faults import Injector
from .impatient import ImpatientClient
from .model import State
from .network import Network
from .pace import Pace
from .schedule import schedule


def log(message: str) -> None:
    print(time.strftime("%H:%M:%S"), message)


def _profiles(cluster: Cluster) -> list[Profile]:
    proxies = cluster.proxies
    profiles = [
        *(Profile([proxy], share=0.08) for proxy in proxies),
        *(Profile([proxy], share=0.25, depth_max=32) for proxy in proxies),
        # These read through one proxy what they have written through the other.
        Profile(proxies, share=0.08, reconnect_chance=0.2),
        Profile(proxies, share=0.16, depth_max=16, reconnect_chance=0.2),
    ]
    last = Profile(proxies, share=0.1, depth_max=8)
    if cluster.setup.is_tiered:
        last = replace(last, groups=cold.GROUPS, next_step=cold.next_step, fill=cold.fill)
    return [*profiles, last]


class Run:
    def __init__(self, cluster: Cluster, network: Network | None, seed: int) -> None:
        self._cluster = cluster
        self._network = network
        self._seed = seed
        self._traffic = Traffic()
        self._clients = [
            Client(f"client-{number}", seed, profile, self._traffic)
            for number, profile in enumerate(_profiles(cluster))
        ]
        self._impatient = [
            ImpatientClient(f"impatient-{number}", seed, proxy)
            for number, proxy in enumerate(cluster.proxies * 2)
        ]
        self._threads: list[threading.Thread] = []
        self._errors: list[str] = []
        self._faults: Counter[str] = Counter()
        self._snapshots: set[tuple[str, str]] = set()

    def start(self, csv: Path) -> None:
        threading.excepthook = self._on_thread_error
        cluster = self._cluster
        cluster.start()
        log("the cluster has formed")
        # The first copies of the standby and the archive then include cold values.
        for client in self._clients:
            client.fill()
        self._traffic.latencies.clear()
        cluster.start_copies()
        pace = Pace(cluster.setup.rate)
        for client in self._clients:
            self._spawn(client.name, partial(client.run, pace))
        for impatient in self._impatient:
            self._spawn(impatient.name, partial(impatient.run, self._traffic.stop))
        if cluster.setup.is_tiered:
            # Only memory pressure spills the values of the other nodes.
            for node in (shard.restartable for shard in cluster.shards):
                self._spawn(f"spill-{node.name}", partial(tiering.spill, node, self._traffic.stop))
        self._spawn("sampler", partial(samples.record, csv, cluster, self._traffic, pace))
        log("the cluster is healthy, and the clients have started")

    def _spawn(self, name: str, work: Callable[[], None]) -> None:
        self._threads.append(threading.Thread(target=work, name=name, daemon=True))
        self._threads[-1].start()

    def _on_thread_error(self, event: threading.ExceptHookArgs) -> None:
        thread = threading.current_thread().name
        self._errors.append(f"{thread} failed at {time.strftime('%H:%M:%S')}: {event.exc_value!r}")

    def _check(self) -> None:
        self._cluster.check_running()
        if self._errors:
            raise Failure("\n".join(self._errors))

    def inject_faults(self, faults: Sequence[str], duration_s: float, interval_s: float) -> None:
        end = time.monotonic() + duration_s
        injector = Injector(self._cluster, self._network, self._seed, self._traffic.burst, log)
        for fault in schedule(self._seed, faults):
            due = min(time.monotonic() + interval_s, end)
            while time.monotonic() < due:
                self._check()
                time.sleep(0.2)
            if due == end:
                return
            try:
                injector.inject(fault)
            finally:
                # A crash or a wrong reply explains more than the error that it caused here.
                self._check()
            self._faults[fault] += 1
            for node in self._cluster.data_nodes:
                if (index := node.info("durability")["durability_log_snapshot"]) != "0":
                    self._snapshots.add((node.name, index))

    def finish(self) -> None:
        cluster = self._cluster
        self._traffic.stop.set()
        wait_until("the clients stop", lambda: not any(it.is_alive() for it in self._threads))
        self._check()
        infos = [shard.permanent.info("durability") for shard in cluster.shards]
        reads = sum(int(info["durability_confirmed_reads"]) for info in infos)
        log(f"at least {reads} reads at replicas and {len(self._snapshots)} snapshots")
        audit.wait_for_expiry()
        for impatient in self._impatient:
            impatient.finish()
        groups = {name: state for client in self._clients for name, state in client.groups.items()}
        self._compare_proxies(groups)
        audit.compare_copies(cluster)
        log(f"the {len(cluster.data_nodes)} data nodes have the digests of their shards")
        if cluster.setup.has_standby:
            switchover.complete(cluster, cluster.standby)
            cluster.wait_healthy()
            self._compare_proxies(groups)
        if cluster.setup.is_tiered:
            for shard in cluster.shards:
                log(tiering.check(shard.permanent.name, shard.permanent.info("ext_storage")))
        restored = audit.restore_archive(cluster)
        log(
            f"the restored archive has the model's {audit.compare_with_model(restored, groups)} keys"
        )
        self._check()

    def _compare_proxies(self, groups: dict[str, State]) -> None:
        for proxy in self._cluster.proxies:
            count = audit.compare_with_model(proxy, groups)
            log(f"{proxy.name} has the model's {count} keys at {self._cluster.source.name}")

    def close(self) -> None:
        self._traffic.stop.set()
        self._cluster.close()
        counts = sum((client.counts.copy() for client in self._clients), Counter[str]())
        counts = sum((client.counts.copy() for client in self._impatient), counts)
        for title, counter in (
            ("clients", counts),
            (f"{self._faults.total()} faults", self._faults),
        ):
            log(f"{title}: " + ", ".join(f"{n} {name}" for name, n in sorted(counter.items())))
        if self._network:
            log(f"partitions have dropped {self._network.dropped} packets")
