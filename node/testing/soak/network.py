"""Network partitions, in a network namespace that belongs to the run.

Each node listens on a loopback address of its own, and connects from it. A partition discards
packets on arrival, so that the sender notices nothing but silence.
"""

import ctypes
import json
import os
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import product
from pathlib import Path

from .failure import Failure

CLONE_NEWUSER, CLONE_NEWNET = 0x1000_0000, 0x4000_0000


def _iproute(program: str, *commands: str) -> str:
    """Runs commands of `ip` or `tc`, and returns their output as JSON."""
    result = subprocess.run(
        [program, "-json", "-statistics", "-batch", "-"],
        input="".join(f"{command}\n" for command in commands),
        env={**os.environ, "PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin"},
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode:
        raise OSError(f"{program} has failed: {result.stderr.strip()}")
    return result.stdout


def dropped_packets(filters: str) -> int:
    """Sums the counters in the output of `tc filter show`. A partition must have had an effect."""
    actions = (it.get("options", {}).get("actions", []) for it in json.loads(filters))
    count: int = sum(action["stats"]["packets"] for each in actions for action in each)
    if not count:
        raise Failure("the partition has dropped no packet")
    return count


class Network:
    def __init__(self) -> None:
        """Moves this process, which must have one thread, into a new namespace."""
        self.dropped = 0
        user, group = os.getuid(), os.getgid()
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWUSER | CLONE_NEWNET):
            raise OSError(f"cannot create a network namespace: {os.strerror(ctypes.get_errno())}")
        # Only root keeps its capabilities when it starts `ip` and `tc`.
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"0 {user} 1")
        Path("/proc/self/gid_map").write_text(f"0 {group} 1")
        # Some kernels lack the `drop` action, so packets go to a device that does not accept them.
        _iproute(
            "ip",
            "link set lo up",
            "link add name sink up type veth peer name drain",
            "link set drain up",
        )

    @contextmanager
    def partition(self, hosts: Iterable[str], others: Iterable[str]) -> Iterator[None]:
        """Separates two sets of addresses for the duration of the block."""
        filters = [
            f"filter add dev lo ingress protocol ip priority 1 u32 match ip src {source} "
            f"match ip dst {destination} action mirred egress redirect dev sink"
            for pair in product(hosts, others)
            for source, destination in (pair, pair[::-1])
        ]
        _iproute("tc", "qdisc add dev lo ingress", *filters)
        try:
            yield
            self.dropped += dropped_packets(_iproute("tc", "filter show dev lo ingress"))
        finally:
            _iproute("tc", "qdisc del dev lo ingress")
