"""The system under test: its processes, their configuration, and its health."""

import random
import socket
from collections.abc import Iterator
from dataclasses import dataclass

from . import tiering
from .failure import Failure, wait_until
from .process import Launcher, Process
from .resp import HOST
from .site import Shard, Site

BUS_OFFSET = 10_000
DIRECTIVES = {
    "cluster-enabled": "yes",
    "durability": "quorum",
    "enable-debug-command": "local",
    "raft-segment-bytes": "512kb",
    # A busy machine should cause neither elections nor uncertain writes.
    "raft-election-timeout": "1000",
    "durability-timeout": "30000",
}
# The log grows with the rate, so that it covers an outage of the standby or the archiver.
LOG_MIB_MIN, RATE_PER_LOG_MIB = 2, 100


def log_target_mib(rate: int) -> int:
    return max(LOG_MIB_MIN, rate // RATE_PER_LOG_MIB)


@dataclass(frozen=True)
class Setup:
    ports: range
    retention_s: int
    rate: int
    is_tiered: bool
    has_standby: bool


def _free_port(host: str, candidates: range) -> int:
    for port in random.sample(candidates, len(candidates)):
        with socket.socket() as client, socket.socket() as bus:
            try:
                client.bind((host, port))
                bus.bind((host, port + BUS_OFFSET))
            except OSError:
                continue
        return port
    raise Failure("no free port; pass another range with --ports")


class Cluster:
    def __init__(self, launcher: Launcher, setup: Setup) -> None:
        self.launcher = launcher
        self.setup = setup
        self.processes: list[Process] = []
        self._hosts: Iterator[str] = (f"127.0.1.{number}" for number in range(1, 255))
        self.sites = [self._add_site("east", "ab")]
        seeds = [self.sites[0].seeds]
        if setup.has_standby:
            self.sites.append(self._add_site("west", "cd"))
            seeds += ["--standby", self.sites[1].seeds]
        # The site that accepts writes.
        self.source = self.sites[0]
        self.nodes = list(self.processes)
        self.shards = [shard for site in self.sites for shard in site.shards]
        self.data_nodes = [node for site in self.sites for node in site.data_nodes]
        self.permanent_proxy = self._add_proxy("proxy-replicas", [*seeds, "--replica-reads"])
        self.restartable_proxy = self._add_proxy("proxy-primaries", seeds)
        self.proxies = [self.permanent_proxy, self.restartable_proxy]
        # The archiver follows the first site in either role.
        keep_s = setup.retention_s
        backup = ["backup", "archiver", "--follow", "--from", self.sites[0].seeds]
        backup += ["--keep", f"{keep_s}s", "--snapshot-every", f"{keep_s // 3}s"]
        self.archiver = self._add("archiver", backup, HOST, 0)

    @property
    def standby(self) -> Site:
        return next(site for site in self.sites if site is not self.source)

    def _add(self, name: str, arguments: list[str], host: str, port: int) -> Process:
        self.processes.append(Process(self.launcher, name, arguments, host, port))
        return self.processes[-1]

    def _endpoint(self) -> tuple[str, int]:
        host = next(self._hosts)
        return host, _free_port(host, self.setup.ports)

    def _add_site(self, name: str, shard_names: str) -> Site:
        common = DIRECTIVES | {"raft-log-max-bytes": f"{log_target_mib(self.setup.rate)}mb"}
        data = common | (tiering.DIRECTIVES if self.setup.is_tiered else {})
        shards = [
            Shard(
                self.add_server(f"data-{it}1", data),
                self.add_server(f"data-{it}2", data),
                self.add_server(f"witness-{it}", {**common, "witness": "yes"}),
            )
            for it in shard_names
        ]
        return Site(name, shards)

    def _add_proxy(self, name: str, arguments: list[str]) -> Process:
        host, port = self._endpoint()
        return self._add(
            name, ["proxy", "--bind", host, "--port", str(port), *arguments], host, port
        )

    def add_server(self, name: str, directives: dict[str, str]) -> Process:
        (host, port), password = self._endpoint(), self.launcher.password
        server = self._add(name, ["server", f"{name}.conf"], host, port)
        server.directory.mkdir()
        lines = [f"bind {host}", f"port {port}", f"dir {name}"]
        lines += [f"requirepass {password}", f"primaryauth {password}"]
        lines += [f"{directive} {value}" for directive, value in directives.items()]
        server.directory.with_suffix(".conf").write_text("\n".join(lines) + "\n")
        return server

    def start(self) -> None:
        """Starts what clients need. The standby and the archive stay empty until `start_copies`."""
        for node in self.nodes:
            node.start()
        wait_until("the nodes listen", self._nodes_listen)
        for site in self.sites:
            (self.launcher.directory / f"{site.name}.toml").write_text(site.layout())
            self.launcher.tool("apply", f"{site.name}.toml", "--yes")
        for proxy in self.proxies:
            proxy.start()
        wait_until("the proxies serve", self._proxies_serve)
        for proxy in self.proxies:
            proxy.available.set()

    def start_copies(self) -> None:
        if self.setup.has_standby:
            sites = ("--from", self.source.address, "--to", self.standby.address)
            self.launcher.tool("standby", "create", *sites, "--yes")
        self.archiver.start()
        self.wait_healthy()

    def _nodes_listen(self) -> bool:
        self.check_running()
        return all(node.info("server") for node in self.nodes)

    def _proxies_serve(self) -> bool:
        self.check_running()
        return all(proxy.info("proxy")["proxy_all_slots_served"] == "1" for proxy in self.proxies)

    def _site_is_healthy(self, site: Site) -> bool:
        """With a standby, this includes a working link and a lag of at most 10 seconds."""
        backup = ["--expect-backup"] if site is self.sites[0] else []
        return self.launcher.try_tool("status", site.address, *backup, "--wait-healthy", "5s")

    def _is_paired(self) -> bool:
        return (
            self.source.roles() == {"source"}
            and self.standby.roles() == {"standby"}
            and all(proxy.info("proxy")["proxy_standby_ok"] == "1" for proxy in self.proxies)
        )

    def _is_healthy(self) -> bool:
        self.check_running()
        return all(map(self._site_is_healthy, self.sites)) and self._proxies_serve()

    def wait_healthy(self) -> None:
        wait_until("the cluster is healthy (see tools.log)", self._is_healthy)
        if self.setup.has_standby:
            wait_until(f"{self.source.name} is the source, with a standby", self._is_paired)
        for process in self.processes:
            process.available.set()

    def check_running(self) -> None:
        for process in self.processes:
            process.check_running()

    def close(self) -> None:
        for process in reversed(self.processes):
            process.close()
