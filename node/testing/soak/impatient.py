"""A client that times out, closes its connection and retries on a new one.

Each attempt increments a field of a hash. An abandoned attempt may take effect at any later time or
never, so only bounds are known for the field. Many fields keep the bounds tight.
"""

import threading
from collections import Counter
from contextlib import closing
from dataclasses import dataclass
from random import Random

from .failure import Failure
from .process import Process
from .resp import Connection, Reply

FIELDS = 100
PAUSE_S = 0.1
# The shortest one also expires without a fault.
TIMEOUTS_S = (0.001, 0.1, 0.25, 0.25, 1.0)


@dataclass
class Bounds:
    seen: int = 0
    sent: int = 0

    def acknowledge(self, reply: Reply) -> None:
        if not isinstance(reply, int) or not self.seen < reply <= self.sent:
            raise Failure(f"increment {self.sent} returned {reply!r} after {self.seen}")
        self.seen = reply


class ImpatientClient:
    def __init__(self, name: str, seed: int, proxy: Process) -> None:
        self.name = name
        self.counts: Counter[str] = Counter()
        self._rng = Random(f"{seed} {name}")
        self._proxy = proxy
        self._fields = [Bounds() for _ in range(FIELDS)]

    def run(self, stop: threading.Event) -> None:
        while not stop.is_set():
            stops = self._proxy.stops
            self._proxy.available.wait()
            try:
                with closing(self._proxy.connect()) as connection:
                    while not stop.is_set():
                        connection.set_timeout(self._rng.choice(TIMEOUTS_S))
                        self._increment(connection, self._rng.randrange(FIELDS))
                        stop.wait(PAUSE_S)
            except TimeoutError:
                self.counts["abandoned writes"] += 1
            except ConnectionError:
                if self._proxy.stops == stops:
                    raise

    def _increment(self, connection: Connection, field: int) -> None:
        self._fields[field].sent += 1
        self._fields[field].acknowledge(connection.call("HINCRBY", self.name, field, 1))
        self.counts["checked replies"] += 1

    def finish(self) -> None:
        """Checks every field, and deletes the key, which the model does not have."""
        with closing(self._proxy.connect()) as connection:
            for field in range(FIELDS):
                self._increment(connection, field)
            connection.call("DEL", self.name)
