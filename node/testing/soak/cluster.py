"""The system under test: its processes, their configuration, and its health."""

import random
import socket
from collections.abc import Iterator
from dataclasses import dataclass

from . import tiering
from .failure import Failure, wait_until
from .process import Launcher, Process
from .resp import HOST

BUS_OFFSET = 10_000
DIRECTIVES = {
    "cluster-enabled": "yes",
    "durability": "quorum",
    "enable-debug-command": "local",
    "raft-log-max-bytes": "2mb",
    "raft-segment-bytes": "512kb",
    # A busy machine should cause neither elections nor uncertain writes.
    "raft-election-timeout": "1000",
    "durability-timeout": "30000",
}


def _free_ports(candidates: range) -> Iterator[int]:
    for port in random.sample(candidates, len(candidates)):
        with socket.socket() as client, socket.socket() as bus:
            try:
                client.bind((HOST, port))
                bus.bind((HOST, port + BUS_OFFSET))
            except OSError:
                continue
        yield port
    raise Failure("too few free ports; pass another range with --ports")


def is_primary(node: Process) -> bool:
    return node.info("durability")["durability_role"] == "leader"


def own_slots(node: Process) -> list[int]:
    line = next(it for it in node.text("CLUSTER", "NODES").splitlines() if "myself" in it)
    ranges = [it.split("-") for it in line.split()[8:] if not it.startswith("[")]
    return [slot for ends in ranges for slot in range(int(ends[0]), int(ends[-1]) + 1)]


@dataclass(frozen=True)
class Shard:
    permanent: Process
    restartable: Process
    witness: Process

    @property
    def data_nodes(self) -> tuple[Process, Process]:
        return self.permanent, self.restartable

    def other(self, node: Process) -> Process:
        return self.restartable if node is self.permanent else self.permanent

    def primary(self) -> Process:
        wait_until("the shard has a primary", lambda: any(map(is_primary, self.data_nodes)))
        return self.permanent if is_primary(self.permanent) else self.restartable


class Cluster:
    def __init__(self, launcher: Launcher, ports: range, retention_s: int, is_tiered: bool) -> None:
        self.launcher = launcher
        self.processes: list[Process] = []
        self._ports = _free_ports(ports)
        self.is_tiered = is_tiered
        data = DIRECTIVES | (tiering.DIRECTIVES if is_tiered else {})
        self.shards = [
            Shard(
                self.add_server(f"data-{name}1", data),
                self.add_server(f"data-{name}2", data),
                self.add_server(f"witness-{name}", {**DIRECTIVES, "witness": "yes"}),
            )
            for name in "ab"
        ]
        self.nodes = list(self.processes)
        self.data_nodes = [node for shard in self.shards for node in shard.data_nodes]
        self.restartable_witness = self.shards[-1].witness
        seeds = [node.address for node in self.data_nodes]
        self.permanent_proxy = self._add_proxy("proxy-replicas", [*seeds, "--replica-reads"])
        self.restartable_proxy = self._add_proxy("proxy-primaries", seeds)
        self.proxies = [self.permanent_proxy, self.restartable_proxy]
        backup = ["backup", "archiver", "--follow", "--from", ",".join(seeds)]
        backup += ["--keep", f"{retention_s}s", "--snapshot-every", f"{retention_s // 3}s"]
        self.archiver = self._add("archiver", backup, 0)

    def _add(self, name: str, arguments: list[str], port: int) -> Process:
        self.processes.append(Process(self.launcher, name, arguments, port))
        return self.processes[-1]

    def _add_proxy(self, name: str, arguments: list[str]) -> Process:
        port = next(self._ports)
        return self._add(name, ["proxy", "--bind", HOST, "--port", str(port), *arguments], port)

    def add_server(self, name: str, directives: dict[str, str]) -> Process:
        port, password = next(self._ports), self.launcher.password
        server = self._add(name, ["server", f"{name}.conf"], port)
        server.directory.mkdir()
        lines = [f"bind {HOST}", f"port {port}", f"dir {name}"]
        lines += [f"requirepass {password}", f"primaryauth {password}"]
        lines += [f"{directive} {value}" for directive, value in directives.items()]
        server.directory.with_suffix(".conf").write_text("\n".join(lines) + "\n")
        return server

    def start(self) -> None:
        for node in self.nodes:
            node.start()
        wait_until("the nodes listen", self._nodes_listen)
        (self.launcher.directory / "cluster.toml").write_text(
            "".join(
                f'[[shard]]\nnodes = ["{it.permanent.address}", "{it.restartable.address}"]\n'
                f'witnesses = ["{it.witness.address}"]\n'
                for it in self.shards
            )
        )
        self.launcher.tool("apply", "cluster.toml", "--yes")
        for process in (*self.proxies, self.archiver):
            process.start()
        self.wait_healthy()

    def _nodes_listen(self) -> bool:
        self.check_running()
        return all(node.info("server") for node in self.nodes)

    def _is_healthy(self) -> bool:
        self.check_running()
        status = ("status", self.nodes[0].address, "--expect-backup", "--wait-healthy", "5s")
        return self.launcher.try_tool(*status) and all(
            proxy.info("proxy")["proxy_all_slots_served"] == "1" for proxy in self.proxies
        )

    def wait_healthy(self) -> None:
        wait_until("the cluster is healthy (see tools.log)", self._is_healthy)
        for process in self.processes:
            process.available.set()

    def check_running(self) -> None:
        for process in self.processes:
            process.check_running()

    def close(self) -> None:
        for process in reversed(self.processes):
            process.close()
