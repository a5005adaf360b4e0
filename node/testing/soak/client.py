"""A client that sends steps through the proxies at a bounded rate, and checks every reply."""

import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random

from . import workload
from .failure import Failure
from .model import State, Step, check, key, read_group, resolve
from .pace import Pace
from .process import Process
from .resp import Connection

# A pipeline ends once its strings reach this size, which keeps its replies below the 4 MiB up to
# which commands take effect exactly once.
PIPELINE_BYTES = 1 << 19
FILL_DEPTH = 32
# Deeper pipelines work off a backlog with fewer commits, which take most of the CPU time.
CATCH_UP_FACTOR = 16


@dataclass(frozen=True)
class Traffic:
    """What the clients share with the other threads."""

    stop: threading.Event = field(default_factory=threading.Event)
    # While set, clients do not pause, so that a fault finds commands in flight.
    burst: threading.Event = field(default_factory=threading.Event)
    # Round trips in seconds, each of a "read", "write" or "pipeline".
    latencies: deque[tuple[str, float]] = field(default_factory=deque)


@dataclass(frozen=True)
class Profile:
    proxies: Sequence[Process]
    # The client's part of the total rate.
    share: float
    depth_max: int = 1
    reconnect_chance: float = 0
    groups: int = 16
    next_step: Callable[[Random, str, State], Step] = workload.next_step
    # Creates a group's keys before the run.
    fill: Callable[[Random, str], Step] | None = None


def _string_bytes(step: Step, state: State) -> int:
    """Returns the size of the group's string before and after a step that uses it."""
    if "string" not in step.changes and step.exchanges[0][0] != ("GET", key(step.group, "string")):
        return 0
    return sum(len(it.get("string") or b"") for it in (state, step.changes))


class Client:
    def __init__(self, name: str, seed: int, profile: Profile, traffic: Traffic) -> None:
        self.name = name
        self._names = [f"{name}.{number}" for number in range(profile.groups)]
        self.groups: dict[str, State] = {group: {} for group in self._names}
        self.counts: Counter[str] = Counter()
        self._rng = Random(f"{seed} {name}")
        self._profile = profile
        self._traffic = traffic
        # Each connection has the value of its proxy's `stops` from before it was opened.
        self._connections: dict[Process, tuple[Connection, int]] = {}

    def fill(self) -> None:
        if fill := self._profile.fill:
            for at in range(0, len(self._names), FILL_DEPTH):
                steps = [fill(self._rng, group) for group in self._names[at : at + FILL_DEPTH]]
                self.execute(self._profile.proxies[0], steps)

    def run(self, pace: Pace) -> None:
        while not self._traffic.stop.is_set():
            started = time.monotonic()
            depth_max = self._profile.depth_max
            if depth_max > 1 and pace.is_behind():
                depth_max *= CATCH_UP_FACTOR
            proxy, steps = self._rng.choice(self._profile.proxies), self._plan(depth_max)
            self.execute(proxy, steps)
            if self._rng.random() < self._profile.reconnect_chance:
                self._disconnect(proxy)
            if pause_s := pace.record(len(steps), self._profile.share, time.monotonic() - started):
                self._traffic.burst.wait(pause_s)
        for proxy in self._profile.proxies:
            self._disconnect(proxy)

    def _plan(self, depth_max: int) -> list[Step]:
        # Few groups, so that the steps of a pipeline depend on each other.
        states = {group: self.groups[group] for group in self._rng.sample(self._names, 3)}
        steps, size = [], 0
        for _ in range(self._rng.randint(1, depth_max)):
            group = self._rng.choice(list(states))
            step = self._profile.next_step(self._rng, group, states[group])
            steps.append(step)
            size += _string_bytes(step, states[group])
            states[group] = {**states[group], **step.changes}
            if size >= PIPELINE_BYTES:
                break
        return steps

    def execute(self, proxy: Process, steps: Sequence[Step]) -> None:
        connection, stops = self._connect(proxy)
        unanswered = deque(steps)
        sent, started = time.time(), time.monotonic()
        try:
            connection.send(command for step in steps for command, _ in step.exchanges)
            for step in steps:
                for exchange in step.exchanges:
                    check(exchange, connection.read(), (sent, time.time()))
                    self.counts["checked replies"] += 1
                self.groups[step.group] = {**self.groups[step.group], **step.changes}
                unanswered.popleft()
        except (ConnectionError, TimeoutError, Failure) as error:
            if not isinstance(error, ConnectionError) or proxy.stops == stops:
                raise Failure(f"{self.name} at {proxy.name}: {error}") from error
            self._resolve(proxy, unanswered)
        else:
            kind = "pipeline" if len(steps) > 1 else "write" if steps[0].changes else "read"
            self._traffic.latencies.append((kind, time.monotonic() - started))

    def _resolve(self, proxy: Process, unanswered: Sequence[Step]) -> None:
        """Reads back after the proxy's restart, when the nodes have consumed its old links."""
        self.counts["uncertain writes"] += sum(bool(step.changes) for step in unanswered)
        groups = sorted({step.group for step in unanswered})
        while groups:
            connection, stops = self._connect(proxy)
            group, before, sent = groups[-1], self.groups[groups[-1]], time.time()
            commands = [command for command, _ in read_group(group, before)]
            try:
                connection.send(commands)
                replies = [connection.read() for _ in commands]
            except ConnectionError:
                if proxy.stops == stops:
                    raise
                continue
            self.groups[group] = resolve(group, before, unanswered, replies, (sent, time.time()))
            self.counts["groups changed by uncertain writes"] += self.groups[group] != before
            groups.pop()

    def _connect(self, proxy: Process) -> tuple[Connection, int]:
        if proxy in self._connections and self._connections[proxy][1] != proxy.stops:
            self._disconnect(proxy)
        while proxy not in self._connections:
            stops = proxy.stops
            proxy.available.wait()
            try:
                self._connections[proxy] = proxy.connect(), stops
                self.counts["connections"] += 1
            except ConnectionError:
                if proxy.stops == stops:
                    raise
        return self._connections[proxy]

    def _disconnect(self, proxy: Process) -> None:
        if proxy in self._connections:
            self._connections.pop(proxy)[0].close()
