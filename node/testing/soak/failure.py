"""The exception that fails a run, and waiting with a deadline."""

import time
from collections.abc import Callable

# Limits every wait. It exceeds the timeouts of the servers, so that their errors arrive first.
TIMEOUT_S = 120


class Failure(Exception):
    """The system under test has misbehaved."""


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    """Polls the condition. A refused connection means that a process is still starting."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except ConnectionRefusedError:
            pass
        time.sleep(0.2)
    raise Failure(f"timed out waiting until {what}")
