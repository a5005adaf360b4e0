"""Runs `holdfast standby switchover`, and checks the roles that it leaves."""

import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager

from .cluster import Cluster
from .failure import TIMEOUT_S, Failure
from .site import Site

# The command first waits for a low lag, which never comes during a partition.
DEMOTION_TIMEOUT_S = 3


def _arguments(target: Site) -> list[str]:
    return ["standby", "switchover", "--to", target.address, "--yes"]


@contextmanager
def attempt(cluster: Cluster) -> Iterator[subprocess.Popen[bytes]]:
    """Starts a switchover that may fail. Enters the block once a shard has stopped its writes."""
    with (
        closing(cluster.source.shards[0].primary().connect()) as primary,
        cluster.launcher.spawn("tools", _arguments(cluster.standby)) as tool,
    ):
        try:
            deadline = time.monotonic() + DEMOTION_TIMEOUT_S
            while tool.poll() is None and time.monotonic() < deadline:
                report = primary.call("INFO", "durability")
                if isinstance(report, bytes) and b"standby_role:source" not in report:
                    break
                time.sleep(0.001)
            yield tool
            tool.wait(TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise Failure("a switchover did not end") from None
        finally:
            tool.kill()


def outcome(old: Site, new: Site, status: int) -> str:
    """Checks the roles after an attempt with this exit status, and names the result."""
    # In this order, a change that is still in flight cannot look like a second source.
    new_roles = new.roles()
    old_roles = old.roles()
    roles = f"{old.name} is {sorted(old_roles)}, and {new.name} is {sorted(new_roles)}"
    if "source" in old_roles & new_roles:
        raise Failure(f"both sites accept writes: {roles}")
    if (old_roles, new_roles) == ({"standby"}, {"source"}):
        return "completed"
    if status == 0:
        raise Failure(f"a switchover has reported success, but {roles}")
    return "cancelled" if old_roles == {"source"} else "unfinished"


def complete(cluster: Cluster, target: Site) -> None:
    """Makes a site the source, whatever an earlier attempt has left."""
    # A switchover cancels itself if the standby is slow, as it is just after an outage.
    if not cluster.launcher.try_tool(*_arguments(target)):
        cluster.launcher.tool(*_arguments(target))
    cluster.source = target
