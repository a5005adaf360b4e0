"""Keeps the total rate of the clients, although faults stall them."""

import threading
import time

# Clients aim this much higher, so that a fault near the end does not take the mean below the rate.
MARGIN = 1.05


class Pace:
    def __init__(self, rate: float) -> None:
        self.operations = 0
        self._rate = rate * MARGIN
        self._started = time.monotonic()
        self._lock = threading.Lock()

    def is_behind(self) -> bool:
        return self.operations < (time.monotonic() - self._started) * self._rate

    def record(self, operations: int, share: float, elapsed_s: float) -> float:
        """Counts a client's operations, and returns its pause. No client pauses during a backlog."""
        with self._lock:
            self.operations += operations
        if self.is_behind():
            return 0
        return max(0, operations / (self._rate * share) - elapsed_s)
