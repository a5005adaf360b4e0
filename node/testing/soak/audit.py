"""The checks after the clients have stopped: the data, its replicas and its archive."""

import signal
import time
from collections.abc import Mapping, Sequence
from contextlib import closing

from .cluster import Cluster
from .failure import Failure, wait_until
from .model import EXPIRY_TOLERANCE_S, State, Unordered, check, key, read_group
from .process import Process
from .site import Site
from .workload import SHORT_TTL_MS_MAX

# Keeps the replies of a pipeline within a few MiB.
PIPELINE_DEPTH = 64


def wait_for_expiry() -> None:
    time.sleep(SHORT_TTL_MS_MAX / 1000 + EXPIRY_TOLERANCE_S)


def compare_with_model(server: Process, groups: Mapping[str, State]) -> int:
    """Requires exactly the model's keys and values, and returns their number."""
    names = [
        (key(group, kind).encode(),)
        for group, state in groups.items()
        for kind, value in state.items()
        if value is not None and kind != "expiring"
    ]
    exchanges = [it for group, state in groups.items() for it in read_group(group, state)]
    exchanges.append((("KEYS", "*"), Unordered(1, names)))
    with closing(server.connect()) as connection:
        try:
            for at in range(0, len(exchanges), PIPELINE_DEPTH):
                pipeline, sent = exchanges[at : at + PIPELINE_DEPTH], time.time()
                connection.send(command for command, _ in pipeline)
                for exchange in pipeline:
                    check(exchange, connection.read(), (sent, time.time()))
        except Failure as error:
            raise Failure(f"reading back from {server.name}: {error}") from error
    return len(names)


def have_equal_digests(sites: Sequence[Site]) -> bool:
    """Whether all copies of each shard are equal. The sites may order their shards differently."""
    shards = [
        [{node.text("DEBUG", "DIGEST") for node in shard.data_nodes} for shard in site.shards]
        for site in sites
    ]
    return all(len(it) == 1 and it in other for own in shards for it in own for other in shards)


def compare_copies(cluster: Cluster) -> None:
    wait_until("all copies of a shard have one digest", lambda: have_equal_digests(cluster.sites))


def restore_archive(cluster: Cluster) -> Process:
    """Stops the archiver, and returns a new server with the archive's latest state."""
    launcher, archive = cluster.launcher, str(cluster.archiver.directory)
    cluster.archiver.stop(signal.SIGTERM)
    # Retention soon removes a gap from the archive, so only the log shows it.
    if "has a gap" in launcher.log(cluster.archiver.name).read_text():
        raise Failure("the archiver has logged a gap")
    launcher.tool("backup", "verify", archive)
    server = cluster.add_server("restored", {"save": '""'})
    server.start()
    wait_until("the target of the restore is ready", lambda: server.call("PING") == "PONG")
    launcher.tool("restore", archive, "--to", server.address, "--no-settings", "--temp-dir", ".")
    return server
