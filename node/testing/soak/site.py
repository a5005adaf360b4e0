"""The nodes of one site, and their roles."""

from collections.abc import Sequence
from dataclasses import dataclass

from .failure import wait_until
from .process import Process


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


class Site:
    def __init__(self, name: str, shards: Sequence[Shard]) -> None:
        self.name = name
        self.shards = shards
        self.data_nodes = [node for shard in shards for node in shard.data_nodes]
        self.nodes = [*self.data_nodes, *(shard.witness for shard in shards)]
        self.restartable_witness = shards[-1].witness
        # Tools connect to a node that is never restarted.
        self.address = shards[0].permanent.address
        self.seeds = ",".join(node.address for node in self.data_nodes)

    def layout(self) -> str:
        """Returns the file for `holdfast apply`."""
        return "".join(
            f'[[shard]]\nnodes = ["{it.permanent.address}", "{it.restartable.address}"]\n'
            f'witnesses = ["{it.witness.address}"]\n'
            for it in self.shards
        )

    def roles(self) -> set[str]:
        """Returns the `standby_role` of the primaries."""
        return {it.primary().info("durability")["standby_role"] for it in self.shards}
